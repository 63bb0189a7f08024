#!/usr/bin/env python3
"""Benchmarks Dagmar against other engines. See README.md in this directory."""

import argparse
import datetime
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import machine
import report
import servers
from engines import ENGINES, LIBRARIES
from install import PEERS_HOME, REPOSITORY, install_dagmar, install_packages
from results import Results, Row, Status, medians
from runner import Runner, Settings
from workloads import NO_REUSE, WORKLOADS, Case

SCRIPT = Path(__file__).resolve()
PUBLISHED_RESULTS = sorted(SCRIPT.parent.glob("results*.json"))
DEFAULT_TIMEOUT_S = 400
DEFAULT_ROUNDS = 3

# The cases to measure, by the name of their engine.
Selection = dict[str, list[Case]]


def run(options: argparse.Namespace) -> int:
    selection = select_cases(options)
    commit = options.commit or current_commit()
    versions = install(selection, options.dagmar)
    description = machine.describe(PEERS_HOME)
    start = time.monotonic()
    rows = measure(selection, options)
    results = Results(
        date=datetime.date.today().isoformat(),
        commit=commit,
        command=portable_command(options),
        machine=description,
        versions=versions,
        duration_s=round(time.monotonic() - start),
        rounds=options.rounds,
        workers=servers.describe_dagmar_workers(),
        rows=rows,
    )
    if options.output:
        results.save(options.output)
    print(report.terminal_table(results))
    failures = sum(row.status != Status.OK for row in rows)
    if failures:
        print(f"error: {failures} of {len(rows)} measurements failed", file=sys.stderr)
    return 1 if failures else 0


def install(selection: Selection, dagmar: Path) -> dict[str, str]:
    """Installs the engines, and returns the versions of their packages."""
    needs_dagmar = any(ENGINES[name].program == "dagmar" for name in selection)
    if needs_dagmar and not dagmar.is_file():
        raise FileNotFoundError(f"{dagmar} not found; run `cargo build --release` or pass --dagmar")
    pins = []
    for name, cases in selection.items():
        engine = ENGINES[name]
        workload_packages = [pin for case in cases for pin in WORKLOADS[case.workload].pip_packages]
        install_packages(engine, workload_packages)
        pins += [*engine.pip_packages, *engine.conda_packages, *workload_packages]
    versions = dict(re.split(r"(?:\[.*\])?==", pin) for pin in [*pins, *LIBRARIES])
    return {"dagmar": install_dagmar(dagmar), **versions} if needs_dagmar else versions


def measure(selection: Selection, options: argparse.Namespace) -> list[Row]:
    machine.isolate()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cpu_clock = machine.cpu_clock()

    # Whole rounds, so that a slow minute of the machine affects only one measurement of a case.
    rows = []
    for number in range(1, options.rounds + 1):
        print(f"round {number} of {options.rounds}", file=sys.stderr)
        rows += measure_round(selection, options, cpu_clock)
    return medians(rows)


def measure_round(
    selection: Selection, options: argparse.Namespace, cpu_clock: machine.CpuClock
) -> list[Row]:
    directory = Path(tempfile.mkdtemp(prefix="", dir=PEERS_HOME))
    directory.chmod(0o755)  # Dagmar's workers run steps as another user.
    settings = Settings(directory, options.scale, options.timeout, cpu_clock)
    rows = []
    try:
        for name, cases in selection.items():
            for row in Runner(name, settings).run(cases):
                outcome = f"{row.wall_s:.2f} s" if row.status == Status.OK else row.status
                print(f"{name} {row.workload} {row.variant}".strip(), outcome, file=sys.stderr)
                rows.append(row)
    finally:
        machine.kill_descendants()
        if options.keep:
            print(f"projects and logs: {directory}", file=sys.stderr)
        else:
            shutil.rmtree(directory, ignore_errors=True)
    return rows


def select_cases(options: argparse.Namespace) -> Selection:
    selection = {}
    for name, engine in ENGINES.items():
        cases = [case for case in engine.cases if is_selected(case, options)]
        if cases and (not options.only or name in options.only):
            selection[name] = cases
    return selection


def is_selected(case: Case, options: argparse.Namespace) -> bool:
    if case.variant not in ("", NO_REUSE) and not options.variants:
        return False
    if case.workload in options.skip:
        return False
    return not options.workloads or case.workload in options.workloads


def current_commit() -> str:
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    result = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    return result.stdout.strip() or "unknown"


def portable_command(options: argparse.Namespace) -> str:
    """Returns the command with the options that affect results, and without local paths."""
    words = [str(SCRIPT.relative_to(REPOSITORY)), "run", *options.workloads]
    words += [f"--only {name}" for name in options.only]
    words += [f"--skip {name}" for name in options.skip]
    if options.variants:
        words.append("--variants")
    if options.rounds != DEFAULT_ROUNDS:
        words.append(f"--rounds {options.rounds}")
    if options.scale != 1:
        words.append(f"--scale {options.scale:g}")
    if options.timeout != DEFAULT_TIMEOUT_S:
        words.append(f"--timeout {options.timeout:g}")
    return " ".join(words)


def render(options: argparse.Namespace) -> int:
    report.update_documents([Results.load(path) for path in options.results])
    return 0


def workload_name(text: str) -> str:
    if text not in WORKLOADS:
        raise argparse.ArgumentTypeError(f"unknown workload {text}")
    return text


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)

    command = commands.add_parser("run", help="install the engines and measure them")
    command.set_defaults(handler=run)
    add = command.add_argument
    add("workloads", nargs="*", type=workload_name, metavar="WORKLOAD", help=", ".join(WORKLOADS))
    add(
        "--only",
        action="append",
        default=[],
        choices=ENGINES,
        metavar="ENGINE",
        help=f"measure only this engine (repeatable): {', '.join(ENGINES)}",
    )
    add(
        "--skip",
        action="append",
        default=[],
        type=workload_name,
        metavar="WORKLOAD",
        help="neither measure this workload nor install its packages (repeatable)",
    )
    add(
        "--dagmar",
        type=Path,
        default=REPOSITORY / "target/release/dagmar",
        metavar="BINARY",
        help="the binary to measure (default: target/release/dagmar)",
    )
    add("--commit", help="the commit that the binary was built from (default: the current one)")
    add("--variants", action="store_true", help="also measure alternative implementations")
    add("--rounds", type=int, default=DEFAULT_ROUNDS, help="measurements for each median")
    add("--scale", type=float, default=1, help="multiply all sizes; 0.02 is a smoke test")
    add("--timeout", type=float, default=DEFAULT_TIMEOUT_S, help="seconds for one measurement")
    add("--output", type=Path, metavar="FILE", help="write the results as JSON")
    add("--keep", action="store_true", help="keep the project directories and logs")

    command = commands.add_parser("report", help="update the docs and the chart of the README")
    command.set_defaults(handler=render)
    command.add_argument("results", nargs="*", type=Path, default=PUBLISHED_RESULTS)
    return parser.parse_args()


def main() -> int:
    options = parse_arguments()
    try:
        return options.handler(options)
    except (OSError, subprocess.CalledProcessError, report.ReportError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
