"""The rates at the end of pytest's output. A test adds to one with `record_property`."""

import pytest

HIT = "second-run hits with no declaration, of programs that use no network"
HIT_WITH_LINE = "hits with the suggested line, of pipelines that need one"
NEEDLESS_RERUN = "reruns in the daily loop, of runs that need no work"
SAME = 'exports that are the "same" with nothing ignored'
SAME_WITH_FLAGS = 'exports that are the "same" once the suggested side files are ignored'


def lines(reports: list[pytest.TestReport]) -> list[str]:
    recorded = [pair for report in reports for pair in report.user_properties]
    lines = []
    for rate in (HIT, HIT_WITH_LINE, NEEDLESS_RERUN, SAME, SAME_WITH_FLAGS):
        outcomes = [outcome for name, outcome in recorded if name == rate]
        if outcomes:
            count = outcomes.count(True)
            lines.append(f"{rate}: {count} of {len(outcomes)} ({count / len(outcomes):.0%})")
    return lines
