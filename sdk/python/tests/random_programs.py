"""Generates small projects that await tasks, and runs them as plain Python, without Dagmar."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import random
import sys
import textwrap
import types
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

#: The numbers in `helpers.py` that an edit can change, and the tasks that reach each of them.
REACHED_BY = {
    "rate": {"work", "trial", "train"},
    "scale": {"work", "trial", "train"},
    "model": {"train"},
    "clean": {"prepare", "export"},
    "rows": {"load"},
    "summary": {"report"},
    "size": set(),  # Only the dynamic functions use it.
}
UNREACHABLE = ["unused", "spare", "comment"]

HELPERS = """
RATE = {rate}
SIZE = {size}
ROWS = {rows}
UNUSED = {unused}

def scale(x): return (x * RATE + {scale}) % 9973  # Version {comment}.
def clean(x): return x + {clean}
def summary(x): return x + {summary}
def spare(x): return x * UNUSED + {spare}

class Model:
    def fit(self, x): return scale(x) + {model}
"""

# Programs count the distinct results of equal calls. No edit reaches this module.
DRAWS = """
import os
import dagmar as dg

@dg.task(cache=True)
def draw(x): return os.urandom(8).hex()
"""

# `world.effect` logs its arguments as one line. A fault makes it raise or block instead.
TASKS = """
import asyncio
from pathlib import Path
import dagmar as dg
import helpers, world
from draws import draw
from helpers import Model, clean

@dg.task
def load(): return world.effect("load", "-", helpers.ROWS)
@dg.task
def report(x): return world.effect("report", "-", helpers.summary(x))
@dg.task{work_options}
def work(name, x): return world.effect("work", name, helpers.scale(x))
@dg.task
def trial(name, x, j): return world.effect("trial", name, j, helpers.scale(x + j))
@dg.task
def prepare(name, x): return write(name, world.effect("prepare", name, clean(x)))
@dg.task
def export(name, x) -> dg.File: return dg.File(write(name, world.effect("export", name, clean(x))))
@dg.task
def train(name, path): return world.effect("train", name, Model().fit(int(Path(path).read_text())))
@dg.task
def pair(name, x): return (weights := [world.effect("pair", name, x)]), {{"of": [weights]}}
@dg.task
def fields(name, x): return {{"a": (it := [world.effect("fields", name, x)]), "b": {{"of": [it]}}}}
@dg.task
def update(name, weights, optimizer):
    optimizer["of"][0][0] += 1
    return world.effect("update", name, weights[0])
@dg.task
def reserve(name): world.effect("reserve", name)
@dg.task
def ship(name): world.effect("ship", name)
@dg.task
def release(name): world.effect("release", name)
@dg.task(idempotent=False)
def charge(name): world.effect("charge", name)
@dg.task
def poll(name):
    try:
        return bool(world.effect("poll", name))
    except FloatingPointError:
        return False

def write(name, x):
    path = Path(world.DATA, name + ".txt")
    path.write_text(str(x))
    return str(path)

