"""The keys and the order of awaited calls, against an engine that the test controls."""

from __future__ import annotations

import asyncio
import json
import queue
import random
import sys
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import dagmar as dg
from dagmar.authoring.sections import Expansion
from dagmar.awaiting import definition_cache, dispatcher
from dagmar.awaiting.arguments import Constant
from dagmar.awaiting.builder import FunctionBuilder
from dagmar.awaiting.definitions import Definition
from dagmar.runtime import exceptions, step_channel
from dagmar.runtime.step_channel import Delivery
from dagmar.runtime.step_values import DeliveredValue
from harness import Project


def _echo(value: Any) -> Any:
    """The engine below returns the value, fails for "fail", and never ends for "hang"."""
    return value


def _both(first: Any, second: Any) -> Any: ...


echo: Any = dg.task(_echo)
both: Any = dg.task(_both)


class Engine:
    """Keeps the calls of one step across its attempts, and ends them in a random order."""

    def __init__(self) -> None:
        self.definitions: dict[str, Any] = {}
        self.arguments: dict[str, Any] = {}
        self.running: dict[str, str] = {}
        self.cancelled: list[Any] = []
        #: By the argument of each call.
        self.ends_seen: dict[str, int] = {}
        self.unwinding: list[Any] = []
        self.has_raised = False
        self.deliveries: list[Delivery] = []
        self._random = random.Random(0)

    def attempt(self, function: Callable[[], Any]) -> Any:
        context = {"output": "out", "defaults": {}, "search_path": []}
        self.document, result = Expansion(function)(dagmar_section=context)
        return result

    def end_one(self) -> list[Delivery]:
        keys = [key for key in list(self.running) if self.arguments[key] != "hang"]
        if not keys:
            return []
        key = self._random.choice(keys)
        output = self.running.pop(key)
        status = "failed" if self.arguments[key] == "fail" else "succeeded"
        values = {output: DeliveredValue(output, json.dumps(self.arguments[key]), "")}
        self.deliveries.append(Delivery(len(self.deliveries), key, status, values))
        return self.deliveries[-1:]


class Channel:
    error = None

    def __init__(self, engine: Engine, on_progress: Callable[[list[Delivery]], None]) -> None:
        self.first_delivery_end = len(engine.deliveries)
        self._engine = engine
        self._moved: list[Delivery] = []
        self._on_progress = on_progress
        self._stays_open: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        self._on_progress(list(self._engine.deliveries))
        while self._stays_open.get():
            if self._moved:
                deliveries = self._engine.deliveries
                deliveries.append(self._moved.pop(0)._replace(number=len(deliveries)))
                self._on_progress(deliveries[-1:])
            else:
                self._on_progress(self._engine.end_one())

    def define(self, definition: str, document: Any) -> None:
        self._engine.definitions[definition] = json.loads(json.dumps(document))

    def call(self, key: str, definition: str, arguments: dict[str, Any], *rest: Any) -> None:
        producers, *_, ends_seen, is_unwinding = rest
        self._engine.ends_seen[str(arguments["value"])] = ends_seen
        if is_unwinding:
            self._engine.unwinding.append(arguments["value"])

        ends = {it.key: it for it in self._engine.deliveries}
        first_number = max([ends_seen, *(ends[it].number + 1 for it in producers)])
        if key in ends and ends[key].number < first_number:
            self._moved.append(ends[key])
            self._stays_open.put(True)
        if key not in self._engine.arguments:
            [step] = self._engine.definitions[definition]["steps"].values()
            self._engine.arguments[key] = arguments["value"]
            self._engine.running[key] = step["returns"][0]
            self._stays_open.put(True)

    def cancel(self, key: str) -> None:
        self._engine.cancelled.append(self._engine.arguments[key])

    def report_exception(self, unwinding_call: str | None) -> None:
        self._engine.has_raised = True
        if unwinding_call is not None:
            self._engine.unwinding.append(self._engine.arguments[unwinding_call])

    def close(self) -> None:
        self._stays_open.put(False)
        self._thread.join()

    def set_waiting(self, is_waiting: bool) -> None: ...
    def flush(self) -> None: ...
    def drain(self) -> None: ...


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Engine:
    engine = Engine()
    monkeypatch.setenv("DAGMAR_ADDED_WORK", "calls")
    monkeypatch.setenv("DAGMAR_SCRATCH", str(tmp_path))
    monkeypatch.setattr(step_channel, "StepChannel", lambda report: Channel(engine, report))
    return engine


