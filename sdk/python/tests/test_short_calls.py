"""Short calls share a process, and give the same results as with `reuse=False`."""

from __future__ import annotations

import json
import textwrap
from typing import Any, NamedTuple

import pytest

from harness import Project

ITEMS = 5

FLOW = """
    import os
    import dagmar as dg
    import program

    @dg.task
    def call(item: int, variant: str):
        result = program.main(item)
        print(repr(result))
        return {"result": repr(result), "pid": os.getpid()}

    @dg.pipeline
    def flow():
        items = list(range(%d))
        shared = call.options(name="shared").map(items, variant="a", max_parallel=1)
        alone = call.options(name="alone", reuse=False).map(items, variant="b", max_parallel=1)
        return {"shared": shared, "alone": alone}

    if __name__ == "__main__":
        import json
        result = flow.run(on=os.environ.get("CLUSTER"), logs=False).result
        print(json.dumps(result))
"""


class Program(NamedTuple):
    """The top of a module, and the body of its `main(item)`."""

    top: str
    body: str

    def source(self) -> str:
        body = textwrap.indent(textwrap.dedent(self.body).strip(), "    ")
        return f"{textwrap.dedent(self.top)}\n\ndef main(item):\n{body}\n"


#: These leave nothing behind.
SHARING = {
    "definitions": Program(
        """
        import abc, collections, dataclasses, datetime, enum, functools, logging, pathlib, re
        import threading, typing
        T = typing.TypeVar("T")
        DATA, WORD, LOG = pathlib.Path("data"), re.compile("a+"), logging.getLogger(__name__)
        START, LOCK = datetime.date(2020, 1, 1), threading.Lock()
        SETTINGS = {"layers": [1, 2], "tags": {"a"}, "order": collections.OrderedDict(a=1)}
        double = functools.partial(pow, exp=2)
        class Color(enum.Enum): RED = 1
        class Base(abc.ABC, typing.Generic[T]): pass
        class Pair(typing.NamedTuple): left: int
        @dataclasses.dataclass
        class Point(Base[int]):
            x: int
            tags: list[str] = dataclasses.field(default_factory=list)
        ORIGIN = Point(0)
        """,
        """
        import copy
        with LOCK:
            LOG.debug("%s", item)
        point = copy.deepcopy(ORIGIN)
        return str(DATA / "x"), isinstance(point, Base), point, Color(1), Pair(double(item))
        """,
    ),
    "seeds of its own": Program(
        "import random, numpy as np",
        "random.seed(item); np.random.seed(item); return random.random(), np.random.rand()",
    ),
    "seed at the top, unused": Program("import random; random.seed(1)", "return item"),
    "settings at the top": Program(
        "import logging, warnings; logging.basicConfig(); warnings.simplefilter('always')",
        "logging.warning('item %d', item)",
    ),
    "warning": Program("import warnings", "warnings.warn('once')"),
    "variable and directory": Program(
        "import os",
        """
        found = os.environ.get("MARK"), os.path.exists("program.py")
        os.environ["MARK"] = "set"
        os.chdir("/")
        return found
        """,
    ),
    "late imports": Program(
        "",
        """
        import concurrent.futures, decimal, logging, tempfile
        with tempfile.TemporaryDirectory(), concurrent.futures.ThreadPoolExecutor() as pool:
            return pool.submit(abs, decimal.Decimal(1) / 3).result()
        """,
    ),
    "finished child": Program("import subprocess", "return subprocess.call(['true'])"),
    "async": Program("import asyncio", "return asyncio.run(asyncio.sleep(0, item))"),
    "pandas": Program(
        "import pandas as pd; RATES = pd.DataFrame({'rate': range(9)})",
        "return RATES.loc[item, 'rate'], RATES.to_csv()",
    ),
    "closed figure": Program(
        "",
        """
        import matplotlib.pyplot as plt
        plt.plot([item])
        count = len(plt.gca().lines)
        plt.close()
        return count
        """,
    ),
    "start method": Program("import multiprocessing as mp", "mp.set_start_method('spawn')"),
    "event loop after another": Program(
        "import asyncio",
        "asyncio.get_event_loop_policy().get_event_loop().close(); asyncio.run(asyncio.sleep(0))",
    ),
}

