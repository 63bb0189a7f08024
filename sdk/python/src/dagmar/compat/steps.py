"""The step classes. Their options are the keys of a pipeline file."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypedDict, Union

from dagmar.authoring import locations
from dagmar.authoring.options import check_options, option_names
from dagmar.authoring.task_keys import PythonKeys, TaskKeys
from dagmar.errors import PipelineError

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import timedelta
    from os import PathLike
    from typing import Literal

    from typing_extensions import Unpack

    from dagmar.compat.pipeline import Pipeline

    Function = Callable[..., Any]
    #: A step, or its name.
    Target = Union["Step", Function, str]
    #: The content of a composite step.
    Body = Union["Pipeline", "Step", Function, Sequence[Union["Step", Function]]]
    Duration = Union[int, float, str, timedelta]
    Return = Union[str, Mapping[str, str]]
    Names = Union[str, Sequence[str]]


class StepOptions(TypedDict, total=False):
    """Options that every step accepts."""

    description: str
    "What the step does. Shown by `dagmar show`, the web UI and diagrams."
    needs: Target | Sequence[Target]
    next: Target
    on_failure: Target | Pipeline
    when: str
    enabled: bool
    overrides: Mapping[str, Any]
    terminate_with_success: bool
    "End the pipeline successfully after this step."
    terminate_with_failure: bool
    "Fail the pipeline after this step."


class TaskOptions(StepOptions, TaskKeys, total=False):
    """Options for steps that run code."""

    parameters: Mapping[str, Any]
    "The only parameters that the step sees (`with`). The value `$name` refers to another one."
    returns: Return | Sequence[Return]
    max_attempts: int
    max_time: Duration


class PythonOptions(TaskOptions, PythonKeys, total=False):
    """Options for Python steps."""

    import_as: Names


class ShellOptions(TaskOptions, total=False):
    """Options for shell steps."""

    shell: Names


class NotebookOptions(PythonOptions, total=False):
    """Options for notebook steps."""

    notebook_output_path: str
    output_cell_tag: str
    optional_ploomber_args: Mapping[str, Any]


class CompositeOptions(StepOptions, total=False):
    """Options for steps that contain other steps."""

    fail_fast: bool


class Catalog(dict[str, Any]):
    """The artifacts that a step gets from the catalog, and those that it puts there."""

    def __init__(
        self,
        get: Names = (),
        put: Names = (),
        *,
        store_copy: bool = True,
        optional: bool = False,
        compute_data_folder: str = "",
    ) -> None:
        super().__init__()
        if get:
            self["get"] = _as_names(get)
        if put:
            self["put"] = _as_names(put)
        if not store_copy:
            self["store_copy"] = False
        if optional:
            self["optional"] = True
        if compute_data_folder:
            self["compute_data_folder"] = compute_data_folder


def _as_names(names: Names) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def json(name: str, type: str = "") -> Mapping[str, str]:
    """Declares a JSON return value. This is the default for a plain name in `returns`."""
    return {"name": name, "kind": "json", **({"type": type} if type else {})}


def metric(name: str) -> Mapping[str, str]:
    """Declares a return value that is also recorded as a metric."""
    return {"name": name, "kind": "metric"}


def pickled(name: str) -> Mapping[str, str]:
    """Declares a return value that is pickled, such as a data frame or a model."""
    return {"name": name, "kind": "object"}


def file(name: str) -> Mapping[str, str]:
    """Declares a return value that is the path of a file. Later steps get a read-only copy."""
    return {"name": name, "type": "file"}


def directory(name: str) -> Mapping[str, str]:
    """Declares a return value that is the path of a directory. Later steps get a read-only copy."""
    return {"name": name, "type": "dir"}


class _Edge:
    """The descriptor for `needs` and `next`. It keeps `_referrers` of the targets up to date."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = f"_{name}"

    def __get__(self, step: Step | None, owner: type | None = None) -> Any:
        return getattr(step, self._name, None)

    def __set__(self, step: Step, value: Target | Sequence[Target] | None) -> None:
        for other in as_list(self.__get__(step)):
            if step in getattr(other, "_referrers", []):
                other._referrers.remove(step)
        for other in as_list(value):
            if isinstance(other, Step):
                other._referrers.append(step)
        setattr(step, self._name, value)