def test_a_function_that_never_waits_generates_a_section(engine: Engine) -> None:
    engine.attempt(lambda: echo.options(key=1)("$1"))
    [step] = engine.document.json["steps"].values()
    assert step["with"] == {"value": "$$1"}
    assert "key" not in step
    assert not engine.arguments


@pytest.mark.parametrize(
    "body",
    [
        lambda: echo(1).result(),
        lambda: _await(lambda: echo(1)),
        lambda: _await(lambda: asyncio.gather(echo(1), echo(2))),
    ],
    ids=["result", "await", "gather"],
)
def test_calls_are_sent_together_with_the_release_of_the_cpus(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, body: Callable[[], Any]
) -> None:
    """Each message costs a commit."""
    requests = Mock()
    for name in ("set_waiting", "flush"):
        monkeypatch.setattr(Channel, name, getattr(requests, name))
    # No call ends before it has been sent.
    is_sent = threading.Event()
    requests.flush.side_effect = is_sent.set
    end_one = engine.end_one
    monkeypatch.setattr(engine, "end_one", lambda: end_one() if is_sent.wait(60) else [])

    engine.attempt(body)
    assert [name for name, _, _ in requests.mock_calls[:2]] == ["set_waiting", "flush"]


async def _await(start: Callable[[], Any]) -> None:
    await start()


def test_a_call_says_how_many_ends_its_function_had_seen(engine: Engine) -> None:
    async def body() -> None:
        await echo("first")
        await asyncio.gather(echo("second"), echo.options(after=echo("third"))("fourth"))
        await echo("last")

    engine.attempt(body)
    assert engine.ends_seen == {"first": 0, "second": 1, "third": 1, "fourth": 1, "last": 4}


async def _undo() -> None:
    await echo("undo")


@asynccontextmanager
async def _undoing() -> AsyncIterator[None]:
    try:
        yield
    finally:
        await _undo()


async def _in_finally() -> None:
    try:
        await echo("fail")
    finally:
        await echo("undo")


async def _in_with() -> None:
    async with _undoing():
        raise ValueError


async def _before_raise() -> None:
    try:
        await echo("fail")
    except dg.CallFailed as error:
        await asyncio.gather(_undo())
        raise ValueError from error


async def _before_conditional_raise() -> None:
    try:
        await echo("fail")
    except dg.CallFailed as error:
        await _undo()
        if error.step:
            raise


async def _before_conditional_new_error() -> None:
    try:
        await echo("fail")
    except dg.CallFailed as error:
        await _undo()
        if error.step:
            raise ValueError from None


async def _before_raise_of_gathered() -> None:
    [result] = await asyncio.gather(echo("fail"), return_exceptions=True)
    await _undo()
    raise result


async def _before_raise_from_kept() -> None:
    failure = echo("fail").exception()
    await _undo()
    echo("never sent")
    raise ValueError from failure


async def _in_a_thread() -> None:
    try:
        raise ValueError
    finally:
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: echo("undo").result())


async def _when_cancelled() -> None:
    async def work() -> None:
        async with _undoing():
            await echo("hang")

    await asyncio.wait_for(work(), 0.01)


@pytest.mark.parametrize(
    "body",
    [
        _in_finally,
        _in_with,
        _before_raise,
        _before_conditional_raise,
        _before_conditional_new_error,
        _before_raise_of_gathered,
        _before_raise_from_kept,
        _in_a_thread,
        _when_cancelled,
    ],
)
def test_the_engine_learns_which_calls_unwind(engine: Engine, body: Any) -> None:
    if body is _in_a_thread and sys.version_info < (3, 10):
        pytest.skip("needs `sys._current_exceptions`")
    with pytest.raises((dg.CallFailed, ValueError, asyncio.TimeoutError)):
        engine.attempt(body)
    assert engine.has_raised
    assert set(engine.unwinding) == {"undo"}


