"""A pipeline as an object, and the document that it becomes: what a pipeline file says."""

from __future__ import annotations

import json
import os
import sys
import warnings
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast, overload

from dagmar import _links, _places
from dagmar._errors import PipelineError
from dagmar._steps import Step, as_step

if TYPE_CHECKING:
    from os import PathLike
    from typing import Literal

    from typing_extensions import Unpack

    from dagmar._runs import Run, RunOptions
    from dagmar._steps import Body, Duration, Function, Names, Target


#: Keys with an effect that a part of another pipeline can have.
_OF_PARTS = ("fail_fast", "time_limit")

#: Arguments of `execute` in Magnus and runnable that have no meaning here.
_WITHOUT_EFFECT = ("log_level", "output_pipeline_definition")

#: Advice for those who give other keys to a part.
_ADVICE = {
    "parameters": "declare them in the whole pipeline, or use `Section(…, parameters={…})`",
    "schedule": "give it to the whole pipeline",
    "time_limit": "give each of its steps a `timeout`",
    "fail_fast": "give it to the whole pipeline",
}


class Pipeline(_places.Placed):
    """Steps, and the options at the top of a pipeline file.

    Steps run one after another in the order of the list. If any of them says what it runs after,
    with `>>`, `needs` or `next`, only that counts.
    """

    def __init__(
        self,
        steps: Step | Sequence[Step | Function],
        name: str = "",
        description: str = "",
        *,
        start_at: Target | None = None,
        parameters: Mapping[str, Any] | None = None,
        time_limit: Duration | None = None,
        schedule: None | str | Mapping[str, str] = None,
        env: Mapping[str, Any] | None = None,
        working_dir: None | str | PathLike[str] = None,
        container: str | None = None,
        shell: Names | None = None,
        python: None | str | PathLike[str] | Mapping[str, Any] = None,
        import_as: Names | None = None,
        warm: None | bool | Sequence[str] = None,
        secrets: Mapping[str, Any] | None = None,
        fail_fast: bool = False,
        add_terminal_nodes: bool = True,
    ) -> None:
        self._place = _places.here()
        self.steps = [steps] if isinstance(steps, Step) else [as_step(step) for step in steps]
        self.start_at = start_at
        self.name = name
        self.keys = _given(name=name, description=description)
        #: Keys with an effect. A part of another pipeline can have few of them.
        self.top = _given(
            fail_fast=fail_fast,
            parameters=parameters,
            time_limit=time_limit,
            schedule=schedule,
            env=env,
            working_dir=working_dir,
            container=container,
            shell=shell,
            python=python,
            import_as=import_as,
            warm=warm,
            secrets=secrets,
        )

    def document(self) -> dict[str, Any]:
        """The pipeline as a pipeline file says it, in plain types."""
        sections = _Sections()
        # The compiler looks for the line of a mapping in its first entry.
        top = {"x-written-at": self.line, **_plain({**self.keys, **self.top})}
        document = {**_places.with_folders(top), **sections.steps(self)}
        if sections.named:
            document["sections"] = sections.named
        return document

    def inside(self, known: Sequence[str] = _OF_PARTS) -> dict[str, Any]:
        """The keys of this pipeline as a part of another one, which knows only these at its top."""
        for key in self.top:
            if key not in known:
                advice = _ADVICE.get(key, f"give `{key}` to its steps, or to the whole pipeline")
                raise PipelineError(
                    f"the pipeline at {self.line} is a part of another one, where `{key}` has no"
                    f" effect; {advice}"
                )
        return dict(_plain({**self.keys, **self.top}))

    def to_yaml(self) -> str:
        """The text of a pipeline file that says the same."""
        from dagmar import _runs, _yaml

        return _yaml.write(json.loads(_runs.text_of(self)))

    def compile(self, path: str | PathLike[str]) -> None:
        """Writes the checked graph to a file, which `dagmar run` runs on any machine."""
        from dagmar import _program, _runs

        _program.ask(["compile", "-", "--output", str(path)], _runs.text_of(self))

    def run(self, **options: Unpack[RunOptions]) -> Run:
        """Runs the pipeline, shows its progress, and returns the run when it has succeeded."""
        _check_is_wanted()
        from dagmar import _runs

        return _runs.start(self, options)

    def submit(self, **options: Unpack[RunOptions]) -> Run:
        """Starts a run that goes on without this program, and returns it."""
        _check_is_wanted()
        from dagmar import _runs

        return _runs.submit(self, options)

    @overload
    def stream(self, **options: Unpack[RunOptions]) -> AsyncIterator[dict[str, Any]]: ...

    @overload
    def stream(
        self, *, with_source: Literal[True], **options: Unpack[RunOptions]
    ) -> AsyncIterator[tuple[str, dict[str, Any]]]: ...

    def stream(
        self, *, with_source: bool = False, **options: Unpack[RunOptions]
    ) -> AsyncIterator[Any]:
        """Runs the pipeline. `async for` gets the events of its steps while they run.

        `with_source=True` gives pairs of a step and its event. The step is a path, such as
        `each[0].answer`.
        """
        _check_is_wanted()
        from dagmar import _runs

        return _runs.stream(self, options, with_source)

    def execute(
        self,
        configuration_file: str = "",
        run_id: str = "",
        tag: str = "",
        parameters_file: str = "",
        **options: Any,
    ) -> Run:
        """The same as `run`, also with the arguments of Magnus and runnable. If the variable
        `RUNNABLE_RETRY_RUN_ID` names a run, its failed steps run again instead."""
        _check_is_wanted()
        from dagmar import _program, _runs

        if earlier := os.environ.get(_program.RETRIED):
            if parameters_file or options.get("parameters"):
                warnings.warn(f"{earlier} runs again with the parameters that it had", stacklevel=2)
            return _runs.Run(earlier, on=options.get("on", "")).retry()
        return self.run(**_known(configuration_file, run_id, tag, parameters_file, options))

    def execute_streaming(
        self,
        configuration_file: str = "",
        run_id: str = "",
        tag: str = "",
        parameters_file: str = "",
        **options: Any,
    ) -> AsyncIterator[dict[str, Any]]:
        """The same as `stream`, with the arguments of runnable."""
        return self.stream(**_known(configuration_file, run_id, tag, parameters_file, options))


