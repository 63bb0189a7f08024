"""Renders results for the terminal, the documentation and the README."""

import itertools
import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import chart
from engines import ENGINES
from install import REPOSITORY
from results import Results, Row, Status, Time
from workloads import REUSE, WORKLOADS

LEGEND = (
    "Seconds unless noted; lower is better. Dagmar's numbers are for its defaults, and those in"
    " parentheses for `reuse=True`.\n`~` is extrapolated from a smaller size, and `n/a` is not"
    " implemented for that engine."
)
CHART = "docs/assets/benchmarks.svg"
TERMINAL_COLUMNS = ["startup", "wall", "CPU", "total wall", "total CPU", "full size"]
DAGMAR = [name for name, engine in ENGINES.items() if engine.program == "dagmar"]
PEERS = [name for name in ENGINES if name not in (*DAGMAR, "floor")]


class ReportError(Exception):
    pass


@dataclass(frozen=True)
class Line:
    """A line of a Markdown table."""

    workload: str
    label: str
    # The metric to show instead of the time.
    metric: str | None = None
    # Which of the row's times to show.
    time: Time = Time.WALL


PAGE_LINES = [
    Line("hello", "`hello`"),
    Line("fan", "`fan`"),
    Line("ml-map", "`ml-map`"),
    Line("ml-map", "`ml-map`, with startup", time=Time.TOTAL_WALL),
    Line("ml-map", "`ml-map`, CPU time", time=Time.CPU),
    Line("chain", "`chain`"),
    Line("model", "`model`"),
    Line("frame", "`frame`"),
    Line("files", "`files`"),
    Line("files-many", "`files-many`"),
    Line("files-map", "`files-map`"),
    Line("edit: nothing", "`edit`, no change"),
    Line("edit: last step", "`edit`, last step"),
    Line("runs", "`runs`, median ms", "p50_ms"),
    Line("runs", "`runs` per second (higher is better)", "runs_per_s"),
    Line("awaits", "`awaits`"),
    Line("stream", "`stream`"),
    Line("stream", "`stream`, first result in ms", "first_ms"),
    Line("slow-calls", "`slow-calls`"),
    Line("slow-calls", "`slow-calls`, MB in steps", "steps_mb"),
    Line("long-stream", "`long-stream`, MB in the largest process", "largest_process_mb"),
]

# The README's chart shows five of these, and Dagmar's worst result.
CHART_LINES = [
    Line("hello", "Three steps, with startup"),
    Line("ml-map", "100 scikit-learn fits, with startup", time=Time.TOTAL_WALL),
    Line("model", "200 items that need a model"),
    Line("fan", "A map over 2,000 tiny functions"),
    Line("frame", "A 400 MB array to four steps"),
    Line("files-map", "A map over 400 files"),
    Line("chain", "200 tiny functions in sequence"),
    Line("awaits", "200 awaited tiny functions"),
]


@dataclass(frozen=True)
class Comparison:
    """The time of Dagmar with its defaults, divided by that of a peer."""

    line: Line
    dagmar: str
    peer: str
    ratio: float


def update_documents(results: Results) -> None:
    page = REPOSITORY / "docs/concepts/benchmarks.md"
    replace_block(page, "benchmark table", markdown_table(results))
    replace_block(page, "benchmark setup", setup_list(results))

    worst = max(comparisons(results), key=lambda comparison: comparison.ratio)
    description = (
        "Seconds for six workloads on each engine. In its worst one, Dagmar takes"
        f" {format_number(worst.ratio)} times as long as {ENGINES[worst.peer].title}."
    )
    (REPOSITORY / CHART).write_text(chart.draw(description, chart_panels(results, worst)))
    caption = "Seconds with default options, on a log scale; lower is better. `~` is extrapolated."
    figure = f"![{description}]({CHART})\n\n{caption}\n{provenance(results)}"
    replace_block(REPOSITORY / "README.md", "benchmark chart", figure)


def chart_panels(results: Results, worst: Comparison) -> list[chart.Panel]:
    """A selection of the workloads, which ends with Dagmar's worst."""
    same = (it for it in CHART_LINES if replace(it, label=worst.line.label) == worst.line)
    worst_line = next(same, worst.line)
    others = [line for line in CHART_LINES if line != worst_line]

    panels = [chart.Panel(line.label, "", chart_dots(results, line)) for line in others[:5]]
    subtitle = (
        f"Dagmar's worst result: {format_number(worst.ratio)} times {ENGINES[worst.peer].title}"
    )
    return [*panels, chart.Panel(worst_line.label, subtitle, chart_dots(results, worst_line))]


def chart_dots(results: Results, line: Line) -> list[chart.Dot]:
    dots = []
    for engine in [*DAGMAR, *PEERS]:
        row = results.find(engine, line.workload)
        if row is None or row.status != Status.OK:
            continue
        dot = chart.Dot(
            engine=ENGINES[engine].title,
            seconds=results.full_size_s(row, line.time),
            label=format_time(results, row, line.time),
            is_highlighted=engine in DAGMAR,
        )
        dots.append(dot)
    return dots


