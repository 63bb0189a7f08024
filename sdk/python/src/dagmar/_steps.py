"""The steps of a pipeline as classes. Their options are the keys of a pipeline file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Callable, TypedDict, Union

from dagmar import _places
from dagmar._errors import PipelineError

if TYPE_CHECKING:
    from datetime import timedelta
    from os import PathLike

    from typing_extensions import Unpack

    from dagmar._pipeline import Pipeline

    Function = Callable[..., Any]
    #: A step, or its name.
    Target = Union["Step", Function, str]
    #: What a composite step runs.
    Body = Union["Pipeline", "Step", Function, Sequence[Union["Step", Function]]]
    Duration = Union[int, float, str, timedelta]
    Return = Union[str, Mapping[str, str]]
    Names = Union[str, Sequence[str]]


class StepOptions(TypedDict, total=False):
    """Options of every step."""

    needs: Target | Sequence[Target]
    next: Target
    on_failure: Target | Pipeline
    when: str
    enabled: bool
    overrides: Mapping[str, Any]
    terminate_with_success: bool
    "The pipeline ends after this step."
    terminate_with_failure: bool
    "The pipeline fails after this step."


class TaskOptions(StepOptions, total=False):
    """Options of steps that run something."""

    returns: Return | Sequence[Return]
    catalog: Catalog | Mapping[str, Any]
    secrets: Sequence[str]
    retry: int | Mapping[str, Any]
    max_attempts: int
    timeout: Duration
    max_time: Duration
    resources: Mapping[str, int | float | str]
    requires: Mapping[str, str]
    priority: int
    exclusive: bool
    mutex: str
    idempotent: bool
    env: Mapping[str, Any]
    working_dir: str | PathLike[str]
    container: str | bool
    cache: bool
    varies: Sequence[str]
    keep: Sequence[str]
    reads: Sequence[str]


class PythonOptions(TaskOptions, total=False):
    """Options of steps that run Python."""

    python: str | PathLike[str] | Mapping[str, Any]
    import_as: Names
    warm: bool | Sequence[str]


class ShellOptions(TaskOptions, total=False):
    """Options of steps that run a command."""

    shell: Names


class NotebookOptions(PythonOptions, total=False):
    """Options of notebooks."""

    notebook_output_path: str
    output_cell_tag: str
    optional_ploomber_args: Mapping[str, Any]


class CompositeOptions(StepOptions, total=False):
    """Options of steps that hold other steps."""

    fail_fast: bool


class Catalog(dict):  # type: ignore[type-arg]
    """The files that a step gets from earlier steps, and those that it hands on."""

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
        self.update({"get": _listed(get)} if get else {})
        self.update({"put": _listed(put)} if put else {})
        self.update({"store_copy": False} if not store_copy else {})
        self.update({"optional": True} if optional else {})
        self.update({"compute_data_folder": compute_data_folder} if compute_data_folder else {})


def _listed(names: Names) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def json(name: str, type: str = "") -> Mapping[str, str]:
    """A returned value that JSON can hold, as every name in `returns` is."""
    return {"name": name, "kind": "json", **({"type": type} if type else {})}


def metric(name: str) -> Mapping[str, str]:
    """A returned value that is also a metric of the run."""
    return {"name": name, "kind": "metric"}


def pickled(name: str) -> Mapping[str, str]:
    """A returned object that only Python can read, such as a data frame."""
    return {"name": name, "kind": "object"}


class _Link:
    """The attribute `needs` or `next`, which keeps `named_by` of the steps in it right."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = f"_{name}"

    def __get__(self, step: Step | None, owner: type | None = None) -> Any:
        return getattr(step, self._name, None)

    def __set__(self, step: Step, value: None | Target | Sequence[Target]) -> None:
        for other in each(self.__get__(step)):
            if step in getattr(other, "named_by", []):
                other.named_by.remove(step)
        for other in each(value):
            if isinstance(other, Step):
                other.named_by.append(step)
        setattr(step, self._name, value)