#: The next call would see what these leave behind.
LEAKING = {
    "global": Program("count = 0", "global count; count += 1; return count"),
    "nested container": Program("S = {'a': ([],)}", "S['a'][0].append(item); return S"),
    "renamed key": Program("S = {'': 1}", "(key,) = S; S[key + 'x'] = S.pop(key); return S"),
    "class attribute": Program("class C: n = 0", "C.n += 1; return C.n"),
    "slot": Program("class C: __slots__ = 'n'\nc = C(); c.n = 0", "c.n += 1; return c.n"),
    "default": Program("def f(x, a=[]): a.append(x); return a", "return f(item)"),
    "closure": Program("f = (lambda a: lambda x: a.append(x) or a)([])", "return f(item)"),
    "generator": Program("numbers = (n for n in range(9))", "return next(numbers)"),
    "counter": Program("import itertools; ids = itertools.count()", "return next(ids)"),
    "cache": Program(
        "import functools; f = functools.cache(lambda: [])", "f().append(1); return f()"
    ),
    "object of a library": Program(
        "import argparse; args = argparse.Namespace(seen=[])", "args.seen += [item]; return args"
    ),
    "large list": Program("BIG = [0] * 200_000", "BIG[-1] += 1; return BIG[-1]"),
    "array": Program("import numpy as np; A = np.zeros(3)", "A[1] += 1; return A"),
    "large array": Program("import numpy as np; A = np.zeros(10**6)", "A[1] += 1; return A[1]"),
    "module imported late": Program("", "import state; state.seen += [item]; return state.seen"),
    "seed at the top": Program("import random; random.seed(1)", "return random.random()"),
    "NumPy's seed at the top": Program(
        "import numpy as np; np.random.seed(1)", "return np.random.rand()"
    ),
    "generator at the top": Program(
        "import numpy as np; rng = np.random.default_rng(1)", "return rng.random()"
    ),
    "logging": Program(
        "import logging", "logging.basicConfig(format=f'{item} %(message)s'); logging.error('x')"
    ),
    "warnings before an import": Program(
        "import warnings",
        """
        count = len([entry for entry in warnings.filters if entry[0] == "error"])
        warnings.filterwarnings("error", f"item {item}")
        import wave
        return count
        """,
    ),
    "decimal": Program(
        "import decimal", "decimal.getcontext().prec -= 1; return decimal.Decimal(1) / 3"
    ),
    "context variable": Program(
        "import contextvars; V = contextvars.ContextVar('v', default=0)",
        "V.set(V.get() + 1); return V.get()",
    ),
    "pandas' options": Program(
        "import pandas as pd",
        "pd.options.display.max_rows += 1; return pd.options.display.max_rows",
    ),
    "rcParams": Program(
        "import matplotlib as m", "m.rcParams['font.size'] += 1; return m.rcParams['font.size']"
    ),
    "figure": Program(
        "import matplotlib.pyplot as plt", "plt.plot([item]); return len(plt.gca().lines)"
    ),
    "global of a library": Program("import string", "string.digits += 'x'; return string.digits"),
    "closed event loop": Program(
        "import asyncio",
        """
        loop = asyncio.get_event_loop_policy().get_event_loop()
        loop.run_until_complete(asyncio.sleep(0))
        loop.close()
        """,
    ),
    "thread": Program(
        "import threading, time", "threading.Timer(0.1, print, ['from the thread']).start()"
    ),
    "child": Program("import subprocess", "subprocess.Popen(['sleep', '1000'])"),
    "daemon": Program("import os", "os.system('sleep 1000 >/dev/null 2>&1 &')"),
    "exit handler": Program("import atexit", "atexit.register(print, 'at exit')"),
    "exit handler at the top": Program("import atexit; atexit.register(print, 'at exit')", "pass"),
    "variable read at the top": Program(
        "import os; ITEM = os.environ.get('DAGMAR_ITEM')", "return ITEM"
    ),
    "variables copied at the top": Program(
        "import os; ENV = dict(os.environ)", "return ENV['DAGMAR_ITEM']"
    ),
}


def run(project: Project, program: Program, cluster: str = "") -> dict[str, list[Any]]:
    project.write("flow.py", FLOW % ITEMS)
    project.write("program.py", program.source())
    project.write("state.py", "seen = []")
    output = project.python("flow.py", env={"CLUSTER": cluster} if cluster else {}).stdout
    results: dict[str, list[Any]] = json.loads(output.splitlines()[0])
    return results


def column(calls: list[Any], name: str) -> list[Any]:
    return [call[name] for call in calls]


def count_processes(calls: list[Any]) -> int:
    return len(set(column(calls, "pid")))


@pytest.mark.parametrize("name", [*SHARING, *LEAKING])
def test_results_and_logs_do_not_depend_on_sharing(project: Project, name: str) -> None:
    results = run(project, (SHARING | LEAKING)[name])
    assert column(results["shared"], "result") == column(results["alone"], "result")
    shared, alone = (project.logs(f"{step}[3].{step}", "@latest") for step in ("shared", "alone"))
    # The order of the two streams depends on timing.
    assert sorted(shared.splitlines()) == sorted(alone.splitlines())
    assert results["alone"][3]["result"] in alone

    assert count_processes(results["alone"]) == ITEMS
    assert (count_processes(results["shared"]) < ITEMS) == (name in SHARING)


def test_a_seed_of_one_call_does_not_reach_the_next(project: Project) -> None:
    body = """
        numbers = random.random(), np.random.rand()
        random.seed(0)
        np.random.seed(0)
        return numbers
    """
    shared = run(project, Program("import random, numpy as np", body))["shared"]
    assert count_processes(shared) < ITEMS
    numbers = {number for text in column(shared, "result") for number in text[1:-1].split(", ")}
    assert len(numbers) == 2 * ITEMS


