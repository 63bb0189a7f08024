"""A run keeps the scratch files of its failed steps."""

from __future__ import annotations

import json

import pytest

from harness import Project

FLOW = """
    import dagmar as dg

    @dg.task
    def train(rate: float) -> dg.File:
        model = dg.scratch("out/model.bin")
        model.write_bytes(str(rate).encode() * 500_000)
        if rate > 1:
            return dg.Files(model)
        return dg.File(model)

    @dg.pipeline
    def flow() -> list[dg.File]:
        return train.map([0.5, 1.5, 2.5])
"""


@pytest.fixture(params=["local", "cluster"])
def anywhere(
    request: pytest.FixtureRequest, project: Project, monkeypatch: pytest.MonkeyPatch
) -> Project:
    if request.param == "cluster":
        monkeypatch.setenv("DAGMAR_ADDR", request.getfixturevalue("cluster"))
    return project


def scratch_files(project: Project, run: str = "r") -> list[str]:
    listing = json.loads(project.dagmar("catalog", "ls", run, "-r", "-o", "json").stdout)
    return [file["path"] for file in listing if file["path"].startswith("scratch/")]


def test_a_model_survives_a_typo_until_a_retry_succeeds(anywhere: Project) -> None:
    anywhere.write("flow.py", FLOW)
    failed = anywhere.dagmar("run", "flow.py", "--run-id", "r", expect=1)
    hint = "  kept   dagmar catalog get r scratch    2 scratch files, 3.0 MB\n"
    assert hint in failed.stderr
    assert hint in anywhere.dagmar("show", "r").stdout

    anywhere.dagmar("catalog", "gc", "--older-than", "0s")
    anywhere.dagmar("catalog", "get", "r", "scratch", "--to", "../saved")
    for item in (1, 2):
        model = anywhere.read(f"../saved/scratch/train/{item}/train/out/model.bin")
        assert model == f"{item}.5" * 500_000

    anywhere.write("flow.py", FLOW.replace("dg.Files(", "dg.File("))
    assert "scratch" not in anywhere.dagmar("retry", "r").stderr
    assert scratch_files(anywhere) == []


def test_only_the_last_attempt_counts_and_no_step_or_comparison_sees_it(anywhere: Project) -> None:
    pipeline = """
        steps:
          train:
            command: echo $DAGMAR_RUN >$DAGMAR_SCRATCH/try-$DAGMAR_ATTEMPT; exit 1
            retry: 2
            cache: true
            on_failure: handle
          handle:
            command: find . -name 'try-*' -not -path './.dagmar/*'; cat $DAGMAR_PARAMETERS
            catalog: {get: ["**"], optional: true}
    """
    for run in ("r", "other"):
        anywhere.run(pipeline, run_id=run, expect=None)
        assert scratch_files(anywhere, run) == ["scratch/train/try-2"]
        assert anywhere.dagmar("catalog", "cat", run, "scratch/train/try-2").stdout == f"{run}\n"
    assert anywhere.logs("handle").strip() == "{}"

    difference = json.loads(anywhere.dagmar("diff", "r", "other", "-o", "json", expect=None).stdout)
    assert difference["steps"] == []
    report = anywhere.dagmar("reproduce", "r", "-o", "json", expect=None).stdout
    assert "outputs" in json.loads(report)
    assert "scratch" not in report


def test_what_is_dropped_is_named(anywhere: Project) -> None:
    secrets = anywhere.root.with_name("secrets.env")
    secrets.write_text("TOKEN=hunter2hunter2\n")
    pipeline = """
        steps:
          train:
            secrets: [TOKEN]
            command: |
              cd $DAGMAR_SCRATCH
              echo weights >model; ln -s model last; ln -s /etc/passwd outside; mkfifo pipe
              echo "token: $TOKEN" >settings; echo login >.netrc; truncate -s 21G data
              exit 1
    """
    anywhere.write("dagmar.yaml", f"secrets: {{type: dotenv, location: {secrets}}}")
    report = anywhere.run(pipeline, "-c", "dagmar.yaml", expect=1).stderr
    assert scratch_files(anywhere) == ["scratch/train/last", "scratch/train/model"]
    (lost,) = [line for line in report.splitlines() if line.startswith("  lost ")]
    assert sorted(lost.removeprefix("  lost   scratch files of train: ").split(", ")) == [
        ".netrc (credentials)",
        "data (over the limit of the run)",
        "settings (contains a secret)",
    ]


def test_files_are_kept_if_the_result_cannot_be_stored(project: Project) -> None:
    pipeline = """
        steps:
          train: {command: echo weights >$DAGMAR_SCRATCH/model, catalog: {put: [absent]}}
    """
    project.run(pipeline, expect=1)
    assert scratch_files(project) == ["scratch/train/model"]


def test_a_link_in_place_of_the_directory_is_not_followed(project: Project) -> None:
    project.write("private/notes", "text")
    command = "rmdir $DAGMAR_SCRATCH; ln -s $PWD/private $DAGMAR_SCRATCH; exit 1"
    project.run(f"steps: {{train: {{command: '{command}'}}}}", expect=1)
    assert scratch_files(project) == []
    assert project.read("private/notes") == "text"