class Step(_places.Placed):
    """One step of a pipeline. `a >> b` runs `b` after `a`."""

    #: The type in a pipeline file.
    kind = ""
    #: The class that lists the options.
    options: type = StepOptions
    #: Whether other options are allowed.
    is_free = False

    next = _Link()
    needs = _Link()
    on_failure: None | Target | Pipeline = None
    terminate_with_success: bool = False
    terminate_with_failure: bool = False

    def __init__(self, name: str, **options: Any) -> None:
        # Each step that imports the program runs these lines for all steps: keep them cheap.
        self._place = _places.here()
        self.name = name
        #: The steps before this one, as `>>` says.
        self.after: list[Step] = []
        #: The steps that name this one, so that a pipeline which lists this one has them, too.
        self.named_by: list[Step] = []
        #: The keys of a pipeline file, but not those that link steps.
        self.keys: dict[str, Any] = {}
        if options and not self.is_free:
            check_options(type(self).__name__, options, self.options)
        for option, value in options.items():
            if option in _LINKS:
                setattr(self, option, value)
            elif value is not None:
                self.keys[option] = value

    def __rshift__(self, other: Any) -> Any:
        """`self >> other`: a step, a decorated function, or a list of steps after this one."""
        steps = [as_step(one).depends_on(self) for one in each(other)]
        return steps if each(other) is other else steps[0]

    def __lshift__(self, other: Any) -> Any:
        """`self << other`: the reverse."""
        steps = [as_step(one) for one in each(other)]
        self.depends_on(*steps)
        return steps if each(other) is other else steps[0]

    def __rrshift__(self, others: Function | Sequence[Step | Function]) -> Step:
        """`[a, b] >> self`"""
        return self.depends_on(*each(others))

    def __rlshift__(self, others: Function | Sequence[Step | Function]) -> Step:
        """`[a, b] << self`"""
        self >> others
        return self

    def depends_on(self, *others: Step | Function) -> Step:
        """Runs this step after the others."""
        for other in map(as_step, others):
            self.after.append(other)
            other.named_by.append(self)
        return self

    def _given(self) -> dict[str, Any]:
        """The keys, with the options that were assigned as attributes."""
        later = vars(self).keys() & _annotations(self.options)
        keys = {**self.keys, **{name: vars(self)[name] for name in sorted(later - {*_LINKS})}}
        if isinstance(keys.get("returns"), (str, Mapping)):
            keys["returns"] = [keys["returns"]]
        return keys

    def as_pipeline(self) -> Pipeline:
        """A pipeline of this step, and of those that are connected with it."""
        from dagmar._pipeline import Pipeline

        return Pipeline([self], name=self.name)

    as_async_pipeline = as_pipeline

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} at {self.line}>"


def each(steps: Any) -> Sequence[Any]:
    """Some steps, which can be given as one or as a list."""
    return steps if isinstance(steps, (list, tuple)) else [steps]


_LINKS = ("needs", "next", "on_failure", "terminate_with_success", "terminate_with_failure")


@lru_cache(maxsize=None)
def _annotations(options: type) -> list[str]:
    return [
        name for one in reversed(options.__mro__) for name in vars(one).get("__annotations__", {})
    ]


def check_options(owner: str, given: Mapping[str, Any], options: type) -> None:
    """Refuses options that a class does not list."""
    known = _annotations(options)
    for option in given:
        if option not in known:
            import difflib

            near = difflib.get_close_matches(option, known, 1)
            meant = f"; did you mean `{near[0]}`?" if near else ""
            raise PipelineError(f"{owner} has no option `{option}`{meant}")


def as_step(step: Any) -> Step:
    """A step, also for a plain function."""
    if isinstance(step, Step):
        return step
    if callable(step):
        return PythonTask(function=step)
    raise PipelineError(f"{step!r} is no step; a pipeline consists of tasks and functions")


class PythonTask(Step):
    """Calls a function. Its arguments are parameters, and what it returns are parameters, too."""

    kind = "python"
    options = PythonOptions
    dagmar_function: None | str | Function = None

    def __init__(
        self,
        name: str = "",
        function: None | str | Function = None,
        **options: Unpack[PythonOptions],
    ) -> None:
        if function is None:
            raise PipelineError("PythonTask wants a `function`")
        if not name:
            path = function if isinstance(function, str) else getattr(function, "__qualname__", "")
            name = path.replace(":", ".").rpartition(".")[2]
        super().__init__(name, **options)
        command = _places.of_function(function)
        self.keys = {"command_type": "python", "command": command, **self.keys}
        #: Steps that import a decorated function find this one.
        self.dagmar_function = function

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        """Calls the function here, as if it was no step."""
        return self.dagmar_function(*arguments, **named)  # type: ignore[operator, misc]


