"""The rates at the end of pytest's output. A test adds to one with `record_property`."""

import pytest

HIT = "second-run hits with no declaration, of programs that use no network"
HIT_WITH_LINE = "hits with the suggested line, of pipelines that need one"
SAME = 'exports that are the "same" with nothing ignored'
SAME_WITH_FLAGS = 'exports that are the "same" once the suggested side files are ignored'


def lines(reports: list[pytest.TestReport]) -> list[str]:
    recorded = [dict(report.user_properties) for report in reports]
    lines = []
    for rate in (HIT, HIT_WITH_LINE, SAME, SAME_WITH_FLAGS):
        outcomes = [properties[rate] for properties in recorded if rate in properties]
        if outcomes:
            count = outcomes.count(True)
            lines.append(f"{rate}: {count} of {len(outcomes)} ({count / len(outcomes):.0%})")
    return lines