class Step(locations.Located):
    """One step of a pipeline. `a >> b` runs `b` after `a`."""

    #: The step type in a pipeline file.
    kind = ""
    #: The `TypedDict` that lists the valid options.
    options: type = StepOptions
    _accepts_any_option = False

    next = _Edge()
    needs = _Edge()
    on_failure: Target | Pipeline | None = None
    terminate_with_success: bool = False
    terminate_with_failure: bool = False

    def __init__(self, name: str, **options: Any) -> None:
        # Keep this cheap: every step that imports the program constructs all of its steps.
        self._location = locations.caller()
        self.name = name
        #: The steps that precede this one through `>>`.
        self.after: list[Step] = []
        #: The steps that refer to this one. A pipeline that lists this step includes them too.
        self._referrers: list[Step] = []
        #: The keys for the pipeline file, except for the edges.
        self.keys: dict[str, Any] = {}
        if options and not self._accepts_any_option:
            check_options(type(self).__name__, options, self.options)
        for option, value in options.items():
            if option in _EDGE_OPTIONS:
                setattr(self, option, value)
            elif value is not None:
                self.keys[option] = value

    def __rshift__(self, other: Any) -> Any:
        """`self >> other` runs a step, a function or a list of steps after this one."""
        steps = [as_step(step).depends_on(self) for step in as_list(other)]
        return steps if as_list(other) is other else steps[0]

    def __lshift__(self, other: Any) -> Any:
        """`self << other` runs this step after `other`."""
        steps = [as_step(step) for step in as_list(other)]
        self.depends_on(*steps)
        return steps if as_list(other) is other else steps[0]

    def __rrshift__(self, others: Function | Sequence[Step | Function]) -> Step:
        """`[a, b] >> self`"""
        return self.depends_on(*as_list(others))

    def __rlshift__(self, others: Function | Sequence[Step | Function]) -> Step:
        """`[a, b] << self`"""
        self.__rshift__(others)
        return self

    def depends_on(self, *others: Step | Function) -> Step:
        """Runs this step after `others`."""
        for other in map(as_step, others):
            self.after.append(other)
            other._referrers.append(self)
        return self

    def _all_keys(self) -> dict[str, Any]:
        """`keys`, plus the options that were assigned as attributes."""
        assigned = (vars(self).keys() & option_names(self.options)) - {*_EDGE_OPTIONS}
        keys = {**self.keys, **{name: vars(self)[name] for name in sorted(assigned)}}
        if isinstance(keys.get("returns"), (str, Mapping)):
            keys["returns"] = [keys["returns"]]
        if "parameters" in keys and not self._accepts_any_option:
            keys["with"] = keys.pop("parameters")
        return keys

    def as_pipeline(self) -> Pipeline:
        """Returns a pipeline of this step and all steps connected to it."""
        from dagmar.compat.pipeline import Pipeline

        return Pipeline([self], name=self.name)

    as_async_pipeline = as_pipeline

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} at {self.line}>"


def as_list(steps: Any) -> Sequence[Any]:
    """Wraps a single step in a list, and returns a list or tuple unchanged."""
    return steps if isinstance(steps, (list, tuple)) else [steps]


_EDGE_OPTIONS = ("needs", "next", "on_failure", "terminate_with_success", "terminate_with_failure")


def as_step(step: Any) -> Step:
    """Wraps a plain function in a `PythonTask`, and returns a step unchanged."""
    if isinstance(step, Step):
        return step
    if callable(step):
        return PythonTask(function=step)
    raise PipelineError(f"{step!r} is not a step or a function")


class PythonTask(Step):
    """Calls a function. Parameters become its arguments, and its results become parameters."""

    kind = "python"
    options = PythonOptions

    def __init__(
        self,
        name: str = "",
        function: str | Function | None = None,
        **options: Unpack[PythonOptions],
    ) -> None:
        if function is None:
            raise PipelineError("PythonTask requires a `function`")
        if not name:
            path = function if isinstance(function, str) else getattr(function, "__qualname__", "")
            name = path.replace(":", ".").rpartition(".")[2]
        super().__init__(name, **options)
        command = locations.import_path(function)
        self.keys = {"command_type": "python", "command": command, **self.keys}
        self.function = function


class AsyncPythonTask(PythonTask):
    """Calls an asynchronous function. `PythonTask` accepts these too.

    The event of type `stream_end_type` carries the return values.
    """

    def __init__(
        self,
        name: str = "",
        function: str | Function | None = None,
        stream_end_type: str = "done",
        **options: Unpack[PythonOptions],
    ) -> None:
        if stream_end_type != "done":
            options["env"] = {
                **options.get("env", {}),
                locations.END_TYPE_VARIABLE: stream_end_type,
            }
        super().__init__(name, function, **options)


class ShellTask(Step):
    """Runs a shell script, or a program given as a list of arguments."""

    kind = "shell"
    options = ShellOptions

    def __init__(self, name: str, command: Names, **options: Unpack[ShellOptions]) -> None:
        super().__init__(name, **options)
        self.keys = {"command": command, **self.keys}


class NotebookTask(Step):
    """Executes a notebook. Parameters are injected as variables."""

    kind = "notebook"
    options = NotebookOptions

    def __init__(
        self, name: str, notebook: str | PathLike[str], **options: Unpack[NotebookOptions]
    ) -> None:
        super().__init__(name, **options)
        self.keys = {"command_type": "notebook", "command": str(notebook), **self.keys}


class Stub(Step):
    """A placeholder that succeeds without doing anything. It accepts any option."""

    kind = "stub"
    _accepts_any_option = True