class AsyncPythonTask(PythonTask):
    """The same for an asynchronous function. `PythonTask` takes these, too.

    The event of the type `stream_end_type` holds the returned values.
    """

    def __init__(
        self,
        name: str = "",
        function: None | str | Function = None,
        stream_end_type: str = "done",
        **options: Unpack[PythonOptions],
    ) -> None:
        if stream_end_type != "done":
            options["env"] = {**options.get("env", {}), _places.END_TYPE: stream_end_type}
        super().__init__(name, function, **options)


class ShellTask(Step):
    """Runs a command: a script for a shell, or a list with a program and its arguments."""

    kind = "shell"
    options = ShellOptions

    def __init__(self, name: str, command: Names, **options: Unpack[ShellOptions]) -> None:
        super().__init__(name, **options)
        self.keys = {"command": command, **self.keys}


class NotebookTask(Step):
    """Executes a notebook. Parameters are its variables."""

    kind = "notebook"
    options = NotebookOptions

    def __init__(
        self, name: str, notebook: str | PathLike[str], **options: Unpack[NotebookOptions]
    ) -> None:
        super().__init__(name, **options)
        self.keys = {"command_type": "notebook", "command": str(notebook), **self.keys}


class Stub(Step):
    """Does nothing, and succeeds. Any option is allowed."""

    kind = "stub"
    is_free = True


class Approval(Step):
    """Waits until somebody approves it: `dagmar approve RUN/STEP`."""

    kind = "approval"

    def __init__(self, name: str, message: str = "", **options: Unpack[StepOptions]) -> None:
        super().__init__(name, **options)
        self.keys = {"message": message, **self.keys}


class Success(Step):
    """An end of the pipeline."""

    kind = "success"

    def __init__(self, name: str = "success") -> None:
        super().__init__(name)


class Fail(Step):
    """An end of the pipeline that lets it fail."""

    kind = "fail"

    def __init__(self, name: str = "fail") -> None:
        super().__init__(name)


class Parallel(Step):
    """Runs branches at the same time."""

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
        self.keys.update({"max_parallel": max_parallel} if max_parallel else {})
        if not isinstance(branches, Mapping):
            raise PipelineError('Parallel wants branches with names: `{"a": a, "b": b}`')
        self.branches = dict(branches)


class Map(Step):
    """Runs a branch once for each item of a list."""

    kind = "map"
    options = CompositeOptions

    def __init__(
        self,
        name: str,
        branch: Body,
        iterate_on: str,
        iterate_as: str,
        *,
        reducer: None | str | Function = None,
        index_as: str | None = None,
        max_parallel: int | None = None,
        **options: Unpack[CompositeOptions],
    ) -> None:
        super().__init__(name, **options)
        if reducer is not None and not isinstance(reducer, str):
            reducer = _places.of_function(reducer).replace("builtins:", "")
        own = {"reducer": reducer, "index_as": index_as, "max_parallel": max_parallel}
        self.keys.update(iterate_on=iterate_on, iterate_as=iterate_as)
        self.keys.update({key: value for key, value in own.items() if value is not None})
        self.branch = branch


class Conditional(Step):
    """Runs the branch that is named like the value of a parameter."""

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
    """Runs a branch again and again until a parameter is true."""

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
    """Runs another pipeline as one step: one from this program, from a file, or from a parameter
    that an earlier step has written."""

    kind = "section"
    options = CompositeOptions

    def __init__(
        self,
        name: str,
        pipeline: Body | None = None,
        *,
        file: None | str | PathLike[str] = None,
        written: str | None = None,
        parameters: Mapping[str, Any] | None = None,
        **options: Unpack[CompositeOptions],
    ) -> None:
        if [pipeline, file, written].count(None) != 2:
            raise PipelineError("Section wants one of `pipeline`, `file` and `written`")
        super().__init__(name, **options)
        if file is not None:
            self.kind = "dag"
            self.keys["dag_definition"] = str(file)
        self.keys.update({"from": written} if written else {})
        self.keys.update({"with": dict(parameters)} if parameters else {})
        self.pipeline = pipeline
