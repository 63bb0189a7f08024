"""Renders results for the terminal, the documentation and the README.

Times from different runs are not comparable, so each table, panel and ratio is from a single run.
"""

import itertools
import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import chart
from engines import ENGINES
from install import REPOSITORY
from results import Results, Row, Status, Time
from workloads import NO_REUSE, WORKLOADS

LEGEND = (
    "Seconds from the start of the program to its result, unless noted; lower is better. The time"
    " without startup is in parentheses.\n`~` is extrapolated from a smaller size, and `n/a` is not"
    " implemented for that engine."
)
CAPTION = (
    "Seconds from the start of the program to its result, with default options, on a log scale;"
    " lower is better."
)
# The variants that get a column, if a run has measured them.
VARIANT_TITLES = {"": "", NO_REUSE: ", `reuse=False`", "reuse": ", `reuse=True`"}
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
    time: Time = Time.TOTAL_WALL


@dataclass(frozen=True)
class Column:
    engine: str
    variant: str

    @property
    def title(self) -> str:
        return ENGINES[self.engine].title + VARIANT_TITLES[self.variant]


PAGE_LINES = [
    Line("hello", "`hello`"),
    Line("fan", "`fan`"),
    Line("ml-map", "`ml-map`"),
    Line("ml-map", "`ml-map`, CPU time", time=Time.CPU),
    Line("lightning", "`lightning`"),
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
    Line("inference", "`inference`"),
    Line("inference", "`inference`, % busy (higher is better)", "busy_percent"),
    Line("slow-calls", "`slow-calls`"),
    Line("slow-calls", "`slow-calls`, MB in steps", "steps_mb"),
    Line("long-stream", "`long-stream`, MB in the largest process", "largest_process_mb"),
]

# The README's chart shows five of these, and Dagmar's worst result.
CHART_LINES = [
    Line("hello", "Three steps"),
    Line("ml-map", "100 scikit-learn fits"),
    Line("model", "200 items that need a model"),
    Line("fan", "A map over 2,000 tiny functions"),
    Line("frame", "A 400 MB array to four steps"),
    Line("files-map", "A map over 400 files"),
    Line("chain", "200 tiny functions in sequence"),
    Line("awaits", "200 awaited tiny functions"),
    Line("stream", "1,000 items through three functions"),
    Line("files", "400 files to the next step"),
    Line("files-many", "20,000 files to the next step"),
]


@dataclass(frozen=True)
class Comparison:
    """The time of Dagmar with its defaults, divided by that of a peer."""

    line: Line
    dagmar: str
    peer: str
    ratio: float


def update_documents(runs: list[Results]) -> None:
    runs = sorted(runs, key=lambda results: results.date, reverse=True)
    for results in runs:
        check(results)

    page = REPOSITORY / "docs/concepts/benchmarks.md"
    replace_block(page, "benchmark table", "\n\n".join([LEGEND, *map(markdown_table, runs)]))
    replace_block(page, "benchmark setup", "\n\n".join(map(setup_list, runs)))
    update_chart(runs)


def check(results: Results) -> None:
    for row in results.rows:
        if row.engine in DAGMAR and not row.variant and row.status != Status.OK:
            raise ReportError(f"{row.workload} {row.status} on {row.engine}; fix it and run again")
        if row.size < row.full_size and not results.find(row.engine, "hello"):
            raise ReportError(
                f"cannot extrapolate {row.workload} on {row.engine}; measure hello in the same run"
            )


