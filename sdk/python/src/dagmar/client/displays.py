"""Displays for Jupyter.

They only show views of values: looking at a run must not download its data or unpickle anything.
Notebooks remove style sheets from untrusted output, so styles are attributes, and text inherits
the colour of the theme.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from html import escape
from typing import TYPE_CHECKING, Any

from dagmar.client.run_log import Node, parse_time
from dagmar.client.stored import view, visible

if TYPE_CHECKING:
    from dagmar.client.runs import Run
    from dagmar.client.steps import RunStep

_ROWS_MAX = 30
_FAILURES_MAX = 3
_LOG_LINES_MAX = 20
_VALUE_CHARS_MAX = 120

#: Backgrounds for white text.
_STATUS_COLOURS = {
    "succeeded": "#1a7f37",
    "stale": "#8a5a00",
    "failed": "#c2281d",
    "running": "#0b5cad",
    "cancelled": "#8a5a00",
}
_OTHER_COLOUR = "#57606b"

_CELL = "text-align:left;padding:3px 12px 3px 4px"
_BLOCK = (
    "margin:4px 0 8px;padding:6px 10px;background-color:#8882;color:inherit;"
    "font-family:monospace;white-space:pre-wrap"
)

_TERMINAL_CODE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class _Html(str):
    """Text that is already escaped."""


def bundle(subject: object, media_type: str, render: Callable[[], str]) -> dict[str, str]:
    """The result of `_repr_mimebundle_`. An error is shown instead of being raised."""
    try:
        return {media_type: str(render()), "text/plain": repr(subject)}
    except Exception as error:
        return {"text/plain": f"{subject!r} cannot be displayed: {error}"}


def run(run: Run) -> str:
    snapshot = run._snapshot()
    log, root = snapshot.log, snapshot.root
    name = log["run_config"].get("pipeline_name", "")
    rows = [(it.name, _status(it.status), _duration(it.duration), _notes(it)) for it in root.parts]
    return _element(
        "div",
        _heading(run.id, log["state"], name, log["tag"], _duration(_run_duration(log))),
        _facts(
            parameters=_assignments(visible(log["parameters_at_start"])),
            result=_value(run._stored_result(log)),
        ),
        _table(("step", "status", "duration", ""), rows[:_ROWS_MAX], len(rows)),
        *_failures(root),
    )


def step(step: RunStep) -> str:
    from dagmar.client.steps import own_metrics, stored_result

    snapshot = step.run._snapshot()
    node = snapshot.node(step.path)
    metrics = {row["step"]: row["metrics"] for row in step.run._metrics()}
    heading = _heading(node.path, node.status, step.run.id, _duration(node.duration), _notes(node))

    def details(node: Node) -> dict[str, str]:
        return {
            "arguments": _assignments(snapshot.arguments(node)),
            "metrics": _assignments(own_metrics(metrics, node)),
            "result": _value(stored_result(node)),
        }

    if not node.children:
        has_logs = node.attempts and node.status != "failed"
        lines = step.logs.splitlines()[-_LOG_LINES_MAX:] if has_logs else []
        logs = [_output("\n".join(lines))] if lines else []
        return _element("div", heading, _facts(**details(node)), *logs, *_failures(node))

    columns = ("item" if node.is_numbered else "step", "status", "duration", *details(node))
    rows = [
        (
            index if node.is_numbered else part.name,
            _status(part.status),
            _duration(part.duration),
            *details(part).values(),
        )
        for index, part in enumerate(node.parts[:_ROWS_MAX])
    ]
    return _element("div", heading, _table(columns, rows, len(node.parts)), *_failures(node))


def run_list(summaries: Sequence[Mapping[str, Any]]) -> str:
    rows = [
        (
            summary["run_id"],
            _status(summary["state"]),
            summary["pipeline"],
            summary["tag"],
            f"{parse_time(summary['submitted']).astimezone():%Y-%m-%d %H:%M:%S}",
            _duration(_run_duration(summary)),
        )
        for summary in summaries[:_ROWS_MAX]
    ]
    columns = ("run", "status", "pipeline", "tag", "submitted", "duration")
    return _table(columns, rows, len(summaries)) if rows else _element("p", "No runs.")


def _element(tag: str, *children: object, style: str = "") -> _Html:
    """The only place that writes markup. It escapes every child that it has not made itself."""
    content = "".join(it if isinstance(it, _Html) else escape(str(it)) for it in children)
    attribute = f' style="{style}"' if style else ""
    # Jupyter would typeset the text between two dollar signs as a formula.
    attribute += ' class="tex2jax_ignore mathjax_ignore"' if tag in ("div", "table") else ""
    return _Html(f"<{tag}{attribute}>{content}</{tag}>")


def _heading(title: str, status: str, *notes: str) -> _Html:
    details = _element("span", " · ".join(filter(None, notes)), style="opacity:.75")
    return _element("p", _element("b", title), " ", _status(status), " ", details)


def _status(status: str) -> _Html:
    colour = _STATUS_COLOURS.get(status, _OTHER_COLOUR)
    style = f"background-color:{colour};color:#fff;border-radius:4px;padding:1px 6px"
    return _element("span", status.replace("_", " "), style=style)


def _facts(**facts: str) -> _Html:
    lines = [
        _element("div", _element("span", f"{name}: ", style="opacity:.75"), text)
        for name, text in facts.items()
        if text
    ]
    return _element("div", *lines, style="margin:4px 0 8px")


def _table(columns: Sequence[str], rows: Sequence[Sequence[object]], total: int) -> _Html:
    used = [index for index in range(len(columns)) if any(row[index] != "" for row in rows)]

    def line(tag: str, cells: Sequence[object]) -> _Html:
        return _element("tr", *(_element(tag, cells[index], style=_CELL) for index in used))

    body = _element("tbody", *(line("td", row) for row in rows))
    table = _element("table", _element("thead", line("th", columns)), body, style="margin-left:0")
    more = f"{total - len(rows)} more; `.to_pandas()` has all of them."
    return _element("div", table, *([_element("p", more)] if total > len(rows) else []))


def _failures(node: Node) -> Iterable[_Html]:
    allowed = (task for task in node.tasks() if task.status == "failed")
    for failed in (node.failures() or list(allowed))[:_FAILURES_MAX]:
        if failed is not node:
            yield _heading(failed.path, failed.status, failed.message)
        if failed.last_lines:
            yield _output(failed.last_lines)


def _output(text: str) -> _Html:
    return _element("pre", _TERMINAL_CODE.sub("", text), style=_BLOCK)


def _notes(node: Node) -> str:
    if node.is_numbered:
        counts = Counter(item.status for item in node.children)
        return ", ".join(f"{count} {status}" for status, count in counts.items())
    attempts = f"{len(node.attempts)} attempts" if len(node.attempts) > 1 else ""
    return ", ".join(filter(None, [node.message, attempts]))


def _assignments(stored: Mapping[str, Any]) -> str:
    return ", ".join(f"{name}={_value(value) or None}" for name, value in stored.items())


def _value(stored: Any) -> str:
    if stored is None:
        return ""
    text = _format(view(stored))
    return text if len(text) <= _VALUE_CHARS_MAX else text[: _VALUE_CHARS_MAX - 1] + "…"


def _format(value: Any) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_format, value[:_VALUE_CHARS_MAX]))}]"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {_format(item)}" for key, item in value.items()) + "}"
    return f"{value:.6g}" if isinstance(value, float) else str(value)


def _run_duration(summary: Mapping[str, Any]) -> timedelta | None:
    if not summary["ended"]:
        return None
    return parse_time(summary["ended"]) - parse_time(summary["submitted"])


def _duration(duration: timedelta | None) -> str:
    if duration is None:
        return ""
    seconds = duration.total_seconds()
    if seconds < 60:
        return f"{seconds * 1000:.0f}ms" if seconds < 1 else f"{seconds:.1f}s"
    minutes, seconds = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h{minutes:02}m" if hours else f"{minutes}m{seconds:02}s"
