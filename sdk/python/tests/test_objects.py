"""Pickled objects that pass between steps and out of maps."""

import hashlib

import pytest

from harness import Project


@pytest.fixture(autouse=True)
def _steps(project: Project) -> None:
    project.copy_fixture("objects")


def test_python_code_receives_objects(project: Project) -> None:
    project.run("""
        steps:
          make:
            command_type: python
            command: models.make_with_size
            returns: [{name: model, kind: object}, size]
          use: {command_type: python, command: models.use_with_size, needs: [make]}
          shell: {command: 'echo $model', needs: [use]}
          script: {command: 'python3 script.py', needs: [make]}
    """)
    assert project.logs("use") == "Model 3 4\n"
    assert project.logs("script") == "3\n"
    assert '"type": "models.Model"' in project.logs("shell")


def test_step_api_passes_objects_and_files(project: Project) -> None:
    project.run("""
        steps:
          put: {command_type: python, command: models.put}
          get: {needs: [put], command_type: python, command: models.get, catalog: {get: [x.txt]}}
    """)
    assert project.logs("get") == "hi {1, 2}\n"


def test_map_items_see_only_their_own_objects(project: Project) -> None:
    project.run("""
        parameters: {items: [1, 2, 3, 4]}
        steps:
          each:
            type: map
            iterate_on: items
            iterate_as: i
            branch:
              steps:
                a:
                  command_type: python
                  command: models.make
                  returns: [{name: own, kind: object}]
                b: {needs: [a], command_type: python, command: models.number, returns: [all]}
          after: {needs: [each], command: 'echo $all'}
    """)
    assert project.logs("after") == "[10, 20, 30, 40]\n"


def test_map_collects_the_objects_of_all_items(project: Project) -> None:
    pipeline = """
        parameters: {items: [1, 2, 3]}
        x-make: &make
          type: map
          iterate_on: items
          iterate_as: i
          branch:
            steps:
              a:
                command_type: python
                command: models.make
                returns: [{name: model, kind: object}]
        steps:
          each: *make
          all: {needs: [each], command_type: python, command: models.show_all}
          one:
            needs: [all]
            type: map
            iterate_on: model
            iterate_as: model
            branch: {steps: {show: {command_type: python, command: models.show}}}
          best: {<<: *make, reducer: models.best, needs: [one]}
          show: {needs: [best], command_type: python, command: models.show}
          count: {<<: *make, reducer: len, needs: [show]}
          after: {needs: [count], command: 'echo $model'}
    """
    project.run(pipeline, "--isolated")
    assert project.logs("all") == "[10, 20, 30] [10, 20, 30]\n"
    assert project.logs("one[1].show") == "Model 20\n"
    assert project.logs("show") == "Model 30\n"
    assert project.logs("after") == "3\n"


def test_object_lives_as_long_as_a_parameter_refers_to_it(project: Project) -> None:
    project.run("""
        parameters: {l: [1, 2]}
        x-make: &make
          {command_type: python, command: models.step_name, returns: [{name: df, kind: object}]}
        x-show: &show {command_type: python, command: models.show_both}
        steps:
          a: {<<: *make, next: b}
          b: {<<: *make, next: s}
          s: {type: section, use: s, with: {old: $df}}
          o:
            type: map
            iterate_on: l
            iterate_as: x
            branch:
              steps:
                i: {type: map, iterate_on: l, iterate_as: y, branch: {steps: {m: *make}}}
          all: {<<: *show, needs: [o]}
        sections:
          s: {steps: {c: *make, show: {<<: *show, needs: [c]}}}
    """)
    assert project.logs("s.dag.show") == "{'b'} {'s.dag.c'}\n"
    nested = [[{"o[0].i[0].m"}, {"o[0].i[1].m"}], [{"o[1].i[0].m"}, {"o[1].i[1].m"}]]
    assert project.logs("all") == f"None {nested}\n"


LARGE_OBJECT = """
    import dagmar as dg

    BLOCK = bytes(range(256)) * 4096

    @dg.task
    def make(starts_over: bool) -> list:
        # Only cloudpickle can write a lambda, so the file is truncated and written again.
        return [*(bytearray(BLOCK) for _ in range(20)), (lambda: 1) if starts_over else None]

    @dg.task
    def check(parts: list) -> None:
        assert parts[:-1] == [BLOCK] * 20

    @dg.pipeline
    def flow() -> None:
        check(make(False))
        check(make(True))
"""


def test_an_object_that_is_hashed_while_it_is_written_is_stored_under_its_hash(
    project: Project, cluster: str
) -> None:
    project.write("flow.py", LARGE_OBJECT)
    project.dagmar("run", "flow.py:flow")
    project.dagmar("run", "flow.py:flow", "--on", cluster)

    for directory in (project.root, project.root.parent / "cluster/w"):
        files = [path for path in directory.rglob("?" * 64) if path.stat().st_size > 20 << 20]
        assert len(files) == 2
        for path in files:
            assert hashlib.sha256(path.read_bytes()).hexdigest() == path.name
