"""The `Pipeline` class, and its translation to a document with the keys of a pipeline file."""

from __future__ import annotations

import os
import warnings
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast, overload

from dagmar.authoring import locations
from dagmar.authoring.locations import LOCATION_KEY
from dagmar.authoring.options import check_options, plain
from dagmar.client.launch import stop_if_imported
from dagmar.compat import edges
from dagmar.compat.steps import Step, as_step
from dagmar.errors import PipelineError

if TYPE_CHECKING:
    from os import PathLike
    from typing import Literal

    from typing_extensions import Unpack

    from dagmar.authoring.options import AlertRule, Partition, PartitionKey, Triggers
    from dagmar.client.runs import Run
    from dagmar.client.submission import Program, RunOptions
    from dagmar.compat.steps import Body, Duration, Function, Names, Target


#: The settings that apply to a pipeline nested in another.
_NESTED_SETTINGS = ("fail_fast", "time_limit")

#: What to do instead of giving another setting to a nested pipeline.
_NESTED_ADVICE = {
    "parameters": "declare them on the top-level pipeline, or use `Section(…, parameters={…})`",
    "time_limit": "set a `timeout` on each of its steps",
    **dict.fromkeys(
        ("fail_fast", "partition", "on", "refresh", "max_runs", "deadline", "notify"),
        "set it on the top-level pipeline",
    ),
}

#: Arguments of `execute` in Magnus and runnable that have no equivalent.
_IGNORED_ARGUMENTS = ("log_level", "output_pipeline_definition")