def test_long_calls_keep_their_own_process(project: Project) -> None:
    # The clock jumps, so that the call seems to have taken an hour.
    body = "real = time.monotonic; time.monotonic = lambda: real() + 3600"
    assert count_processes(run(project, Program("import time", body))["shared"]) == ITEMS


def test_on_a_cluster_a_call_does_not_see_the_files_of_another(
    project: Project, cluster: str
) -> None:
    top = "import os"
    body = """
        found = sorted(set(os.listdir()) - {"__pycache__"}), open("state.py").read()
        if item == 1:
            open("leftover", "w").close()
        if item == 2:
            with open("state.py", "a") as file:
                file.write("# changed")
        return found
    """
    results = run(project, Program(top, body), cluster)
    assert len({*column(results["shared"] + results["alone"], "result")}) == 1
    assert count_processes(results["shared"]) < ITEMS


def test_on_a_cluster_each_call_has_what_its_import_creates(project: Project, cluster: str) -> None:
    program = Program("import os; os.makedirs('out', exist_ok=True)", "return os.listdir('out')")
    assert column(run(project, program, cluster)["shared"], "result") == ["[]"] * ITEMS


def map_of(steps: dict[str, Any], items: list[Any]) -> str:
    branch = {"steps": steps}
    each = {"type": "map", "matrix": {"item": items}, "max_parallel": 1, "branch": branch}
    return json.dumps({"steps": {"each": each}})


def function(name: str, **keys: Any) -> dict[str, Any]:
    return {"command_type": "python", "command": name, **keys}


@pytest.mark.parametrize("reuse", [{}, {"reuse": True}], ids=["default", "reuse"])
def test_the_next_step_reads_a_file_that_was_left_open(project: Project, reuse: Any) -> None:
    source = """
        files = []
        def write(item):
            files.append(open(f"{item}.txt", "w"))
            files[-1].write(f"item {item}")
    """
    project.write("steps.py", source)
    steps = {
        "write": function("steps.write", **reuse),
        "read": {"command": "cat $item.txt", "needs": ["write"]},
    }
    project.run(map_of(steps, [0, 1]))
    assert [project.logs(f"each[{item}].read").strip() for item in (0, 1)] == ["item 0", "item 1"]


def test_a_file_in_a_reference_cycle_keeps_its_content(project: Project) -> None:
    source = """
        def write(item):
            cycle = [open(f"{item}.txt", "w")]
            cycle.append(cycle)
            cycle[0].write("text")
    """
    project.write("steps.py", source)
    project.run(map_of({"write": function("steps.write")}, [0, 1]))
    assert [project.read(f"{item}.txt") for item in (0, 1)] == ["text", "text"]


def test_a_module_that_a_step_generates_is_imported_again(project: Project) -> None:
    project.write("steps.py", "import generated\ndef show(): print(generated.TEXT)")
    steps = {
        "generate": {"command": "echo \"TEXT = '$item'\" > generated.py"},
        "show": function("steps.show", needs=["generate"]),
    }
    items = ["a", "bb", "ccc"]
    project.run(map_of(steps, items))
    assert [project.logs(f"each[{index}].show").strip() for index in range(3)] == items
    # A call that a process has declined leaves no trace in the record.
    assert "lost" not in project.dagmar("show", "r/each[2].show").stdout


def test_the_import_sees_the_env_of_each_item(project: Project) -> None:
    project.write("steps.py", "import os\nREGION = os.getenv('REGION')\ndef show(): print(REGION)")
    items = ["eu", "us", "eu"]
    project.run(map_of({"show": function("steps.show", env={"REGION": "${item}"})}, items))
    assert [project.logs(f"each[{index}].show").strip() for index in range(3)] == items


@pytest.mark.parametrize("crash", ["os.abort()", "os._exit(3)"])
def test_a_call_that_crashes_a_used_process_runs_again_alone(project: Project, crash: str) -> None:
    # No check sees what a call has stored in a library.
    source = f"""
        import os
        def work():
            if hasattr(os, "is_used"):
                {crash}
            os.is_used = True
    """
    project.write("steps.py", source)
    project.run(map_of({"work": function("steps.work")}, list(range(ITEMS))))
    shown = [project.dagmar("show", f"r/each[{item}].work").stdout for item in range(ITEMS)]
    assert sum("lost" in text for text in shown) == 1


def test_a_call_that_crashes_by_itself_fails(project: Project) -> None:
    project.write("steps.py", "import os\ndef work(item):\n    if item == 2: os.abort()")
    result = project.run(map_of({"work": function("steps.work")}, [0, 1, 2]), expect=1)
    assert "killed by SIGABRT" in result.stdout + result.stderr


def test_a_failed_call_runs_once_and_ends_its_process(project: Project) -> None:
    source = """
        import os
        def work(item):
            with open("calls", "a") as file:
                print(os.getpid(), file=file)
            assert item != 1
    """
    project.write("steps.py", source)
    pipeline = json.loads(map_of({"work": function("steps.work")}, [0, 1, 2]))
    pipeline["steps"]["each"]["allow_failures"] = 1
    project.run(json.dumps(pipeline))
    _, failed, after = project.read("calls").split()
    assert failed != after
