"""`File`, `Dir` and `scratch`."""

from __future__ import annotations

import copy
import pickle
import re
from pathlib import Path

import pytest

from dagmar import Dir, File, scratch
from harness import Project

STEPS = """
    from __future__ import annotations
    import tempfile
    from pathlib import Path
    import dagmar as dg

    def anywhere() -> tuple[dg.File, dict[str, dg.Dir | None]]:
        directory = Path(tempfile.mkdtemp(dir=OUTSIDE))
        (directory / "a.txt").write_text("one")
        dg.scratch("sub/b.txt").write_text("two")
        return str(dg.scratch("sub/b.txt")), {"some": directory, "none": None}

    def show(value):
        file, directories = value
        print(type(file).__name__, file.read_text(), directories["none"])
        print([(it.name, it.read_text()) for it in directories["some"].iterdir()])

    def missing(): return dg.File("absent.txt")

    def plain():
        dg.scratch("a.txt").write_text("one")
        return dg.scratch("a.txt")

    def read(value): value.read_text()
"""


def run(project: Project, first: str, second: str, expect: int) -> None:
    outside = str(project.root.parent)
    project.write("steps.py", STEPS.replace("OUTSIDE", repr(outside)))
    pipeline = f"""
        steps:
          a: {{command_type: python, command: steps.{first}, returns: [value]}}
          b: {{command_type: python, command: steps.{second}, needs: [a]}}
    """
    project.run(pipeline, "--isolated", expect=expect)


def test_annotated_paths_are_stored_from_anywhere(project: Project) -> None:
    run(project, "anywhere", "show", 0)
    assert project.logs("b") == "File two None\n[('a.txt', 'one')]\n"


DIRECTORY_STEPS = """
    import atexit, os, random, shutil
    from pathlib import Path
    import dagmar as dg

    def describe(root):
        return [
            (str(path.relative_to(root)), path.is_dir() or path.read_bytes(), is_executable(path))
            for path in sorted(Path(root).rglob("*"))
        ]

    def is_executable(path): return bool(path.stat().st_mode & 0o100)

    def clean_up():
        print(sum(len(files) for _, _, files in os.walk(dg.scratch(".dagmar/objects"))), "copies")
        Path("out/many/0").write_text("written later")
        shutil.rmtree("out")

    def write(seed):
        for directory in ("many", "a/empty", "large"):
            Path("out", directory).mkdir(parents=True)
        for index in range(200):
            # A tenth of the files is the same in each run.
            content = random.Random(index if index < 20 else index * seed).randbytes(1000)
            Path(f"out/many/{index}").write_bytes(content)
        Path("out/large/above").write_bytes(b"a" * ((512 << 10) + 1))
        Path("out/a/no content").touch()
        Path("out/a/script").touch(mode=0o755)
        Path(os.fsdecode(b"out/a/\\xff")).write_text("not UTF-8")
        Path("out/link").symlink_to("many/1")
        Path("out/large/below").write_bytes(random.Random(seed).randbytes(512 << 10))
        atexit.register(clean_up)
        return dg.Dir("out"), describe("out")

    def compare(directory, expected): assert describe(directory) == expected

    def with_pipe():
        os.mkdir("out")
        os.mkfifo("out/pipe")
        return dg.Dir("out")
"""


@pytest.mark.parametrize("flags", [[], ["--isolated"]])
def test_small_files_of_a_directory_share_one_copy(project: Project, flags: list[str]) -> None:
    project.write("steps.py", DIRECTORY_STEPS)
    pipeline = """
        parameters: {seed: 1}
        steps:
          a: {command_type: python, command: steps.write, returns: [directory, expected]}
          b: {command_type: python, command: steps.compare, needs: [a]}
    """
    # The second run needs too little of the first one's pack to keep it, and reads files again.
    for seed in (1000, 1001):
        project.run(pipeline, "-p", f"seed={seed}", *flags, run_id=f"r{seed}")
        # The small files, the large file, and the pickle of `expected`.
        assert project.logs("a", f"r{seed}") == "3 copies\n"


def test_directory_with_a_pipe_fails_its_step(project: Project) -> None:
    project.write("steps.py", DIRECTORY_STEPS)
    pipeline = "steps: {a: {command_type: python, command: steps.with_pipe, returns: [out]}}"
    project.run(pipeline, expect=1)
    assert "out/pipe is not a regular file" in project.logs("a")


def test_missing_file_fails_its_step(project: Project) -> None:
    run(project, "missing", "read", 1)
    assert "absent.txt does not exist" in project.logs("a")


def test_plain_path_points_to_file(project: Project) -> None:
    run(project, "plain", "read", 1)
    assert "later steps will not find; return `dg.File(path)`" in project.logs("a")