def test_a_fallback_does_not_unwind(engine: Engine) -> None:
    async def body() -> None:
        async with _undoing():
            try:
                await asyncio.wait_for(echo("hang"), 0.01)
            except asyncio.TimeoutError:
                await echo("fallback")
        try:
            await echo("fail")
        except dg.CallFailed:
            await echo("fail")

    try:
        raise KeyError("the caller of an inline run is handling this")
    except KeyError:
        with pytest.raises(dg.CallFailed):
            engine.attempt(body)
    assert engine.unwinding == []


async def _typo_in_fallback() -> None:
    try:
        await echo("fail")
    except dg.CallFailed:
        (await echo({}))["typo"]


async def _library_error_in_fallback() -> None:
    try:
        await echo("fail")
    except dg.CallFailed:
        json.loads(await echo("no JSON"))


async def _failure_that_is_awaited_late() -> None:
    failing = echo("fail")
    await asyncio.wait([failing])
    await echo("work")
    await failing


async def _failure_that_frees_a_semaphore() -> None:
    semaphore = asyncio.Semaphore()

    async def work(value: str) -> None:
        async with semaphore:
            await echo(value)

    await asyncio.gather(work("fail"), work("work"))


def _failure_in_a_pool() -> None:
    with ThreadPoolExecutor(1) as pool:
        futures = [pool.submit(lambda it: echo(it).result(), it) for it in ("fail", "work")]
    futures[0].result()


@pytest.mark.parametrize(
    "body",
    [
        _typo_in_fallback,
        _library_error_in_fallback,
        _failure_that_is_awaited_late,
        _failure_that_frees_a_semaphore,
        _failure_in_a_pool,
    ],
)
def test_ordinary_work_before_an_exception_does_not_unwind(engine: Engine, body: Any) -> None:
    with pytest.raises((dg.CallFailed, KeyError, ValueError)):
        engine.attempt(body)
    assert engine.has_raised
    assert engine.unwinding == []


def test_calls_of_a_task_share_a_definition_and_equal_ones_stay_apart(engine: Engine) -> None:
    def body() -> Any:
        return [echo(1).result(), echo(1).result(), echo(echo("a")).result()]

    assert engine.attempt(body) == engine.attempt(body) == [1, 1, "a"]
    assert len(engine.definitions) == 1
    assert len(engine.arguments) == 4


def test_a_second_attempt_sees_the_original_order(engine: Engine) -> None:
    async def body() -> Any:
        history: list[Any] = []

        async def search(worker: int) -> None:
            while len(history) < 100:
                value = await echo([worker, len(history)])
                # Each worker needs another number of turns of the loop to react.
                for _ in range(worker):
                    await asyncio.sleep(0)
                history.append(value)

        await asyncio.gather(*map(search, range(5)))
        return history

    history = engine.attempt(body)
    assert engine.attempt(body) == history
    assert len(engine.arguments) == len(history)


def test_a_recorded_end_waits_for_the_call_that_follows_a_sleep(engine: Engine) -> None:
    async def late() -> Any:
        await asyncio.sleep(0.01)
        return await echo("first")

    async def body() -> Any:
        return [await it for it in asyncio.as_completed([late(), echo("second")])]

    engine.attempt(lambda: [echo("first").result(), echo("second").result()])
    assert engine.attempt(body) == ["first", "second"]


