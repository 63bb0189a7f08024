"""The functions that code in a step can call."""

import pytest

import dagmar
from harness import Project


@pytest.fixture(autouse=True)
def _steps(project: Project) -> None:
    project.copy_fixture("step_api")


def test_functions_and_scripts_can_get_and_set_parameters(project: Project) -> None:
    pipeline = """
        import_as: magnus
        parameters: {day: 1.10}
        steps:
          write: {command_type: python, command: aliased.write}
          read: {command_type: python, command: aliased.read, needs: [write]}
          script: {command: [python3, script.py], needs: [read], env: {PYTHONPATH: lib}}
          after: {command: 'echo $total', needs: [script]}
    """
    project.run(pipeline, "--tag", "nightly")
    assert project.logs("read") == "[1, '1.10'] '2.20' r\n"
    assert project.logs("after") == "42\n"


def test_metrics_go_to_the_run_log_and_not_to_later_steps(project: Project) -> None:
    project.run("""
        steps:
          fit: {command_type: python, command: steps.fit, returns: [{name: score, kind: metric}]}
          shell: {needs: [fit], command: 'export MAGNUS_TRACK_rows=42; echo "$score ${loss-none}"'}
    """)
    assert project.logs("shell") == "0.5 none\n"
    log = project.run_log()
    metrics = log["steps"]["fit"]["user_defined_metrics"]
    assert (metrics["score"], metrics["kind"]) == (0.5, "tree")
    assert (len(metrics["loss"]), metrics["loss"]["999"]) == (1000, 0.001)
    assert log["steps"]["shell"]["user_defined_metrics"]["rows"] == 42
    assert log["parameters"] == {"score": 0.5}


def test_only_declared_secrets_and_upstream_files_are_available(project: Project) -> None:
    project.write(".env", "TOKEN=secret\n")
    pipeline = """
        secrets: {type: dotenv}
        steps:
          make: {command: echo x > x.txt, catalog: {put: [x.txt]}}
          before: {command: "true", needs: []}
          use: {command_type: python, command: steps.get_undeclared, needs: [before]}
    """
    project.run(pipeline, "--isolated")
    secret_error, file_error = project.logs("use").splitlines()
    assert "`secrets: [TOKEN]`" in secret_error
    assert "artifact 'x.txt' not found" in file_error


def test_each_interactive_session_starts_empty() -> None:
    for _ in range(2):
        dagmar.start_interactive_session()
        try:
            assert dagmar.get_parameters() == {}
            dagmar.put_object({1}, "one")
            assert dagmar.get_object("one") == {1}
        finally:
            dagmar.end_interactive_session()