class Approval(Step):
    """Waits for a manual approval: `dagmar approve RUN/STEP`."""

    kind = "approval"

    def __init__(
        self,
        name: str,
        message: str = "",
        *,
        show: str | Sequence[str] = (),
        timeout: Duration | None = None,
        role: Literal["operator", "admin"] | None = None,
        second_person: bool = False,
        **options: Unpack[StepOptions],
    ) -> None:
        super().__init__(name, **options)
        self.keys = {"message": message, **self.keys}
        if show:
            self.keys["show"] = [show] if isinstance(show, str) else list(show)
        if timeout is not None:
            self.keys["timeout"] = timeout
        if role is not None:
            self.keys["role"] = role
        if second_person:
            self.keys["second_person"] = True


class Success(Step):
    """Ends the pipeline successfully."""

    kind = "success"

    def __init__(self, name: str = "success", *, description: str | None = None) -> None:
        super().__init__(name, description=description)


class Fail(Step):
    """Ends the pipeline with a failure."""

    kind = "fail"

    def __init__(self, name: str = "fail", *, description: str | None = None) -> None:
        super().__init__(name, description=description)


class Parallel(Step):
    """Runs branches concurrently."""

    kind = "parallel"
    options = CompositeOptions

    def __init__(
        self,
        name: str,
        branches: Mapping[str, Body],
        *,
        max_parallel: int | None = None,
        **options: Unpack[CompositeOptions],
    ) -> None:
        super().__init__(name, **options)
        if max_parallel:
            self.keys["max_parallel"] = max_parallel
        if not isinstance(branches, Mapping):
            raise PipelineError('Parallel requires named branches: `{"a": a, "b": b}`')
        self.branches = dict(branches)


class Map(Step):
    """Runs a branch once for each item of a list, file of a directory or combination of a matrix.

    Pass either `iterate_on` or `matrix`. Each value of `matrix` is a list, or a parameter such as
    `"$rates"`. With `stream`, `fill` is the item for each failed item of the map before this one;
    it can be None.
    """

    kind = "map"
    options = CompositeOptions

    def __init__(
        self,
        name: str,
        branch: Body,
        iterate_on: str | None = None,
        iterate_as: str | None = None,
        *,
        matrix: Mapping[str, str | Iterable[Any]] | None = None,
        glob: str | None = None,
        batch: int | None = None,
        stream: bool | None = None,
        fill: object = ...,
        allow_failures: int | Literal["all"] | None = None,
        failures_as: str | None = None,
        reducer: str | Function | None = None,
        index_as: str | None = None,
        max_parallel: int | None = None,
        **options: Unpack[CompositeOptions],
    ) -> None:
        super().__init__(name, **options)
        if reducer is not None and not isinstance(reducer, str):
            reducer = locations.import_path(reducer).replace("builtins:", "")
        if matrix is not None:
            matrix = {
                key: values if isinstance(values, str) else list(values)
                for key, values in matrix.items()
            }
        own = {
            "iterate_on": iterate_on,
            "iterate_as": iterate_as,
            "matrix": matrix,
            "glob": glob,
            "batch": batch,
            "stream": stream,
            "allow_failures": allow_failures,
            "failures_as": failures_as,
            "reducer": reducer,
            "index_as": index_as,
            "max_parallel": max_parallel,
        }
        self.keys.update({key: value for key, value in own.items() if value is not None})
        if fill is not ...:
            self.keys["fill"] = fill
        self.branch = branch


class Conditional(Step):
    """Runs the branch whose name equals the value of a parameter."""

    kind = "conditional"
    options = CompositeOptions

    def __init__(
        self,
        name: str,
        parameter: str,
        branches: Mapping[Any, Body],
        *,
        default: Body | None = None,
        **options: Unpack[CompositeOptions],
    ) -> None:
        super().__init__(name, **options)
        self.keys["parameter"] = parameter
        self.branches = {str(value): body for value, body in branches.items()}
        self.default = default


class Loop(Step):
    """Repeats a branch until a parameter is true."""

    kind = "loop"
    options = CompositeOptions

    def __init__(
        self,
        name: str,
        branch: Body,
        max_iterations: int,
        *,
        break_on: str | None = None,
        index_as: str | None = None,
        **options: Unpack[CompositeOptions],
    ) -> None:
        super().__init__(name, **options)
        own = {"max_iterations": max_iterations, "break_on": break_on, "index_as": index_as}
        self.keys.update({key: value for key, value in own.items() if value is not None})
        self.branch = branch


class Section(Step):
    """Runs another pipeline as one step.

    The pipeline comes from this program (`pipeline`), from a file (`file`), or from a parameter
    that an earlier step generated (`written`).
    """

    kind = "section"
    options = CompositeOptions

    def __init__(
        self,
        name: str,
        pipeline: Body | None = None,
        *,
        file: str | PathLike[str] | None = None,
        written: str | None = None,
        parameters: Mapping[str, Any] | None = None,
        **options: Unpack[CompositeOptions],
    ) -> None:
        if [pipeline, file, written].count(None) != 2:
            raise PipelineError("Section requires exactly one of `pipeline`, `file` and `written`")
        super().__init__(name, **options)
        if file is not None:
            self.kind = "dag"
            self.keys["dag_definition"] = str(file)
        if written:
            self.keys["from"] = written
        if parameters:
            self.keys["with"] = dict(parameters)
        self.pipeline = pipeline
