"""The items of a map are as independent as programs that are started one after another."""

import json
import runpy
import shutil

import pytest

from harness import PROBES, REPOSITORY, Project
from modes import CLUSTER_FUNCTION, MODES, PLAIN_FUNCTION, TRACED_FUNCTION

ITEMS = 3
ENSEMBLE = PROBES / "ensemble"
LISTS = runpy.run_path(REPOSITORY / "sdk/python/src/dagmar/runtime/forkserver/packages.py")
#: Fork servers import these for their steps.
PACKAGES = [*LISTS["PACKAGES"], *LISTS["LATE_MODULES"]]
LIGHT_PACKAGES = ["dagmar", "numpy", "pandas"]
#: These import Polars if it is installed, and are then not preloaded.
IMPORT_POLARS = ["catboost", "statsmodels"]


def marked(package):
    return pytest.param(package, marks=[] if package in LIGHT_PACKAGES else pytest.mark.heavy)


def ensemble(user, package):
    project = Project(user, ENSEMBLE)
    shutil.copy(ENSEMBLE / "members" / f"{package}.py", project.root / "member.py")
    return project


def without_polars(user):
    """Variables with which the import of Polars fails."""
    directory = user.home / "without-polars/site-packages"
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "polars.py").write_text("raise ImportError")
    return {"PYTHONPATH": str(directory)}


def test_every_preloaded_package_has_an_ensemble():
    assert sorted(path.stem for path in ENSEMBLE.glob("members/*.py")) == sorted(PACKAGES)


@pytest.mark.parametrize("mode", [PLAIN_FUNCTION, CLUSTER_FUNCTION], ids=str)
@pytest.mark.parametrize("package", [marked(package) for package in PACKAGES])
def test_ensemble(user, engine, package):
    sdk = shutil.copytree(REPOSITORY / "sdk/python/src", user.home / "sdk", dirs_exist_ok=True)
    by_hand = json.loads(ensemble(user, package).by_hand(PACKAGE=package, PYTHONPATH=str(sdk)))
    assert not by_hand["was_preloaded"]

    variables = {"PACKAGE": package}
    if package in IMPORT_POLARS:
        variables |= without_polars(user)
    outputs = engine.as_map(ensemble(user, package), ITEMS, env=variables)
    members = [json.loads(output) for output in outputs]
    assert all(member["was_preloaded"] for member in members)
    assert len({member["unseeded"] for member in members}) == ITEMS
    assert {member["seeded"] for member in members} == {by_hand["seeded"]}


@pytest.mark.heavy
@pytest.mark.parametrize("mode", [PLAIN_FUNCTION, TRACED_FUNCTION], ids=str)
def test_package_that_starts_a_thread_leaves_the_others_preloaded(user, engine):
    project = ensemble(user, "pandas")
    member = project.root / "member.py"
    member.write_text(f"import catboost\n{member.read_text()}")
    assert json.loads(engine.as_step(project, env={"PACKAGE": "pandas"}))["was_preloaded"]
    assert not json.loads(engine.as_step(project, env={"PACKAGE": "catboost"}))["was_preloaded"]


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_checkpointed_sweep(user, by_hand, engine):
    sweep = PROBES / "sweep.py"
    expected = [by_hand(sweep, item=str(item)).strip() for item in range(ITEMS)]
    project = Project(user, sweep)

    # The second run must find nothing of the first.
    for _ in range(2):
        logs = engine.as_map(project, ITEMS, retry=2)
        assert [log.splitlines()[-1] for log in logs] == expected