class Pipeline(locations.Located):
    """A list of steps, with the top-level options of a pipeline file.

    Steps run sequentially in list order. If any step declares a dependency with `>>`, `needs` or
    `next`, only the declared dependencies apply.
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
        partition: Mapping[str, Partition | Sequence[str | PartitionKey]] | None = None,
        on: Triggers | None = None,
        refresh: Duration | None = None,
        max_runs: int | None = None,
        deadline: Duration | None = None,
        notify: Sequence[AlertRule] | None = None,
        env: Mapping[str, Any] | None = None,
        pass_env: Sequence[str] | None = None,
        working_dir: str | PathLike[str] | None = None,
        container: str | None = None,
        registry_credentials: str | None = None,
        shell: Names | None = None,
        python: str | PathLike[str] | Mapping[str, Any] | None = None,
        import_as: Names | None = None,
        warm: bool | Sequence[str] | None = None,
        cache: bool | Mapping[str, Any] = False,
        trace: bool = False,
        pool: str | None = None,
        secrets: Mapping[str, Any] | None = None,
        fail_fast: bool = False,
        add_terminal_nodes: bool = True,
    ) -> None:
        self._location = locations.caller()
        self.steps = [steps] if isinstance(steps, Step) else [as_step(step) for step in steps]
        self.start_at = start_at
        self.name = name
        self._metadata = _without_unset(name=name, description=description)
        self._settings = _without_unset(
            fail_fast=fail_fast,
            parameters=parameters,
            time_limit=time_limit,
            partition=partition,
            on=on,
            refresh=refresh,
            max_runs=max_runs,
            deadline=deadline,
            notify=notify,
            env=env,
            pass_env=pass_env,
            working_dir=working_dir,
            container=container,
            registry_credentials=registry_credentials,
            shell=shell,
            python=python,
            import_as=import_as,
            cache=cache,
            trace=trace,
            pool=pool,
            secrets=secrets,
        )
        # `warm=False` differs from the default.
        if warm is not None:
            self._settings["warm"] = warm

    def document(self) -> dict[str, Any]:
        """Returns the equivalent pipeline file as plain Python values."""
        builder = _DocumentBuilder()
        # The compiler expects the location to be the first entry of a mapping.
        keys = {LOCATION_KEY: self.line, **plain({**self._metadata, **self._settings})}
        keys["convert_values"] = True
        document = {**locations.with_search_path(keys), **builder.steps(self)}
        if builder.sections:
            document["sections"] = builder.sections
        return document

    def _nested_keys(self, allowed: Sequence[str] = _NESTED_SETTINGS) -> dict[str, Any]:
        """The keys of this pipeline inside another one, where only `allowed` settings apply."""
        for key in self._settings:
            if key not in allowed:
                advice = _NESTED_ADVICE.get(key, "set it on its steps or on the top-level pipeline")
                raise PipelineError(
                    f"the pipeline at {self.line} is nested in another one, where `{key}` has no"
                    f" effect; {advice}"
                )
        return dict(plain({**self._metadata, **self._settings}))

    def to_yaml(self) -> str:
        """Returns the equivalent pipeline file."""
        from dagmar.client import submission

        return submission.to_yaml(self.document())

    def compile(self, path: str | PathLike[str]) -> None:
        """Validates the pipeline and writes the compiled graph to a file for `dagmar run`."""
        from dagmar.client import submission

        submission.compile(self.document(), path)

    def run(self, **options: Unpack[RunOptions]) -> Run:
        """Runs the pipeline and shows its progress. Raises `RunFailed` unless it succeeds."""
        stop_if_imported()
        from dagmar.client import submission

        return submission.run(self._program(options), options)

    def submit(self, **options: Unpack[RunOptions]) -> Run:
        """Starts a run in the background and returns immediately."""
        stop_if_imported()
        from dagmar.client import submission

        return submission.submit(self._program(options), options)

    @overload
    def stream(self, **options: Unpack[RunOptions]) -> AsyncIterator[dict[str, Any]]: ...

    @overload
    def stream(
        self, *, with_source: Literal[True], **options: Unpack[RunOptions]
    ) -> AsyncIterator[tuple[str, dict[str, Any]]]: ...

    def stream(
        self, *, with_source: bool = False, **options: Unpack[RunOptions]
    ) -> AsyncIterator[Any]:
        """Runs the pipeline and yields the events of its steps as they occur, for `async for`.

        With `with_source=True` it yields `(step, event)` pairs, where `step` is a path such as
        `each[0].answer`.
        """
        stop_if_imported()
        from dagmar.client import submission

        return submission.stream(self._program(options), options, with_source)

    def execute(
        self,
        configuration_file: str = "",
        run_id: str = "",
        tag: str = "",
        parameters_file: str = "",
        **options: Any,
    ) -> Run:
        """Like `run`, but also accepts the arguments of Magnus and runnable.

        If `RUNNABLE_RETRY_RUN_ID` is set, it retries that run instead.
        """
        stop_if_imported()
        from dagmar.client import binary, runs

        if retried := os.environ.get(binary.RETRY_VARIABLE):
            if parameters_file or options.get("parameters"):
                warnings.warn(f"{retried} is retried with its original parameters", stacklevel=2)
            # runnable skips every successful step, whatever has changed in the code.
            on, namespace = options.get("on", ""), options.get("namespace", "")
            run = runs.Run(retried, on=on, namespace=namespace)
            return run.retry(keep_successful=True, logs=options.get("logs", False))
        return self.run(**_run_options(configuration_file, run_id, tag, parameters_file, options))

    def execute_streaming(
        self,
        configuration_file: str = "",
        run_id: str = "",
        tag: str = "",
        parameters_file: str = "",
        **options: Any,
    ) -> AsyncIterator[dict[str, Any]]:
        """Like `stream`, but accepts the arguments of runnable."""
        return self.stream(
            **_run_options(configuration_file, run_id, tag, parameters_file, options)
        )

    def _program(self, options: RunOptions) -> Program:
        from dagmar.client import submission

        check_options("a run", options, submission.RunOptions)
        parameters = options.get("parameters") or {}
        return submission.Program(self.document(), parameters, locations.main_script())


def _run_options(
    config: str, run_id: str, tag: str, parameters_file: str, others: dict[str, Any]
) -> RunOptions:
    """Translates the arguments of Magnus and runnable."""
    options = {"config": config, "run_id": run_id, "tag": tag, "parameters_file": parameters_file}
    options.update(item for item in others.items() if item[0] not in _IGNORED_ARGUMENTS)
    return cast("RunOptions", options)


class _DocumentBuilder:
    def __init__(self) -> None:
        #: The top-level `sections` of the document.
        self.sections: dict[str, Any] = {}
        #: The section name of each pipeline, by object ID.
        self._section_names: dict[int, str] = {}

    def steps(self, pipeline: Pipeline) -> dict[str, Any]:
        """The keys `steps` and `start_at` of a pipeline."""
        graph = edges.resolve(pipeline)
        steps = {step.name: self._step(step, links) for step, links in graph.steps}
        return {"start_at": graph.start, "steps": steps} if graph.start else {"steps": steps}

    def _step(self, step: Step, links: dict[str, Any]) -> dict[str, Any]:
        is_task = step.kind in ("python", "shell", "notebook")
        step_type = {} if is_task else {"type": step.kind}
        keys = plain(step._all_keys())
        if step.kind == "python" and "working_dir" in keys:
            keys = locations.with_search_path(keys)
        return {LOCATION_KEY: step.line, **step_type, **keys, **links, **self._bodies(step)}

    def _bodies(self, step: Any) -> dict[str, Any]:
        """The keys of a composite step that contain other steps."""
        keys: dict[str, Any] = {}
        if step.kind in ("parallel", "conditional"):
            keys["branches"] = {name: self._body(body) for name, body in step.branches.items()}
        if getattr(step, "default", None) is not None:
            keys["default"] = self._body(step.default)
        if step.kind in ("map", "loop"):
            keys["branch"] = self._body(step.branch)
        if step.kind == "section" and step.pipeline is not None:
            keys["use"] = self._section(step)
        return keys

    def _body(self, body: Body) -> dict[str, Any]:
        if not isinstance(body, Pipeline):
            body = Pipeline(body if isinstance(body, Sequence) else [body])
        return {LOCATION_KEY: body.line, **body._nested_keys(), **self.steps(body)}

    def _section(self, step: Any) -> str:
        """Adds the pipeline of a `Section` step unless it is already there. Returns its name."""
        key = id(step.pipeline)
        if key not in self._section_names:
            name = getattr(step.pipeline, "name", "") or step.name
            while name in self.sections:
                name += "'"
            self._section_names[key] = name
            # Reserves the name against sections nested in this one.
            self.sections[name] = {}
            self.sections[name] = self._body(step.pipeline)
        return self._section_names[key]


def _without_unset(**keys: Any) -> dict[str, Any]:
    return {
        key: value
        for key, value in keys.items()
        if value is not None and value is not False and value != ""
    }
