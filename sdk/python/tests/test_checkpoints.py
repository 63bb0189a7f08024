"""`dg.checkpoint_dir()`."""

from __future__ import annotations

import pytest

import dagmar as dg

pytestmark = pytest.mark.usefixtures("project")


@pytest.mark.parametrize(("reuse", "inline"), [(False, False), (True, False), (False, True)])
def test_each_item_has_its_own_checkpoint(reuse: bool, inline: bool) -> None:
    @dg.task(retry=2, reuse=reuse)
    def fit(name: str) -> str:
        state = dg.checkpoint_dir() / "state"
        if not state.exists():
            state.write_text(name)
            raise RuntimeError("interrupted")
        return state.read_text()

    @dg.pipeline
    def sweep() -> list[str]:
        return fit.map(["a", "b", "c"])

    assert sweep.run(inline=inline).result == ["a", "b", "c"]


def test_each_call_outside_of_a_run_has_its_own_checkpoint() -> None:
    @dg.task
    def saved() -> list[str]:
        return [path.name for path in dg.checkpoint_dir().iterdir()]

    @dg.task
    def fit(name: str) -> list[str]:
        (dg.checkpoint_dir() / name).touch()
        return saved()

    assert fit.map(["a", "b"]) == [["a"], ["b"]]
