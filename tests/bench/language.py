#!/usr/bin/env python3
"""Benchmarks of the pipeline language and of Python steps.

    python3 tests/bench/language.py DAGMAR [BENCHMARK…]

Python with pandas runs the functions; name it with DAGMAR_PYTHON.
"""

import os
import resource
import subprocess
import sys
import tempfile
import time

DAGMAR = os.path.realpath(sys.argv[1])
PYTHON = os.environ.get("DAGMAR_PYTHON", sys.executable)

FORKS = """
import os, sys, time
import pandas
import gc
gc.freeze()
count, together, is_bare = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3] == "bare"
sys.path.insert(0, "")
def loop(count):
    for _ in range(count):
        child = os.fork()
        if child == 0:
            if not is_bare:
                import own
                own.nothing()
            os._exit(0)
        os.waitpid(child, 0)
begun = time.time()
loops = []
for _ in range(together):
    one = os.fork()
    if one == 0:
        loop(count // together)
        os._exit(0)
    loops.append(one)
for one in loops:
    os.waitpid(one, 0)
print(time.time() - begun)
"""


def measure(argv, **options):
    """Runs a command; returns its seconds, CPU seconds of all processes, and its output."""
    before, started_at = resource.getrusage(resource.RUSAGE_CHILDREN), time.time()
    result = subprocess.run(argv, check=True, stdout=subprocess.PIPE, text=True, **options)
    elapsed, after = time.time() - started_at, resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_seconds = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return elapsed, cpu_seconds, result.stdout


def run(text, *argv):
    with open("pipeline.yaml", "w") as file:
        file.write(text)
    elapsed, cpu_seconds, _ = measure([DAGMAR, "run", "-q", *argv])
    return elapsed, cpu_seconds


def python_map(count, more=""):
    items = ", ".join(map(str, range(count)))
    return (
        f"python: {PYTHON}\n{more}parameters: {{xs: [{items}]}}\nsteps:\n  m: {{type: map, "
        "iterate_on: xs, iterate_as: x, branch: {steps: {s: "
        "{command_type: python, command: own.nothing}}}}\n"
    )


def warm():
    """A warm step beyond a fork, and a map of 10,000 of them beside a loop of forks: bare ones, and
    those that import the module and call the function."""
    listed = "warm: [pandas]\n"
    few, many = run(python_map(200, listed)), run(python_map(2200, listed))
    step = (many[1] - few[1]) / 2
    elapsed, _ = run(python_map(10_000, listed))
    print(f"warm step {step:.2f} ms of CPU, map of 10,000: {10_000 / elapsed:.0f}/s")
    for kind in ("bare", "calling"):
        _, forked, _ = measure([PYTHON, "-c", FORKS, "2000", "1", kind])
        _, none, _ = measure([PYTHON, "-c", FORKS, "0", "1", kind])
        fork = (forked - none) / 2
        loop = float(measure([PYTHON, "-c", FORKS, "10000", str(os.cpu_count()), kind])[2])
        print(
            f"{kind} fork {fork:.2f} ms, beyond it {step - fork:.2f};"
            f" loop {10_000 / loop:.0f}/s, the map {loop / elapsed:.2f} x"
        )


def default():
    """A step without `warm`, which imports pandas itself."""
    few, many = (run(python_map(count))[1] for count in (5, 45))
    print(f"default step {(many - few) * 25:.0f} ms of CPU")


def cold():
    """A cold step beyond `python3 -c pass`."""
    few, many = (run(python_map(count, "warm: false\n"), "-j", "1")[0] for count in (5, 45))
    started_at = time.time()
    for _ in range(40):
        subprocess.run([PYTHON, "-c", "import pandas"], check=True)
    print(
        f"cold step {(many - few) * 25:.0f} ms,"
        f" import of pandas alone {(time.time() - started_at) * 25:.0f} ms"
    )


def lint():
    """100,000 steps with one to three `needs`."""
    steps = ["  step-number-0: {command: 'echo the first of many steps in this file'}"]
    for number in range(1, 100_000):
        needs = {f"step-number-{max(0, number - back)}" for back in (1, 7, 50)[: 1 + number % 3]}
        steps.append(
            f"  step-number-{number}: {{command: 'echo {number}', needs: [{', '.join(needs)}]}}"
        )
    with open("pipeline.yaml", "w") as file:
        file.write("steps:\n" + "\n".join(steps) + "\n")
    size = os.path.getsize("pipeline.yaml") / 1e6
    elapsed, _, _ = measure([DAGMAR, "lint", "pipeline.yaml"])
    peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1e6
    print(f"lint of {size:.1f} MB: {elapsed:.2f} s; the largest process so far had {peak:.2f} GB")


def chain():
    """A chain whose steps return one value each, beside one without."""
    for count in (1_000, 10_000):
        times = []
        for command in ('["/bin/true"]', "'echo v{0}=1 >> $DAGMAR_OUTPUT'", "'true'"):
            steps = [
                f"  s{n}: {{command: {command.format(n)}"
                + (f", needs: [s{n - 1}]}}" if n else "}")
                for n in range(count)
            ]
            times.append(run("steps:\n" + "\n".join(steps) + "\n")[1])
        print(
            f"chain of {count}: true {times[0]:.1f} s of CPU,"
            f" with values {times[1]:.1f}, sh {times[2]:.1f}"
        )


def stubs():
    """A map of a million stubs over the list of an earlier step."""
    text = (
        'steps:\n  make: {command: \'printf "xs=[0" > t;'
        ' seq -s, 1 999999 | sed "s/^/,/" | tr -d "\\n" >> t;'
        ' echo "]" >> t; cat t >> $DAGMAR_OUTPUT\'}\n'
        "  m: {needs: [make], type: map, iterate_on: xs, iterate_as: x,"
        " branch: {steps: {s: {type: stub}}}}\n"
    )
    print(f"map of 1,000,000 stubs: {run(text)[0]:.2f} s")


def when():
    """10,000 conditions."""
    times = []
    for condition in ("", ", when: 'params.x > 1 && params.y == \"a\"'"):
        steps = [f"  s{n}: {{type: stub{condition}}}" for n in range(10_000)]
        text = "parameters: {x: 2, y: a}\nsteps:\n" + "\n".join(steps) + "\n"
        times.append(min(run(text)[0] for _ in range(3)))
    print(f"a condition: {(times[1] - times[0]) * 100:.0f} us")


def main():
    os.environ["PYTHONDONTWRITEBYTECODE"] = ""
    benchmarks = [warm, default, cold, lint, chain, stubs, when]
    chosen = [one for one in benchmarks if not sys.argv[2:] or one.__name__ in sys.argv[2:]]
    with tempfile.TemporaryDirectory() as workdir:
        os.chdir(workdir)
        with open("own.py", "w") as file:
            file.write("import pandas\n\n\ndef nothing():\n    pass\n")
        for benchmark in chosen:
            benchmark()
            sys.stdout.flush()
        os.chdir("/")


main()
