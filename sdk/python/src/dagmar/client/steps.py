"""The steps of a run: their results, arguments and metrics."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, overload

from dagmar.client import run_log, tables
from dagmar.client.run_log import Node
from dagmar.client.stored import LazyValues, Store
from dagmar.errors import Error
from dagmar.runtime import values

if TYPE_CHECKING:
    from dagmar.client.runs import Run

_POINT_FIELDS = ("step", "time", "value")


@dataclass(frozen=True)
class Attempt:
    """One execution of a task."""

    number: int
    status: str
    #: Why it has failed, such as `exit 1`.
    message: str
    started: datetime | None
    duration: timedelta | None
    worker: str

    @classmethod
    def _of(cls, record: Mapping[str, Any]) -> Attempt:
        times = record["start_time"], record["end_time"]
        start, end = (run_log.parse_time(time) if time else None for time in times)
        status, duration = run_log.status(record["status"]), end - start if start and end else None
        number, message = record["attempt_number"], record["message"]
        return cls(number, status, message, start, duration, record["worker"])


class RunStep:
    """A step of a run, such as `run["fit"]`, or one item of a map, such as `run["fit"][3]`.

    A map or a loop is a sequence of its items. Steps inside other steps are found by name.
    """

    def __init__(self, run: Run, path: str) -> None:
        self.run = run
        #: The name that commands take, such as `fit[3].fit`.
        self.path = path

    @property
    def status(self) -> str:
        """`waiting`, `running`, `succeeded`, `failed`, `skipped` or `cancelled`."""
        return self._node().status

    @property
    def result(self) -> Any:
        """What the step has returned; None if it was skipped. Waits for it if necessary.

        For a map this is the list of the results of its successful items, and for `dg.loop` its
        state. For any other step that contains steps, it is the result of the one that has ended
        last.
        """
        if self.status in ("waiting", "running"):
            self.run._wait_silently()
        node = self._node()
        if node.status not in ("succeeded", "skipped"):
            summary = f"`{self.path}` has no result, because its status is {node.status}"
            raise Error(summary + describe_failures(node))
        return self.run._store.load(stored_result(node))

    @property
    def value(self) -> Any:
        """The same as `result`."""
        return self.result

    @property
    def arguments(self) -> Mapping[str, Any]:
        """The arguments of a task or of an item. Each is loaded when it is used."""
        snapshot = self.run._snapshot()
        return LazyValues(self.run._store, snapshot.arguments(snapshot.node(self.path)))

    @property
    def metrics(self) -> dict[str, Any]:
        """The last value of each metric, as in `Run.metrics`."""
        return metrics_by_name(self.run._metrics(), self.path)

    @property
    def logs(self) -> str:
        """The output of the step."""
        return self.run.output(self.path)

    @property
    def duration(self) -> timedelta | None:
        """How long its latest attempt, or all of its items, took; None until it has ended."""
        return self._node().duration

    @property
    def attempts(self) -> list[Attempt]:
        """The attempts of a task, each with `number`, `status`, `message` and `duration`."""
        return [Attempt._of(record) for record in self._node().attempts]

    def to_pandas(self) -> Any:
        """A data frame with a row for each item: its arguments, status, metrics and result."""
        snapshot = self.run._snapshot()
        node = snapshot.node(self.path)
        return steps_frame(self.run, snapshot, [node] if node.type == "task" else node.parts, node)

    def history(self, all_attempts: bool = False) -> Any:
        """A data frame with a row for each logged value, beside the arguments of its step."""
        return history_frame(self.run, self.path, all_attempts)

    def usage(self, all_attempts: bool = False) -> Any:
        """A data frame with the CPUs, memory and GPU use of running and ended steps over time."""
        return usage_frame(self.run, self.path, all_attempts)

    @overload
    def __getitem__(self, key: int | str) -> RunStep: ...

    @overload
    def __getitem__(self, key: slice) -> list[RunStep]: ...

    def __getitem__(self, key: int | str | slice) -> RunStep | list[RunStep]:
        node = self._node()
        if isinstance(key, str):
            return RunStep(self.run, find(node, key).path)
        if isinstance(key, slice):
            return [RunStep(self.run, part.path) for part in node.parts[key]]
        if not -len(node.parts) <= key < len(node.parts):
            raise IndexError(
                f"`{self.path}` has {len(node.parts)} items, so there is no item {key}"
            )
        return RunStep(self.run, node.parts[key].path)

    def __iter__(self) -> Iterator[RunStep]:
        return iter(self[:])

    def __len__(self) -> int:
        return len(self._node().parts)

    def __bool__(self) -> bool:
        return True

    def __repr__(self) -> str:
        return f"<RunStep {f'{self.run.id}/{self.path}'!r}>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        from dagmar.client import displays

        return displays.bundle(self, "text/html", lambda: displays.step(self))

    def _node(self) -> Node:
        return self.run._snapshot().node(self.path)


class Snapshot:
    """A run log at one moment."""

    def __init__(self, log: dict[str, Any], store: Store) -> None:
        self.log, self._store = log, store
        self.root = Node(log, log["run_config"]["dag"])
        self._by_path: dict[str, Node] = {}

    def node(self, path: str) -> Node:
        if not self._by_path:
            self._by_path = {node.path: node for node in self.root.walk()}
        return self._by_path[path]

    def arguments(self, node: Node) -> dict[str, Any]:
        """The stored arguments of a task, or of the tasks in one item."""
        arguments: dict[str, Any] = {}
        for task in [node] if node.type else node.tasks():
            inputs = task.inputs(self.log["parameters_at_start"])
            for parameter, stored in inputs.items():
                if name := run_log.argument_name(parameter):
                    arguments.setdefault(name, self._store.resolve(stored, inputs))
        return arguments


def find(scope: Node, name: str) -> Node:
    """The outermost step with this name or path. Raises `KeyError` unless there is exactly one."""
    level, names = scope.children, set()
    while level:
        matches = [it for it in level if it.path == name or (it.type and it.name == name)]
        if len(matches) == 1:
            return matches[0]
        if matches:
            examples = ", ".join(f"`{match.path}`" for match in matches[:3])
            raise KeyError(f"several steps are named `{name}`; use a path such as {examples}")
        names |= {node.name for node in level if node.type}
        level = [child for node in level for child in node.children]
    from difflib import get_close_matches

    similar = get_close_matches(name, names, 1)
    listed = ", ".join(dict.fromkeys(part.name for part in scope.parts[:20])) or "none"
    hint = f"did you mean `{similar[0]}`?" if similar else f"the steps are: {listed}"
    raise KeyError(f"there is no step `{name}`; {hint}")


def stored_result(node: Node) -> Any:
    if node.status != "succeeded":
        return None
    if node.type == "map":
        return [stored_result(item) for item in node.parts if item.status == "succeeded"]
    if node.type != "task":
        last = node.state_source or node.last_step()
        return last and stored_result(last)
    outputs = node.record["outputs"]
    if node.section is not None:
        # The last output of a `@dynamic` call is its result, which its steps may overwrite.
        return {**outputs, **node.section.record["outputs"]}.get(node.returns[-1])
    returned = [outputs.get(name) for name in node.returns]
    if not returned:
        return outputs or None
    return returned[0] if len(returned) == 1 else values.expression("tuple", *returned)


def describe_failures(node: Node, *, is_brief: bool = False) -> str:
    """The steps because of which a node has failed, and the last output of the first one."""
    failures = node.failures()
    if not failures:
        return ""
    names = [f"`{it.path}`" + (f" ({it.message})" if it.message else "") for it in failures[:3]]
    more = f" and {len(failures) - 3} more" if len(failures) > 3 else ""
    text = failures[0].error_line if is_brief else failures[0].last_lines
    output = "".join(f"\n  {line}" for line in text.splitlines())
    return f": {', '.join(names)}{more}{output}"


def metrics_by_name(rows: Sequence[Mapping[str, Any]], scope: str = "") -> dict[str, Any]:
    """Combines the rows of `dagmar metrics` for the steps at or inside the path `scope`."""
    by_name: dict[str, dict[str, Any]] = {}
    for row in rows:
        if row["step"] == scope or row["step"].startswith((f"{scope}.", f"{scope}[")) or not scope:
            for name, value in row["metrics"].items():
                by_name.setdefault(name, {})[row["step"]] = value

    def combine(by_step: dict[str, Any]) -> Any:
        # The type must not depend on how many items a map happens to have.
        (path, value), *others = by_step.items()
        return by_step if others or "[" in path.removeprefix(scope) else value

    return {name: combine(by_step) for name, by_step in by_name.items()}


def own_metrics(by_step: Mapping[str, Mapping[str, Any]], node: Node) -> dict[str, Any]:
    """The metrics of a task, or those of the tasks in an item that do not repeat within it."""
    paths = [task.path for task in node.tasks() if "[" not in task.path.removeprefix(node.path)]
    return {name: value for path in paths for name, value in by_step.get(path, {}).items()}


def steps_frame(run: Run, snapshot: Snapshot, nodes: Sequence[Node], parent: Node) -> Any:
    tables.pandas()
    metrics = {row["step"]: row["metrics"] for row in run._metrics()}
    stored = [None if node.type == "map" else stored_result(node) for node in nodes]
    results = tables.result_cells(run._store, stored)
    rows = [
        {
            "argument": tables.argument_cells(run._store, snapshot.arguments(node)),
            tables.OWN: {
                "status": node.status,
                "duration": seconds(node.duration),
                "attempt": max((len(task.attempts) for task in node.tasks()), default=0),
            },
            "metric": own_metrics(metrics, node),
            "result": results[index],
        }
        for index, node in enumerate(nodes)
    ]
    if parent.is_numbered:
        return tables.data_frame(rows, range(len(nodes)), "item")
    return tables.data_frame(rows, [node.path for node in nodes], "step")


def _query_series(run: Run, path: str, all_attempts: bool, *flags: str) -> Any:
    if all_attempts:
        flags += ("--all-attempts",)
    selected = f"{run.id}/{path}" if path else run.id
    return run._target.query_json("metrics", selected, "--series", *flags)


def usage_frame(run: Run, path: str, all_attempts: bool) -> Any:
    pandas = tables.pandas()
    rows = []
    for attempt in _query_series(run, path, all_attempts, "--usage"):
        points: dict[int, dict[str, Any]] = {}
        for name, curve in attempt["series"].items():
            for point in curve:
                points.setdefault(point["step"], {})[name] = point["value"]
        source = {"path": attempt["step"], "attempt": attempt["attempt"]}
        rows += [source | {"seconds": seconds} | values for seconds, values in points.items()]

    columns = ["path", "attempt", "seconds", "cpus", "memory_bytes"]
    for name in ("gpu_percent", "gpu_memory_bytes"):
        if any(name in row for row in rows):
            columns.append(name)
    return pandas.DataFrame(rows, columns=columns).astype({"cpus": float})


def history_frame(run: Run, path: str, all_attempts: bool) -> Any:
    pandas = tables.pandas()
    attempts = _query_series(run, path, all_attempts)
    snapshot, rows = run._snapshot(), list[tables.Row]()
    for attempt in attempts:
        stored = snapshot.arguments(snapshot.node(attempt["step"]))
        arguments = tables.argument_cells(run._store, stored)
        source = {"path": attempt["step"], "attempt": attempt["attempt"]}
        for name, series in attempt["series"].items():
            for point in series:
                own = {**source, "metric": name, **{key: point[key] for key in _POINT_FIELDS}}
                rows.append({tables.OWN: own, "argument": arguments})
    if not rows:
        return pandas.DataFrame(columns=["path", "attempt", "metric", *_POINT_FIELDS])
    frame = tables.data_frame(rows)
    return frame.assign(time=pandas.to_datetime(frame["time"], utc=True, format="ISO8601"))


def seconds(duration: timedelta | None) -> float | None:
    return None if duration is None else duration.total_seconds()
