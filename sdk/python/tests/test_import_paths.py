"""How steps import the functions of a pipeline program."""

import os
import sys
from collections.abc import Callable

import pytest

from harness import SDK, Project


def test_program_without_a_main_guard_runs_once(project: Project) -> None:
    project.copy_fixture("unguarded")
    result = project.python("jobs/my-report.py")
    assert result.stdout == "r succeeded {'day': '1.10', 'rows': [1, 2, 3], 'sum': 6}\n"
    assert "report:1 SUCCEEDED" in result.stderr
    assert project.logs("report") == "1.10 6\n"
    assert project.run_log()["run_config"]["pipeline_file"] == "jobs/my-report.py"


def test_program_can_load_objects_of_its_own_classes(project: Project) -> None:
    project.copy_fixture("main_class.py")
    assert project.python("main_class.py").stdout == "True\n"


def test_steps_import_modules_under_the_same_names_as_the_program(project: Project) -> None:
    project.copy_fixture("src_layout")
    project.write("out/keep")
    project.write(".venv/lib/python3/site-packages/company/__init__.py", "def hello(): pass")
    assert project.python("program.py").stdout.splitlines() == [
        "['company:hello', 'pkg.steps:train', 'program:check']",
        "{'DAGMAR_PYTHONPATH': 'src'}",
        *["True out"] * 4,
    ]


def test_appended_directory_does_not_shadow_installed_modules(project: Project) -> None:
    project.copy_fixture("appended_path")
    assert project.python("program.py").stdout == "2\n"


def test_program_outside_the_project_only_runs_in_place(
    project: Project, make_project: Callable[[str], Project]
) -> None:
    other = make_project("other")
    other.copy_fixture("job.py")
    assert project.python(other / "job.py").stdout == "hello\n"
    message, hint = project.python(other / "job.py", "isolated", check=False).stderr.splitlines()[
        -2:
    ]
    assert message.startswith("dagmar.Error: module `job` ")
    assert str(other.root) in message
    assert message.endswith(" [E0155]")
    assert hint.startswith(f"  try: cd {other.root} ")
    assert other.python(other / "job.py", "isolated").stdout == "hello\n"


def test_file_name_with_a_dot_is_rejected(project: Project) -> None:
    project.write("train.v2.py", "from dagmar import *\ndef f(): pass\nPipeline([f])")
    result = project.python("train.v2.py", check=False)
    assert "because the path train.v2.py contains a dot" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("lambda: 1", "a step cannot import a lambda"),
        ("outer()", "`inner` is defined inside `outer`"),
        ("outer", "`outer` is defined in a notebook or an interactive session"),
        ("functools.cache(outer)", "imports `outer` would get different wrappers"),
        ("[].append", "is not a named function"),
        ("outer, timout=5", "PythonTask has no option `timout`; did you mean `timeout`?"),
    ],
)
def test_function_that_steps_cannot_import_is_rejected(
    project: Project, arguments: str, message: str
) -> None:
    program = [
        "import dagmar, functools",
        "def outer():",
        "    def inner(): pass",
        "    return inner",
        f"dagmar.PythonTask('a', {arguments})",
    ]
    assert message in project.python("-c", "\n".join(program), check=False).stderr


@pytest.mark.parametrize("file", ["flow.py", "src/package/flow.py"])
def test_launchers_share_the_cache(
    project: Project, monkeypatch: pytest.MonkeyPatch, file: str
) -> None:
    source = """
        import uuid, dagmar as dg
        @dg.task(cache=True)
        def draw(): return uuid.uuid4().hex
        @dg.pipeline
        def flow(): return draw()
        if __name__ == "__main__":
            print(flow.run().result)
    """
    project.write("src/package/__init__.py")
    project.write(file, source)
    env = {"PYTHONPATH": f"{SDK / 'src'}:{project / 'src'}", "PYTHONDONTWRITEBYTECODE": "1"}
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    project.dagmar("run", file, "--run-id", "r")
    module = file.removeprefix("src/").removesuffix(".py").replace("/", ".")
    for arguments in [file], ["-m", module]:
        assert project.python(*arguments, env=env).stdout.strip() in str(project.run_log())


def test_a_script_in_a_package_keeps_its_siblings_first(project: Project) -> None:
    project.write("src/package/__init__.py")
    project.write("src/package/util.py")
    project.write("src/util.py")
    source = "from dagmar.authoring import locations\nprint(*locations.search_path())"
    project.write("src/package/flow.py", source)
    result = project.python("src/package/flow.py", env={"PYTHONPATH": f"{SDK / 'src'}:src"})
    assert result.stdout == "src/package src\n"


def test_another_active_environment_is_replaced(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    from dagmar.client.binary import environment

    project.write("other/bin/keep")
    os.symlink(sys.executable, project / "other/bin/python3")
    monkeypatch.setenv("VIRTUAL_ENV", str(project / "other"))
    assert environment().get("VIRTUAL_ENV") in (None, sys.prefix)