@dg.pipeline
def flow(): return report(main(load(), 0))
"""

# NAME is unique to the statement and to the round of its loop. BLOCK stands for more statements.
STATEMENTS = {
    "value": "x = await work(NAME, x)",
    "constant": "x = await work(NAME, x + helpers.SIZE)",
    "branch": "x = await work(NAME, x if x % 2 else x // 2)",
    "path": "path = await prepare(NAME, x + helpers.SIZE)\nx = await train(NAME, path)",
    "file": "x = await train(NAME, export(NAME, x))",
    "gather": "x = sum(await asyncio.gather(*(trial(NAME, x, j) for j in range(2))))",
    "parts": "a, b = pair(NAME, x)\nx = await update(NAME, a, b)",
    "awaited parts": "a, b = await pair(NAME, x)\nx = await update(NAME, a, b)",
    "fields": "a = fields(NAME, x)\nx = await update(NAME, a['a'], a['b'])",
    "repeats": "x += len({await draw(x), await draw(x), *await asyncio.gather(draw(x), draw(x))})",
    "equal items": "x += len({*await draw.map([0, x, 0]), *await draw.map([0, 0])})",
    "charge": "await charge.options(key=NAME)(NAME)",
    "poll": "if not (await poll(NAME) or await poll(NAME)):\n    raise RuntimeError('gave up')",
}
RESERVATION = "await reserve(NAME)\ntry:\nBLOCK\n    await ship(NAME)\n"
COMPOUND_STATEMENTS = {
    "loop": "for i in range(2):\nBLOCK",
    "fallback": "try:\nBLOCK\nexcept FloatingPointError:\n    x = await work(NAME, x + 1)",
    "finally": RESERVATION + "finally:\n    await release(NAME)",
    "compensation": RESERVATION + "except Exception:\n    await release(NAME)\n    raise",
    "function": "x = await innerNUMBER(x, i)",
}
FUNCTION = "\n@dg.dynamic{options}\nasync def {name}(x, i):\n{block}\n    return x\n"


class Program:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._statements = 0
        self._functions = ""
        self.numbers = {name: rng.randrange(2, 50) for name in [*REACHED_BY, *UNREACHABLE]}
        self.options: dict[str, object] = {"retry": 2} if rng.random() < 0.4 else {}
        self._tasks = TASKS.format(work_options=rng.choice(["", "", "(retry=2)"]))
        self._main = self._block(rng.randint(2, 4), [])

    def files(self) -> dict[str, str]:
        helpers = HELPERS.format(**self.numbers)
        return {"draws.py": DRAWS, "helpers.py": helpers, "flow.py": self._tasks + str(self)}

    def __str__(self) -> str:
        options = ", ".join(f"{name}={value!r}" for name, value in self.options.items())
        main = FUNCTION.format(options=options and f"({options})", name="main", block=self._main)
        return self._functions + main

    def _block(self, length: int, around: list[str]) -> str:
        statements = [self._statement(around) for _ in range(length)]
        return textwrap.indent("\n".join(statements), "    ")

    def _statement(self, around: list[str]) -> str:
        kinds = [*STATEMENTS, "path"]
        if len(around) < 2:
            kinds += [*COMPOUND_STATEMENTS, "finally", "fallback"]
        if "loop" in around:
            kinds = [kind for kind in kinds if kind != "loop"]
        if "function" in around:
            # The call of the function would need a key too.
            kinds.remove("charge")

        kind = self._rng.choice(kinds)
        self._statements += 1
        number = str(self._statements)
        text = (STATEMENTS | COMPOUND_STATEMENTS)[kind]
        text = text.replace("NAME", f"f'{number}.{{i}}'").replace("NUMBER", number)
        if kind in STATEMENTS:
            return text

        block = self._block(self._rng.randint(1, 2), [*around, kind])
        if kind == "function":
            self._functions += FUNCTION.format(options="", name=f"inner{number}", block=block)
        return text.replace("BLOCK", block)


class Stopped(BaseException):
    """A cancel or a timeout."""


class Parts:
    """A call that can be unpacked and indexed before it is awaited, and that runs once."""

    def __init__(self, start: Callable[[], Awaitable[Any]]) -> None:
        self._start = start

    def __await__(self) -> Any:
        return self._start().__await__()

    def __getitem__(self, key: Any) -> Parts:
        async def part() -> Any:
            return (await self)[key]

        return Parts(part)

    def __iter__(self) -> Iterator[Parts]:
        return iter([self[0], self[1]])


class PlainRun:
    """Runs a program with this object in place of the modules `dagmar` and `world`.

    Each effect in `errors` fails as often as its value says, and `stop` raises `Stopped`.
    """

    File = str

    def __init__(
        self, program: Program, data: Path, errors: dict[str, int], stop: str = ""
    ) -> None:
        self.DATA = data
        self._errors = errors
        self._stop = stop
        self.effects: list[str] = []
        self.last_attempt: list[str] = []
        self.made_calls_in_handlers = False
        self.gave_up = False
        self.main_has_returned = False
        self.result = None

        modules: dict[str, Any] = {"dagmar": self, "world": self}
        with mock.patch.dict(sys.modules, modules):
            for file, source in program.files().items():
                module = sys.modules[file[:-3]] = types.ModuleType(file[:-3])
                exec(source, vars(module))
        with contextlib.suppress(FloatingPointError, RuntimeError, Stopped):
            self.result = module.flow()

    def effect(self, *words: object) -> object:
        line = " ".join(map(str, words))
        if line == self._stop:
            raise Stopped
        if words[0] == "charge" and line in self.effects:
            return None
        if self.effects.count(line + " failed") < self._errors.get(line, 0):
            line += " failed"
        self.effects.append(line)
        self.last_attempt.append(line)
        if line.endswith("failed"):
            raise FloatingPointError(line)
        return words[-1]

    def pipeline(self, function: Any) -> Any:
        return function

    def task(self, function: Any = None, retry: int = 1, **_: object) -> Any:
        if function is None:
            return functools.partial(self.task, retry=retry)

        async def run(*arguments: Any) -> Any:
            values = [await it if inspect.isawaitable(it) else it for it in arguments]
            for attempt in range(1, retry + 1):
                if function.__name__ == "main" and attempt > 1:
                    self.last_attempt = [it for it in self.effects if it.startswith("load")]
                try:
                    result = function(*values)
                    return await result if asyncio.iscoroutine(result) else result
                except (FloatingPointError, RuntimeError) as error:
                    self.gave_up |= isinstance(error, RuntimeError)
                    if attempt == retry:
                        raise
            raise AssertionError

        def call(*arguments: Any) -> Any:
            self.made_calls_in_handlers |= sys.exc_info()[0] is not None
            self.main_has_returned |= function.__name__ == "report"
            if function.__name__ in ("load", "main", "report"):
                return asyncio.run(run(*arguments))
            if function.__name__ in ("pair", "fields"):
                return Parts(functools.cache(lambda: asyncio.ensure_future(run(*arguments))))
            return run(*arguments)

        vars(call)["options"] = lambda **_: call
        vars(call)["map"] = lambda items: asyncio.gather(*map(call, items))
        return call

    dynamic: Callable[..., Any] = task
