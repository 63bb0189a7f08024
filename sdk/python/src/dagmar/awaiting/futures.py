"""The methods of a future, which a reference has in a dynamic function.

asyncio accepts any object with these methods, so `gather`, `wait`, `wait_for` and `as_completed`
work on references. A value is fetched only when `result` asks for it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Generator
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from dagmar.authoring.graph import Inputs, Scope, Step
from dagmar.authoring.references import Reference, Variable, node_of, pipeline_result
from dagmar.awaiting import loops
from dagmar.awaiting.arguments import as_plain_json
from dagmar.awaiting.call_table import Call, CallTable, State
from dagmar.awaiting.dispatcher import Dispatcher
from dagmar.awaiting.loaded_results import LoadedResults
from dagmar.errors import CallFailed, Cancelled, PipelineError
from dagmar.runtime import cancellation, exceptions, values

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from dagmar.awaiting.signals import Signal
    from dagmar.awaiting.unwinding import Handlers


class Function(Protocol):
    """The running function that a reference belongs to."""

    root: Scope
    handlers: Handlers
    loaded: LoadedResults

    @property
    def dispatcher(self) -> Dispatcher: ...

    def encoder(self) -> Inputs: ...

    def send(self, steps: list[Step]) -> list[Call]: ...

    def cancel(self, steps: list[Step]) -> bool: ...


class _Outcome(NamedTuple):
    value: Any = None
    error: Exception | None = None


class CallFuture:
    def __init__(self, function: Function, reference: Reference) -> None:
        self._function = function
        # Without a cycle, a large value is freed as soon as its reference is.
        self._reference = weakref.ref(reference)
        self._value = _awaited_value(function, reference)
        self._steps = self._value.steps

        self._sent_calls: list[Call] | None = None
        self._outcome: _Outcome | None = None
        self._is_polled = False
        self._signals: dict[AbstractEventLoop, Signal] = {}
        self._callbacks: dict[Callable[..., Any], Callable[..., Any]] = {}

    def __await__(self) -> Generator[Any, None, Any]:
        yield from self._awaited_signal().__await__()
        return self.result()

    def result(self, timeout: None = None) -> Any:
        if timeout is not None:
            raise PipelineError(
                "`result` takes no timeout; write `task.options(timeout=...)`, or use"
                " `asyncio.wait_for` in an `async def`"
            )
        outcome = self._wait()
        if outcome.error is not None:
            raise outcome.error
        return outcome.value

    def exception(self) -> BaseException | None:
        return self._wait().error

    def done(self) -> bool:
        dispatcher = self._function.dispatcher
        # A function that polls must release its CPUs. The call does not count as awaited, so it is
        # neither cancelled nor is its failure ignored when the function returns.
        if loops.running():
            self._signal()
        elif self._is_polled:
            dispatcher.poll()
        else:
            self._is_polled = True
            dispatcher.watch(self._calls(), lambda: None, None)
        return dispatcher.error is not None or self._has_ended() or self.cancelled()

    def cancel(self, msg: object = None) -> bool:
        if (loop := loops.running()) in self._signals:
            return self._signals[loop].cancel(msg)
        return self._function.cancel(self._steps)

    def cancelled(self) -> bool:
        if any(signal.cancelled() for signal in self._signals.values()):
            return True
        return any(call.state is State.CANCELLED for call in self._calls())

    def get_loop(self) -> AbstractEventLoop:
        import asyncio

        return asyncio.get_running_loop()

    def add_done_callback(self, callback: Callable[..., Any], *, context: Any = None) -> None:
        reference = self._reference()

        def call_with_reference(_signal: object) -> None:
            self._callbacks.pop(callback, None)
            callback(reference)

        wrapper = self._callbacks.setdefault(callback, call_with_reference)
        # Given None, asyncio would use the context of whatever ends the call.
        context = copy_context() if context is None else context
        self._awaited_signal().add_done_callback(wrapper, context=context)

    def remove_done_callback(self, callback: Callable[..., Any]) -> int:
        wrapper = self._callbacks.pop(callback, None)
        return self._signal().remove_done_callback(wrapper) if wrapper else 0

    def _calls(self) -> list[Call]:
        if self._sent_calls is None:
            self._sent_calls = self._function.send(self._steps)
        return self._sent_calls

    def _mark_awaited(self) -> None:
        self._function.dispatcher.table.mark_awaited(self._calls())

    def _has_ended(self) -> bool:
        return all(call.has_ended for call in self._calls())

    def _signal(self) -> Signal:
        from dagmar.awaiting.signals import Signal

        loop = self.get_loop()
        if loop not in self._signals:
            signal = Signal(loop, partial(self._function.cancel, self._steps))
            dispatcher = self._function.dispatcher
            with dispatcher.about_to_wait():
                dispatcher.watch(self._calls(), signal.wake, loop)
            self._signals[loop] = signal
        return self._signals[loop]

    def _awaited_signal(self) -> Signal:
        signal = self._signal()
        self._mark_awaited()
        return signal

    def _wait(self) -> _Outcome:
        if self._outcome is None:
            try:
                self._outcome = self._load() if self._block() else None
            except Exception as error:
                # asyncio calls `exception` from callbacks, where raising would make `gather` hang.
                self._outcome = _Outcome(error=error)
                if isinstance(error, CallFailed):
                    self._function.handlers.note_failure(error)
        if self._outcome is None:
            import asyncio
            import concurrent.futures

            if loops.running():
                raise asyncio.CancelledError
            raise Cancelled if cancellation.is_requested() else concurrent.futures.CancelledError
        return self._outcome

    def _block(self) -> bool:
        """Returns false if the call is cancelled."""
        dispatcher = self._function.dispatcher
        with dispatcher.about_to_wait():
            if self.cancelled():
                return False
            self._mark_awaited()
            if not self._has_ended():
                dispatcher.block(self._calls())
        return not self.cancelled()

    def _load(self) -> _Outcome:
        raise_failure(self._calls())
        dispatcher = self._function.dispatcher
        with dispatcher.fetching():
            return _Outcome(self._value.load(dispatcher.table, self._function.loaded))


def raise_failure(calls: list[Call]) -> None:
    """Raises the exception of the first call that has failed, if any."""
    for call in calls:
        if call.state is State.FAILED:
            delivery = call.delivery
            assert delivery is not None
            step = delivery.step or call.steps[-1].base_name
            failure = CallFailed(f"`{step}` failed: {delivery.reason or delivery.status}")
            failure.step = step
            failure.is_unknown = delivery.status == "unknown"
            raise exceptions.restore(failure, delivery.exception, delivery.last_lines)


def _awaited_value(function: Function, reference: Reference) -> _Output | _Expression:
    node = node_of(reference)
    if isinstance(node, Variable) and node.step is not None and node.scope is function.root:
        return _Output(node.step, node)
    return _Expression(function.encoder(), reference)


class _Output:
    """One whole output of a call, which is what most references stand for."""

    def __init__(self, step: Step, variable: Variable) -> None:
        # This keeps the output from being renamed or split.
        step.has_dependents = True
        self.steps = [step]
        self._variable = variable

    def load(self, table: CallTable, loaded: LoadedResults) -> Any:
        value = loaded.load(self._variable, table.output(self.steps[0], self._variable.name))
        return loaded.keep(self._variable, value)


class _Expression:
    """Is evaluated like the argument of a step, so it may combine several calls."""

    def __init__(self, inputs: Inputs, reference: Reference) -> None:
        self._inputs = inputs
        self._encoded = as_plain_json(inputs.encode(reference, "result"))
        self.steps = list(inputs.step.needs.values())
        #: Whether each part of the value is None on its own if its step is skipped.
        self._has_separate_parts = pipeline_result(reference) is not None

    def load(self, table: CallTable, loaded: LoadedResults) -> Any:
        source = _Results(table, self._inputs, loaded)
        if source.is_skipped() and not self._has_separate_parts:
            return None
        value = values.decode(self._encoded, source)
        # The score of each model in a search must not keep all models in memory.
        if type(value) in values.SCALAR_TYPES:
            return value
        is_first = all(loaded.keep(variable, it) is it for variable, it in source.used.items())
        # Otherwise, another thread has loaded one of the results in the meantime.
        return value if is_first else self.load(table, loaded)


class _Results:
    """The `values.Source` for an expression over the results of calls."""

    def __init__(self, table: CallTable, inputs: Inputs, loaded: LoadedResults) -> None:
        self._table = table
        self._step = inputs.step
        self._variables = inputs.variables
        self._loaded = loaded
        self.used: dict[Variable, Any] = {}

    def is_skipped(self) -> bool:
        """Whether `dg.when` has skipped a step that the value comes from."""
        sources = self._step.producers or self._step.needs
        return not all(map(self._table.has_run, sources.values()))

    def parameter(self, name: str) -> Any:
        variable = self._variables[name]
        if variable not in self.used:
            self.used[variable] = self._loaded.load(variable, self._output(name))
        return self.used[variable]

    def stored(self, name: str) -> Any:
        return self._output(name).resolved()

    def path(self, reference: dict[str, Any]) -> Any:
        raise AssertionError("the constants of an expression are still on this machine")

    pickle = path

    def _output(self, alias: str) -> Any:
        variable = self._variables[alias].name
        return self._table.output(self._step.producers[variable], variable)
