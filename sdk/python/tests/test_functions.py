"""Python functions as steps of a pipeline file."""

import pytest

from harness import Project


@pytest.fixture(autouse=True)
def _steps(project: Project) -> None:
    project.copy_fixture("functions")


def test_arguments_and_results_are_parameters(project: Project) -> None:
    project.run("""
        convert_values: true
        parameters:
          day: {type: text, default: '1.10'}
          limits: {low: 1, more: 5}
          numbers: [1, 2, 3]
        steps:
          load: {command_type: python, command: steps.load, returns: [rows, info]}
          count:
            needs: [load]
            command_type: python
            command: 'steps:count'
            returns: [{name: many}, {name: text, kind: json}]
          each:
            type: map
            iterate_on: numbers
            iterate_as: number
            branch:
              steps:
                square: {command_type: python, command: steps.square, returns: [square]}
          report: {command_type: python, command: steps.report, needs: [count, each]}
          after: {needs: [report], command: 'echo $total $many "$rows"'}
    """)
    assert project.logs("load") == "loads 1.10 11 3\n"
    kwargs = ["day", "info", "limits", "many", "numbers", "rows", "text"]
    assert project.logs("report") == f"[1, 4, 9] 12.5three {kwargs}\n"
    assert project.logs("after") == '14 3 [1, 2.5, "three"]\n'


def test_numpy_values_nulls_and_nan_are_converted(project: Project) -> None:
    pipeline = """
        convert_values: true
        parameters: {ids: [1, 2], row: {n: '3', text: null}, day: '2024-01-02', text: null}
        steps:
          a:
            command_type: python
            command: arrays.produce
            returns: [{name: loss, kind: metric}, counts]
          b: {needs: [a], command_type: python, command: arrays.consume}
    """
    project.run(pipeline, "--isolated")
    assert project.logs("a") == "[1 2] float32 Row(n=3, text=None) 2024 None True\n"
    assert project.logs("b") == "nan {'1': 2}\n"


def reduce_squares(reducer: str, numbers: list[int]) -> str:
    return f"""
        parameters: {{numbers: {numbers}}}
        steps:
          each:
            type: map
            iterate_on: numbers
            iterate_as: number
            reducer: '{reducer}'
            branch:
              steps:
                square: {{command_type: python, command: steps.square, returns: [square]}}
          after: {{needs: [each], command: 'echo $square'}}
    """


@pytest.mark.parametrize(
    ("reducer", "numbers", "expected"),
    [
        ("lambda *x: max(x)", [1, 2, 3, 4], "16"),
        ("statistics.mean", [1, 2, 3, 4], "7.5"),
        ("len", [1, 2, 3, 4], "4"),
        ("steps.last", [1, 2, 3, 4], "16"),
        ("max", [], "null"),
    ],
)
def test_reducer_combines_the_results_of_a_map(
    project: Project, reducer: str, numbers: list[int], expected: str
) -> None:
    project.run(reduce_squares(reducer, numbers))
    assert project.logs("after") == f"{expected}\n"


def test_failing_reducer_fails_the_run(project: Project) -> None:
    result = project.run(reduce_squares("lambda *x: x[7]", [1, 2]), expect=1)
    assert "the reducer failed" in result.stderr
    assert "IndexError" in project.logs("each.all.reducer")


def test_traceback_shows_only_user_code(project: Project) -> None:
    project.run(
        "steps: {a: {command_type: python, command: steps.fail}}", "-p", "total=7", expect=1
    )
    output = project.logs("a")
    assert ["steps.py" in line for line in output.splitlines() if 'File "' in line] == [True, True]
    assert output.startswith("before\nTraceback")
    assert output.endswith("ValueError: 7 is too much\n")


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("command: stebs.load", "cannot find the module `stebs` of `stebs.load` in /"),
        ("command: steps.laod", "cannot run `steps.laod`: `laod` not found in /"),
        (
            "command: steps.load",
            "`steps.load` needs the parameter `day`; available parameters: limits, total",
        ),
        ("command: steps.fail", '`steps.fail` expects int for `total`, but the parameter is "few"'),
        (
            "command: os.getpid, returns: [a, b, c]",
            "`os.getpid` returned one value, but `returns` declares 3: a, b, c",
        ),
    ],
)
def test_invalid_call_fails_with_one_line(project: Project, keys: str, message: str) -> None:
    pipeline = f"steps: {{a: {{command_type: python, {keys}}}}}"
    project.run(pipeline, "-p", "total=few", "-p", "limits=5", expect=1)
    [line] = project.logs("a").splitlines()
    assert line.startswith(f"dagmar: {message}")


def test_magnus_file_defaults_to_python(project: Project) -> None:
    pipeline = """
        dag:
          start_at: load
          steps:
            load: {type: task, command: steps.load, next: shell}
            shell: {type: task, command: echo hello, next: success}
            success: {type: success}
            fail: {type: fail}
    """
    project.run(pipeline, "-p", "day=Monday", "-p", 'limits={"low": "2"}')
    assert project.logs("load") == "loads Monday 12 3\n"
    assert project.logs("shell") == "hello\n"


def test_single_function_or_command_needs_no_file(project: Project) -> None:
    project.dagmar("run", "steps:square", "-p", "number=7")
    result = project.dagmar("run", "-p", "x=1", "--", "sh", "-c", 'echo "$x $0"', "a b")
    assert "1 a b" in result.stdout
    assert "E0204" not in result.stderr
    project.dagmar("run", "--", "false", expect=1)


def test_step_can_choose_its_interpreter(project: Project) -> None:
    for path, name in [("env/bin/python3", "environment"), ("custom", "custom")]:
        project.write(path, f'#!/bin/sh\nWHICH={name} exec python3 "$@"\n', executable=True)
    project.run("""
        python: env
        steps:
          file: {command_type: python, command: steps.which_interpreter}
          step: {command_type: python, command: steps.which_interpreter, python: ./custom}
    """)
    assert project.logs("file") == "environment\n"
    assert project.logs("step") == "custom\n"