def _check_is_wanted() -> None:
    """Ends the import of a module by a step: it has defined what the step needs. Comes before
    the import of `_runs`, whose libraries would make every fork dearer."""
    functions = sys.modules.get("dagmar._function")
    if functions is not None and functions.IMPORTING:
        raise functions.Defined(sys.modules[functions.IMPORTING[-1]])


def _known(config: str, run_id: str, tag: str, file: str, others: dict[str, Any]) -> RunOptions:
    """The options of a run for the arguments of Magnus and runnable."""
    options: Any = {"config": config, "run_id": run_id, "tag": tag, "parameters_file": file}
    options.update((name, one) for name, one in others.items() if name not in _WITHOUT_EFFECT)
    return cast("RunOptions", options)


class _Sections:
    """The groups of steps in a document. Those of `Section` stand at its top, under names."""

    def __init__(self) -> None:
        self.named: dict[str, Any] = {}
        self._names: dict[int, str] = {}

    def read(self, body: Body) -> dict[str, Any]:
        """A group of steps: a pipeline, a step, or a list of steps."""
        if not isinstance(body, Pipeline):
            body = Pipeline(body if isinstance(body, Sequence) else [body])
        return {"x-written-at": body.line, **body.inside(), **self.steps(body)}

    def steps(self, body: Pipeline) -> dict[str, Any]:
        """The steps of a pipeline, and where it starts."""
        group = _links.connect(body)
        steps = {step.name: self._step(step, links) for step, links in group.steps}
        return {**({"start_at": group.start} if group.start else {}), "steps": steps}

    def _step(self, step: Step, links: dict[str, Any]) -> dict[str, Any]:
        written = {"x-written-at": step.line}
        is_task = step.kind in ("python", "shell", "notebook")
        kind = {} if is_task else {"type": step.kind}
        keys = _plain(step._given())
        if step.kind == "python" and "working_dir" in keys:
            keys = _places.with_folders(keys)
        return {**written, **kind, **keys, **links, **self._bodies(step)}

    def _bodies(self, step: Any) -> dict[str, Any]:
        found: dict[str, Any] = {}
        if step.kind in ("parallel", "conditional"):
            found["branches"] = {name: self.read(body) for name, body in step.branches.items()}
        if getattr(step, "default", None) is not None:
            found["default"] = self.read(step.default)
        if step.kind in ("map", "loop"):
            found["branch"] = self.read(step.branch)
        if step.kind == "section" and step.pipeline is not None:
            found["use"] = self._use(step)
        return found

    def _use(self, step: Any) -> str:
        """Adds the pipeline of a section, once for all steps that use it."""
        key = id(step.pipeline)
        if key not in self._names:
            name = getattr(step.pipeline, "name", "") or step.name
            while name in self.named:
                name += "'"
            self._names[key] = name
            self.named[name] = {}
            self.named[name] = self.read(step.pipeline)
        return self._names[key]


def _given(**keys: Any) -> dict[str, Any]:
    return {
        key: value
        for key, value in keys.items()
        if value is not None and value is not False and value != ""
    }


def _plain(value: Any) -> Any:
    """A value in the types of JSON."""
    if isinstance(value, Mapping):
        return {str(key): _plain(one) for key, one in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(one) for one in value]
    if hasattr(value, "__fspath__"):
        return value.__fspath__()
    if hasattr(value, "total_seconds"):
        return f"{round(value.total_seconds() * 1000)}ms"
    return value