def test_another_path_does_not_hang(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body() -> Any:
        return await asyncio.wait_for(asyncio.gather(echo("new"), echo("kept")), 600)

    monkeypatch.setattr(dispatcher, "HOLD_SECONDS", 0.01)
    engine.attempt(lambda: [echo("old").result(), echo("kept").result()])
    assert engine.attempt(body) == ["new", "kept"]
    assert list(engine.arguments.values()) == ["old", "kept", "new"]


def test_a_failure_that_nothing_awaited_fails_the_function(engine: Engine) -> None:
    def body() -> None:
        echo(1).result()
        echo("fail")

    with pytest.raises(dg.CallFailed):
        engine.attempt(body)


def test_asking_whether_a_call_is_done_does_not_abandon_it(engine: Engine) -> None:
    def body() -> None:
        echo("fail").done()

    async def coroutine() -> None:
        body()

    for function in (body, coroutine):
        with pytest.raises(dg.CallFailed):
            engine.attempt(function)
    with pytest.raises(ZeroDivisionError):
        dg.dynamic(lambda: dg.task(lambda: 1 / 0)().done())()  # type: ignore[attr-defined]


def test_a_function_that_fails_leaves_its_calls_to_the_engine(engine: Engine) -> None:
    async def body() -> None:
        await asyncio.gather(asyncio.create_task(echo("hang")), echo("fail"))

    with pytest.raises(dg.CallFailed):
        engine.attempt(body)
    assert engine.cancelled == []


@pytest.mark.skipif(sys.version_info < (3, 11), reason="needs `asyncio.TaskGroup`")
def test_a_task_group_cancels_the_other_calls(engine: Engine) -> None:
    async def body() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(echo("hang"))
            group.create_task(echo("fail"))

    with pytest.raises(Exception, match="TaskGroup"):
        engine.attempt(body)
    assert engine.cancelled == ["hang"]


def test_a_key_stands_for_the_arguments(engine: Engine) -> None:
    pay = echo.options(idempotent=False)
    assert engine.attempt(lambda: pay.options(key="a")(1).result()) == 1
    assert engine.attempt(lambda: pay.options(key="a", memory="2GB")(echo(2)).result()) == 1
    assert engine.attempt(lambda: pay.options(key="b")(3).result()) == 3

    def without_key() -> None:
        with suppress(Exception):
            pay(4).result()

    with pytest.raises(dg.PipelineError, match="needs a `key`"):
        engine.attempt(without_key)


def test_calls_with_equal_keys_keep_their_own_results(engine: Engine) -> None:
    def body(first: str) -> Any:
        calls = [echo.options(key="same")(it) for it in (first, "second")]
        return [it.exception() or it.result() for it in calls]

    engine.attempt(lambda: body("fail") and None)
    [failure] = [it for it in engine.deliveries if it.status == "failed"]
    engine.deliveries[failure.number] = failure._replace(key="withdrawn")
    del engine.arguments[failure.key]
    assert engine.attempt(lambda: body("first")) == ["first", "second"]


def test_a_payment_is_found_again_whatever_its_producers_and_options(engine: Engine) -> None:
    def body(quotes: list[str], **options: Any) -> Any:
        for quote in quotes:
            with suppress(dg.CallFailed):
                return echo.options(idempotent=False, key=1, **options)(echo(quote)).result()
        return None

    assert engine.attempt(lambda: body(["fail", "paid"])) == "paid"
    assert engine.attempt(lambda: body(["fail", "paid"])) == "paid"
    assert engine.attempt(lambda: body(["paid again"], env={"A": "1"})) == "paid"


def test_a_file_counts_by_what_a_task_can_see() -> None:
    def identity(**fields: Any) -> Any:
        return Constant([{"dagmar_data": "file", "name": "a", "sha256": "1", **fields}]).identity()

    assert identity() == identity(pack=["2", 100, 10])
    assert identity() not in (identity(name="b"), identity(sha256="2"), identity(executable=True))


def test_a_loop_builds_its_definition_once(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    build = Mock(wraps=Definition)
    monkeypatch.setattr(definition_cache, "Definition", build)
    assert engine.attempt(lambda: [echo(echo(it)).result() for it in range(9)]) == list(range(9))
    # One takes a constant, and the other a reference.
    assert build.call_count == 2


def test_a_cached_definition_equals_one_that_is_built_afresh(engine: Engine) -> None:
    def public_parts(definition: Definition) -> dict[str, Any]:
        parts = {name: it for name, it in vars(definition).items() if not name.startswith("_")}
        return {**parts, "identity": definition.identity(describe)}

    def describe(argument: Any) -> Any:
        return argument.encoded if isinstance(argument, Constant) else argument.step.name

    choose = random.Random(0).choice
    builder = FunctionBuilder({"output": "out", "defaults": {}, "search_path": []}, None)
    cache = definition_cache.DefinitionCache(builder, dict)
    with builder.activate():
        with dg.when(False):
            skipped = echo(0)
        a, b = echo(1), echo(2)
        values = [1, "$a", None, a, b, [a, b], [b, a], [a, a], a + 1, skipped]
        options: list[Any] = [{}, {"after": a}, {"after": skipped}, {"name": "other"}, {"key": 1}]
        options += [{"env": {"A": it}} for it in "12"]
        for _ in range(200):
            task = both.options(**choose(options))
            task(choose(values), choose(values))
            task.map(choose([[1], [2, 3], a, b]), second=choose(values))
            for steps in builder.take_calls([]):
                cached = cache.definition_of(steps)
                assert public_parts(cached) == public_parts(Definition(builder, steps))


@pytest.mark.parametrize(
    "look_up",
    [
        {1: "one"}.get,
        lambda it: it in set(range(2)),
        lambda it: (it, 2) in {(1, 2)},
        lambda it: {it},
    ],
)
def test_only_asyncio_can_hash_a_reference(engine: Engine, look_up: Any) -> None:
    async def body() -> None:
        call = echo(1)
        with pytest.raises(dg.PipelineError, match="`await`"):
            look_up(call)
        [finished], _ = await asyncio.wait([call])
        assert finished is call
        with pytest.raises(dg.PipelineError, match="`await`"):
            look_up(call)

        inputs = {asyncio.create_task(echo(it)): it for it in range(3)}
        done, _ = await asyncio.wait(inputs)
        assert {inputs[task]: task.result() for task in done} == {0: 0, 1: 1, 2: 2}

    engine.attempt(body)
    asyncio.run(dg.dynamic(body)())


def test_the_fingerprint_of_a_set_subclass_has_its_attributes_but_no_order(
    project: Project,
) -> None:
    project.write("tags.py", "class Tags(set): pass")
    program = (
        "from tags import Tags; from dagmar.awaiting.fingerprints import *; tags = Tags('abcdef')\n"
        "for tags.owner in (1, 2): print(of_object(tags, id))"
    )
    [output] = {project.python("-c", program, env={"PYTHONHASHSEED": n}).stdout for n in "123"}
    assert len(set(output.split())) == 2


def test_a_missing_await_is_refused(engine: Engine) -> None:
    async def body() -> bool:
        return echo(None) is None

    with pytest.raises(dg.PipelineError, match="tests a reference"):
        engine.attempt(body)
    with pytest.raises(dg.PipelineError, match="`await` or"):
        engine.attempt(lambda: bool(echo(1)))


def test_the_fingerprint_of_an_object_is_the_same_in_every_process(project: Project) -> None:
    program = (
        "from types import SimpleNamespace as N; from dagmar.awaiting.fingerprints import *\n"
        "for last in 'yz': print(of_object(N(a={(c, frozenset('uvw')) for c in 'abc' + last}), id))"
    )
    [output] = {project.python("-c", program, env={"PYTHONHASHSEED": n}).stdout for n in "123"}
    assert len(set(output.split())) == 2


def test_the_fingerprint_of_a_function_does_not_depend_on_its_location(project: Project) -> None:
    pytest.importorskip("cloudpickle")

    def fingerprint(directory: str, source: str) -> str:
        project.write(f"{directory}/scores.py", source)
        program = (
            f"import sys; sys.path.insert(0, {directory!r}); from scores import score\n"
            "from dagmar.awaiting.fingerprints import *; print(of_object(score, str))"
        )
        return project.python("-c", program).stdout

    original = fingerprint("first", "score = lambda x: x + 1")
    assert fingerprint("moved", "pass\nscore = lambda x: x + 1") == original
    assert fingerprint("changed", "score = lambda x: x + 2") != original


@pytest.mark.parametrize(
    "error",
    [KeyError("a"), FileNotFoundError(2, "gone", "a.txt"), json.JSONDecodeError("bad", "{", 1)],
)
def test_an_exception_keeps_its_class(error: Exception) -> None:
    restored = exceptions.restore(dg.CallFailed("failed"), exceptions.describe(error))
    assert isinstance(restored, type(error))
    assert (str(restored), restored.args) == (str(error), error.args)


def test_a_forged_description_is_only_a_failure() -> None:
    for text in ("[", "1\n2\n3", "['os:system', 'builtins:SystemExit']\n''"):
        restored = exceptions.restore(dg.CallFailed("failed"), text)
        assert isinstance(restored, dg.CallFailed)
        assert not isinstance(restored, SystemExit)