def update_chart(runs: list[Results]) -> None:
    """Draws a selection of the workloads, which ends with Dagmar's worst."""
    # For each workload, the newest run that compares Dagmar with a peer.
    sources: dict[str, Results] = {}
    current = []
    for results in runs:
        for comparison in comparisons(results):
            if sources.setdefault(comparison.line.workload, results) is results:
                current.append(comparison)
    if not current:
        raise ReportError("the chart needs a workload that Dagmar and a peer ran in the same run")
    worst = max(current, key=lambda comparison: comparison.ratio)
    ratio, peer = format_number(worst.ratio), ENGINES[worst.peer].title

    lines = {line.workload: line for line in CHART_LINES if line.workload in sources}
    worst_line = lines.pop(worst.line.workload, worst.line)
    subtitles = dict.fromkeys(list(lines.values())[:5], "")
    subtitles[worst_line] = f"Dagmar's worst result: {ratio} times {peer}"
    panels = [
        chart.Panel(line.label, subtitle, chart_dots(sources[line.workload], line))
        for line, subtitle in subtitles.items()
    ]
    description = (
        f"Seconds from start to result for {len(panels)} workloads. In its worst one, Dagmar takes"
        f" {ratio} times as long as {peer}."
    )
    (REPOSITORY / CHART).write_text(chart.draw(description, panels))

    caption = [CAPTION]
    if any(dot.label.startswith("~") for panel in panels for dot in panel.dots):
        caption.append("`~` is extrapolated.")
    for results in runs:
        shown = [f"`{line.workload}`" for line in subtitles if sources[line.workload] is results]
        if len(shown) == len(panels):
            caption.append(f"Each number is {provenance(results)}.")
        elif shown:
            caption.append(f"For {', '.join(shown)}, each number is {provenance(results)}.")
    figure = "\n".join([f"![{description}]({CHART})", "", *caption])
    replace_block(REPOSITORY / "README.md", "benchmark chart", figure)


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

        if line.metric:
            ratio = ours.metrics[line.metric] / theirs.metrics[line.metric]
        else:
            ratio = results.full_size_s(ours, line.time) / results.full_size_s(theirs, line.time)
        yield Comparison(line, dagmar, peer, ratio)


def provenance(results: Results) -> str:
    method = "a single run" if results.rounds == 1 else f"the median of {results.rounds} runs"
    return (
        f"{method} on {results.machine['cpus']} CPUs,"
        f" with Dagmar {results.versions['dagmar']} at commit `{results.commit}` ({results.date})"
    )


def replace_block(path: Path, name: str, content: str) -> None:
    start, end = f"<!-- {name}: start -->", f"<!-- {name}: end -->"
    before, _, rest = path.read_text().partition(start)
    _, found, after = rest.partition(end)
    if not found:
        raise ReportError(f"{path}: expected the lines {start} and {end}")
    path.write_text(f"{before}{start}\n{content}\n{end}{after}")


def markdown_table(results: Results) -> str:
    """Has the engines and the workloads that the run has measured."""
    measured = {Column(row.engine, row.variant) for row in results.rows}
    columns = [
        column
        for column in itertools.starmap(Column, itertools.product(ENGINES, VARIANT_TITLES))
        if column in measured
    ]
    rows = [
        ["", *(column.title for column in columns)],
        ["---", *("--:" for _ in columns)],
    ]
    for line in PAGE_LINES:
        if any(row.workload == line.workload for row in results.rows):
            rows.append([line.label, *(cell(results, line, column) for column in columns)])
    introduction = f"Each number in this table is {provenance(results)}."
    return "\n".join([introduction, "", *(f"| {' | '.join(row)} |" for row in rows)])


def cell(results: Results, line: Line, column: Column) -> str:
    if row := results.find(column.engine, line.workload, column.variant):
        return format_row(results, line, row)
    if column.variant:
        return ""
    workload = line.workload.partition(":")[0]
    is_implemented = any(case.workload == workload for case in ENGINES[column.engine].cases)
    return "not measured" if is_implemented else "n/a"


def format_row(results: Results, line: Line, row: Row) -> str:
    if row.status != Status.OK:
        return row.status
    if line.metric:
        return format_number(row.metrics[line.metric]) if line.metric in row.metrics else "n/a"
    time = format_time(results, row, line.time)
    if line.time == Time.CPU or WORKLOADS[row.workload.partition(":")[0]].cold:
        return time
    return f"{time} ({format_time(results, row, Time.WALL)})"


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
        f"**Machine:** {machine['cpus']} CPUs ({cpu}), {machine['memory_gib']} GiB of memory,"
        f" {machine['file_system']}, Linux {machine['linux']}, Python {machine['python']}.",
        f"**Load average at the start:** {machine['load_before']}.",
        f"**Dagmar's workers:** {results.workers}.",
        f"**Versions:** {versions}.",
        f"**Command:** `{results.command}`, which took {results.duration_s} s.",
    ]
    heading = f"On {results.date}, at commit `{results.commit}`:"
    return "\n".join([heading, "", *(f"- {item}" for item in items)])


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
