"""The documentation and the examples match the package."""

import re

import pytest

from harness import REPOSITORY, SDK, Project


def programs(markdown: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", markdown, re.DOTALL)


def test_reference_is_up_to_date(project: Project, request: pytest.FixtureRequest) -> None:
    page = REPOSITORY / "docs/reference/python.md"
    generated = project.python(SDK / "generate_reference.py").stdout
    if request.config.getoption("--update-docs"):
        page.write_text(generated, "utf-8")
    assert page.read_text("utf-8") == generated, "run `just generate`"


def test_program_in_the_readme_runs(project: Project) -> None:
    [program] = programs((SDK / "README.md").read_text("utf-8"))
    project.write("program.py", program)
    assert project.python("program.py").stdout == "6\n"


@pytest.mark.parametrize(
    ("example", "expected"),
    [("report.py", "Bergen\n"), ("streaming.py", "You\nasked:\nWhat\nis\na\ngraph?\n(end)\n")],
)
def test_examples_run(project: Project, example: str, expected: str) -> None:
    assert project.python(REPOSITORY / "examples/python" / example).stdout == expected


def test_the_gpu_example_runs_without_a_gpu(project: Project) -> None:
    example = REPOSITORY / "examples/python/gpu_inference.py"
    result = project.python(example, env={"CUDA_VISIBLE_DEVICES": "GPU-example"})
    assert result.stdout == "dark 503\nlight 497\n"


def test_the_tests_in_the_guide_pass(project: Project) -> None:
    guide = (REPOSITORY / "docs/guides/python-runs.md").read_text("utf-8")
    for name, text in re.findall(r'```python title="(.*?)"\n(.*?)```', guide, re.DOTALL):
        project.write(name, text)
    # In its default directory, pytest would also delete the files of earlier sessions.
    result = project.python("-m", "pytest", "--basetemp", project / "temporary", "test_sweep.py")
    assert "2 passed" in result.stdout


def test_package_has_the_version_of_the_binary(project: Project) -> None:
    version = project.dagmar("version").stdout.split()[1]
    assert f'\nversion = "{version}"\n' in (SDK / "pyproject.toml").read_text("utf-8")


@pytest.mark.parametrize("key", ["name", "license", "requires-python", "dependencies"])
def test_package_with_the_binary_has_the_same_metadata(key: str) -> None:
    pattern = re.compile(rf"^{key} = .*", re.MULTILINE)
    [alone] = pattern.findall((SDK / "pyproject.toml").read_text("utf-8"))
    [with_binary] = pattern.findall((REPOSITORY / "pyproject.toml").read_text("utf-8"))
    assert with_binary == alone