def test_absent_path_is_explained(project: Project) -> None:
    project.write("steps.py", "import pathlib\ndef name(): return pathlib.Path('a.txt')")
    project.write("read.py", "def read(value): value.read_text()")
    pipeline = """
        steps:
          a: {command_type: python, command: steps.name, returns: [value]}
          b: {command_type: python, command: read.read, needs: [a]}
    """
    project.run(pipeline, expect=1)
    assert "received only the path a.txt" in project.logs("b")


def test_behaves_like_a_path(tmp_path: Path) -> None:
    for name in ("b.txt", "sub/c.txt", "a.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    root = Dir(tmp_path)
    entries = [(type(it), it.name) for it in root.iterdir()]
    assert entries == [(File, "a.txt"), (File, "b.txt"), (Dir, "sub")]
    assert list(root.glob("*")) == list(root.iterdir())
    assert (next(root.glob("*.txt")).name, next(root.glob("*.csv"), None)) == ("a.txt", None)
    file = root.rglob("*.txt")[-1]
    assert (file.read_text(), repr(file)) == ("sub/c.txt", f"File('{tmp_path}/sub/c.txt')")
    assert {file: 1}[tmp_path / "sub/c.txt"] == 1  # type: ignore[index]
    assert type(file.relative_to(root)) is type(tmp_path)
    assert (type(file.parent), type(file.with_suffix(".csv"))) == (Dir, File)
    assert file.is_relative_to(root)
    assert root == Dir(file.parents[1])
    (root / "x/y").mkdir(parents=True)
    for other in (copy.copy(file), copy.deepcopy(file), pickle.loads(pickle.dumps(file))):
        assert (type(other), other) == (File, file)


def test_url_keeps_its_scheme() -> None:
    file = File(Dir("s3://bucket/raw/") / "a.csv")
    assert str(file) == str(copy.copy(file)) == "s3://bucket/raw/a.csv"
    assert (str(file.parent), file.name) == ("s3://bucket/raw", "a.csv")
    assert repr(file.with_suffix(".txt")) == "File('s3://bucket/raw/a.txt')"
    with pytest.raises(ValueError, match="can be listed only in a task"):
        file.parent.glob("*")


def test_scratch_works_outside_of_a_step() -> None:
    scratch("a/b.txt").write_text("x")
    assert (scratch() / "a/b.txt").read_text() == "x"
    with pytest.raises(ValueError, match="inside of its directory"):
        scratch("../a")


@pytest.mark.parametrize("write", ["write()", "Writer()()", "write.options(cache=True)()"])
def test_a_step_does_not_read_a_leftover_file(project: Project, cluster: str, write: str) -> None:
    program = f"""
        from pathlib import Path
        import dagmar as dg

        def log():
            with open("steps.log", "a") as file:
                print("done", file=file)

        @dg.task
        def write():
            Path("data.txt").write_text("new")

        @dg.task
        class Writer:
            def __call__(self):
                write()

        @dg.task
        def other():
            log()

        @dg.task
        def read():
            return Path("data.txt").read_text()

        @dg.pipeline
        def static():
            return read.options(after=other.options(after={write})())()

        @dg.dynamic
        def waits():
            {write}.result()
            other().result()
            other().result()
            return read().result()

        @dg.pipeline
        def dynamic():
            return waits()
    """
    project.write("flow.py", program)
    project.write("data.txt", "old")
    project.write("steps.log", "old")
    for name in ("static", "dynamic"):
        run = ("run", f"flow.py:{name}", "--run-id", name)
        for command in (run, ("retry", name)):
            stderr = project.dagmar(*command, "--on", cluster, expect=1).stderr
            assert "did not get data.txt" in stderr


CHANGING_FILES = """
    from pathlib import Path
    import dagmar as dg

    def append(name):
        with open(name, "a") as file:
            file.write("new")

    @dg.task
    def write(name):
        append(name)
        return name

    @dg.task
    def store():
        append("returned.txt")
        append("out/put.txt")
        dg.put_in_catalog("out/*.txt")
        return dg.File("returned.txt")

    @dg.dynamic
    def waits():
        append("own.txt")
        return Path(write("called.txt").result()).read_text()

    @dg.pipeline
    def flow():
        write(write("data/a.txt"))
        store()
        return waits()
"""


@pytest.mark.parametrize("flags", [(), ("--quiet",)])
def test_a_run_warns_once_about_changed_files_that_it_has_not_stored(
    project: Project, cluster: str, flags: tuple[str, ...]
) -> None:
    project.write("flow.py", CHANGING_FILES)
    for name in ("own", "called", "data/a", "returned", "out/put"):
        project.write(f"{name}.txt", "old")

    stderr = project.dagmar("run", "flow.py:flow", "--on", cluster, *flags).stderr
    assert stderr.count("warning: steps changed files") == 1
    assert sorted(re.findall("`(.*)` changed (.*)", stderr)) == [
        ("waits", "own.txt"),
        ("waits_steps[0].write", "called.txt"),
        ("write", "data/a.txt"),
    ]
    assert "steps changed files" not in project.dagmar("run", "flow.py:flow", *flags).stderr