def comparisons(results: Results) -> Iterator[Comparison]:
    timed_lines = [
        line for line in PAGE_LINES if line.metric in (None, "p50_ms") and line.time != Time.CPU
    ]
    for line, dagmar, peer in itertools.product(timed_lines, DAGMAR, PEERS):
        ours = results.find(dagmar, line.workload)
        theirs = results.find(peer, line.workload)
        if ours is None or theirs is None or theirs.status != Status.OK:
            continue
        if ours.status != Status.OK:
            raise ReportError(f"{line.workload} {ours.status} on {dagmar}; fix it and run again")

        if line.metric:
            ratio = ours.metrics[line.metric] / theirs.metrics[line.metric]
        else:
            ratio = results.full_size_s(ours, line.time) / results.full_size_s(theirs, line.time)
        yield Comparison(line, dagmar, peer, ratio)


def provenance(results: Results) -> str:
    method = "a single run" if results.rounds == 1 else f"the median of {results.rounds} runs"
    return (
        f"Each number is {method} on {results.machine['cpus']} CPUs,"
        f" with Dagmar {results.versions['dagmar']} at commit `{results.commit}` ({results.date})."
    )


def replace_block(path: Path, name: str, content: str) -> None:
    start, end = f"<!-- {name}: start -->", f"<!-- {name}: end -->"
    before, _, rest = path.read_text().partition(start)
    _, found, after = rest.partition(end)
    if not found:
        raise ReportError(f"{path}: expected the lines {start} and {end}")
    path.write_text(f"{before}{start}\n{content}\n{end}{after}")


def markdown_table(results: Results) -> str:
    rows = [
        ["", *(engine.title for engine in ENGINES.values())],
        ["---", *("--:" for _ in ENGINES)],
    ]
    for line in PAGE_LINES:
        rows.append([line.label, *(cell(results, line, engine) for engine in ENGINES)])
    return "\n".join([*(f"| {' | '.join(row)} |" for row in rows), "", LEGEND, provenance(results)])


def cell(results: Results, line: Line, engine: str) -> str:
    default = results.find(engine, line.workload)
    reused = results.find(engine, line.workload, REUSE)
    if reused:
        first = format_row(results, line, default) if default else "not measured"
        return f"{first} ({format_row(results, line, reused)})"
    if default:
        return format_row(results, line, default)

    workload = line.workload.partition(":")[0]
    if any(case.workload == workload for case in ENGINES[engine].cases):
        raise ReportError(f"the results lack {workload} on {engine}; use those of a full run")
    return "n/a"


def format_row(results: Results, line: Line, row: Row) -> str:
    if row.status != Status.OK:
        return row.status
    if line.metric:
        return format_number(row.metrics[line.metric]) if line.metric in row.metrics else "n/a"
    return format_time(results, row, line.time)


def format_time(results: Results, row: Row, time: Time = Time.WALL) -> str:
    prefix = "~" if row.size < row.full_size else ""
    return prefix + format_number(results.full_size_s(row, time))


def format_number(value: float) -> str:
    decimals = 3 if value < 0.01 else 2 if value < 1 else 1 if value < 10 else 0
    return f"{value:,.{decimals}f}"


def setup_list(results: Results) -> str:
    machine = results.machine
    cpu = re.sub(r"\((R|TM)\)", "", machine["cpu"])
    versions = ", ".join(f"{name} {version}" for name, version in results.versions.items())
    items = [
        f"**Date:** {results.date}, at commit `{results.commit}`.",
        f"**Machine:** {machine['cpus']} CPUs ({cpu}), {machine['memory_gib']} GiB of memory,"
        f" {machine['file_system']}, Linux {machine['linux']}, Python {machine['python']}.",
        f"**Load average at the start:** {machine['load_before']}.",
        f"**Dagmar's workers:** {results.workers}.",
        f"**Versions:** {versions}.",
        f"**Command:** `{results.command}`, which took {results.duration_s} s.",
    ]
    return "\n".join(f"- {item}" for item in items)


def terminal_table(results: Results) -> str:
    """Lists every row by workload, fastest first."""
    order = ["server", *WORKLOADS]
    names = dict.fromkeys(row.workload for row in results.rows)
    sections = []
    for name in sorted(names, key=lambda name: order.index(name.partition(":")[0])):
        rows = [row for row in results.rows if row.workload == name]
        rows.sort(key=lambda row: (row.status != Status.OK, results.full_size_s(row)))
        header = f"{name:26}{'size':>6}" + "".join(f"{title:>11}" for title in TERMINAL_COLUMNS)
        body = "\n".join(terminal_line(results, row) for row in rows)
        sections.append(f"{header}\n{textwrap.indent(body, '  ')}")
    return "\n\n".join(sections)


def terminal_line(results: Results, row: Row) -> str:
    name = f"{row.engine}/{row.variant}" if row.variant else row.engine
    if row.status != Status.OK:
        return f"{name:24}{row.size:6}  {row.status}"
    seconds = [row.startup_s, row.wall_s, row.cpu_s, row.total_wall_s, row.total_cpu_s]
    times = "".join(f"{value:11.2f}" for value in seconds) + f"{format_time(results, row):>11}"
    metrics = "".join(f"  {key}={value}" for key, value in row.metrics.items())
    return f"{name:24}{row.size:6}{times}{metrics}"
