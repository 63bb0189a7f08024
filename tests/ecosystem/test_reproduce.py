"""An exported run reproduces in another directory, and is "same" only if its results are."""

import json
import shlex
from typing import Any

import pytest

import rates
from checkout import Checkout, Run
from edits import DATA_EDITS
from expectations import (
    ADDS_TO_ORIGINAL,
    NEEDS_OVERWRITE,
    SUPPLIED_INPUTS,
    UNVERIFIABLE,
    is_side_file,
)
from harness import PROBES, PROGRAMS

_EXIT_CODES = {"same": 0, "different": 1, "not_verified": 8}


class ImportedRun:
    """A run in a directory that has nothing but its export."""

    def __init__(self, checkout: Checkout, run: Run) -> None:
        self._user = checkout.user
        self._run = run
        self._directory = self._user.home / "elsewhere"
        self._directory.mkdir()
        self._user.own(self._directory)

        bundle = str(self._user.home / "run.tar")
        checkout.dagmar("export", run.id, "--output", bundle)
        self.dagmar("import", bundle)

    def dagmar(self, *arguments: str) -> str:
        return self._user.run(["dagmar", *arguments], self._directory, {})

    def reproduce(self, flags: list[str]) -> dict[str, Any]:
        argv = ["dagmar", "reproduce", self._run.id, "-o", "json", *flags]
        result = self._user.attempt(argv, self._directory, {})
        # pytest shows this if the test fails.
        print(shlex.join(argv), result.stderr, result.stdout, sep="\n")
        report = json.loads(result.stdout)
        assert result.returncode == _EXIT_CODES[report["verdict"]]
        return report


@pytest.mark.parametrize("program", PROGRAMS)
def test_export_reproduces(user, program, record_property):
    checkout = Checkout(user, program)
    run = checkout.run_cached()
    if program.stem in DATA_EDITS:
        # This run starts with an uncommitted change, and with the files that the first has left.
        DATA_EDITS[program.stem].apply(checkout.root)
        run = checkout.run_cached()
    imported = ImportedRun(checkout, run)
    original_files = checkout.files()

    inputs = SUPPLIED_INPUTS.get(program.stem, [])
    flags = [f"--input={path}={checkout.root / path}" for path in inputs]
    if program.stem in NEEDS_OVERWRITE:
        flags.append("--overwrite")
    report = imported.reproduce(flags)
    record_property(rates.SAME, report["verdict"] == "same")
    if program.stem in ADDS_TO_ORIGINAL:
        assert any(str(checkout.root) in caveat["message"] for caveat in report["caveats"])

    if report["verdict"] != "same":
        for pattern in report["suggested_ignores"]:
            path = pattern.removeprefix("names:").replace(str(checkout.user.home), "~")
            assert is_side_file(program, path), f"{path} is not expected to differ"
            flags.append(f"--ignore={pattern}")
        report = imported.reproduce(flags)
    record_property(rates.SAME_WITH_FLAGS, report["verdict"] == "same")

    assert report["verdict"] == ("not_verified" if program.stem in UNVERIFIABLE else "same")
    assert report["different_count"] == 0
    assert report["executed_count"] == 1
    assert imported.dagmar("logs", "--raw", f"{report['run_id']}/step0") == run.printed
    if program.stem in ADDS_TO_ORIGINAL:
        assert checkout.files().items() >= original_files.items()
    else:
        assert checkout.files() == original_files


@pytest.mark.parametrize("place", ["stdout", "file", "name", "log", "database", "home"])
def test_a_random_result_is_never_the_same(user, place):
    checkout = Checkout(user, PROBES / "random_result.py")
    (checkout.root / "place.txt").write_text(place)
    user.own(checkout.root)
    checkout.run_cached()

    # The second run is a hit, and its snapshot of the project already contains the result.
    report = ImportedRun(checkout, checkout.run_cached()).reproduce([])
    assert report["verdict"] == ("not_verified" if place == "home" else "different")
