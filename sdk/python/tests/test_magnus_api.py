"""Code written for Magnus, which gets files and secrets without declaring them."""

import pytest

from harness import Project


@pytest.fixture(autouse=True)
def _steps(project: Project) -> None:
    project.copy_fixture("magnus_api")


# An isolated step runs in a fresh copy of the project, so there is nothing to remove.
@pytest.mark.parametrize(("clean", "flags"), [("rm -r data", []), ("true", ["--isolated"])])
def test_undeclared_files_are_available(project: Project, clean: str, flags: list[str]) -> None:
    pipeline = f"""
        dag:
          start_at: make
          steps:
            make: {{type: task, command: files.make, next: clean}}
            clean: {{type: task, command_type: shell, command: {clean}, next: use}}
            use: {{type: task, command: files.use, next: success}}
            success: {{type: success}}
            fail: {{type: fail}}
    """
    result = project.run(pipeline, *flags)
    assert project.logs("use").splitlines() == [
        "data/a.csv data/raw/c.txt gone.txt",
        "['copies/a.csv', 'copies/b.csv']",
    ]
    if flags:
        assert "left behind" not in result.stderr
    else:
        assert project.read("copies/b.csv") == "data/b.csv"


def test_undeclared_secret_is_available_and_masked(project: Project) -> None:
    token = "canary-5d1e"
    project.write(".env", f"TOKEN={token}\n")
    project.write("config.yaml", "secrets: {type: dotenv}\n")
    pipeline = """
        dag:
          start_at: use
          steps:
            use: {type: task, command: login.use, next: other}
            other:
              type: task
              command_type: shell
              command: 'cat .env; echo ${TOKEN-none}'
              next: success
            success: {type: success}
    """
    project.run(pipeline, "-c", "config.yaml")
    assert project.logs("use") == "***\n"
    assert project.logs("other") == "TOKEN=***\nnone\n"
    files = [path for path in (project / ".dagmar").rglob("*") if path.is_file()]
    assert [path for path in files if token.encode() in path.read_bytes()] == []


def test_map_items_that_get_the_same_directory_run_sequentially(project: Project) -> None:
    result = project.run("""
        import_as: magnus
        parameters: {items: [1, 2]}
        steps:
          each:
            type: map
            iterate_on: items
            iterate_as: x
            branch:
              steps:
                put: {command_type: python, command: directories.put, next: get}
                get: {command_type: python, command: directories.get}
    """)
    assert "run one at a time" in result.stderr


def test_scripts_get_the_aliases_unless_the_real_package_is_installed(project: Project) -> None:
    project.run("""
        parameters: {x: 4}
        steps:
          alias: {command: python3 script.py}
          real: {command: python3 script.py, env: {PYTHONPATH: installed}, needs: [alias]}
          after: {command: 'echo $x $y', needs: [alias]}
    """)
    assert project.logs("alias") == "4 r\n"
    assert project.logs("real") == "installed r\n"
    assert project.logs("after") == "4 5\n"
