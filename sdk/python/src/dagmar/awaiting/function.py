"""One attempt of a dynamic function, from its first line to its result."""

from __future__ import annotations

import inspect
import os
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dagmar.authoring.context import BUILDER
from dagmar.authoring.graph import Step, has_references
from dagmar.authoring.references import Completion, Reference, Variable, computed, hint_of, node_of
from dagmar.awaiting import loops, unwinding
from dagmar.awaiting.builder import FunctionBuilder
from dagmar.awaiting.call_table import Call, CallTable
from dagmar.awaiting.definition_cache import DefinitionCache
from dagmar.awaiting.dispatcher import Dispatcher
from dagmar.awaiting.loaded_results import LoadedResults
from dagmar.awaiting.process_state import ProcessState
from dagmar.errors import Cancelled, PipelineError, StepError
from dagmar.runtime import cancellation, results, step_channel
from dagmar.runtime.values import Encoder, Link

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Task


@dataclass(frozen=True)
class Encoded(Link):
    """JSON in which values are already encoded."""

    json: Any

    def _encode(self, encoder: Encoder) -> Any:
        return self.json


class RunningFunction(FunctionBuilder):
    """A builder that sends its steps to the engine whenever the function waits."""

    def __init__(
        self, context: Mapping[str, Any], functions: dict[str, Callable[..., Any]] | None
    ) -> None:
        super().__init__(context, functions)
        self._output = context["output"]
        self._process = os.getpid()
        self._thread = threading.current_thread()
        self._cleanup = ExitStack()
        self._dispatcher: Dispatcher | None = None
        self._definitions = DefinitionCache(self, self.adapted)
        self._opening = threading.Lock()
        #: The event loops on which tasks were called, and whether each is about to send its steps.
        self._loops: dict[AbstractEventLoop, bool] = {}
        self._has_body_ended = False
        #: The steps that were added in reaction to a stop, and the asyncio tasks that did so.
        self._cleanup_steps: set[Step] = set()
        self._cleanup_tasks: set[Task[Any]] = set()
        self.handlers = unwinding.Handlers()
        self.loaded = LoadedResults()
        #: None in an inline run, whose tasks share this process.
        self._initial_state: ProcessState | None = None

    def run(self, body: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Returns the result; None if a step of the generated section will overwrite it."""
        if self.functions is None:
            self._initial_state = ProcessState(body)

        # In an inline run, the threads that already exist belong to the rest of the program.
        sharing = BUILDER.sharing_with_threads(self, includes_existing=self.functions is None)
        with self._cleanup, sharing, unwinding.ignoring_caller(), self._reporting_exception():
            try:
                result = self.trace(body, *args, **kwargs)
                if inspect.iscoroutine(result):
                    import asyncio

                    result = asyncio.run(self._await_body(result))
            finally:
                self._has_body_ended = True
                if cancellation.is_requested():
                    self._finish_cleanup()

            if cancellation.is_requested():
                raise Cancelled
            if self.has_waited or step_channel.has_earlier_calls():
                return self._finish_calls(result)
            if not has_references(self, result):
                return result
            self.export(result, self._output, none_if_skipped=False)
            return None

    @contextmanager
    def _reporting_exception(self) -> Iterator[None]:
        try:
            yield
        except (MemoryError, KeyboardInterrupt):
            # The function was not at fault, so it replays like one that is lost.
            raise
        except BaseException as error:
            has_calls = self.has_waited or step_channel.has_earlier_calls()
            if has_calls and os.getpid() == self._process and not cancellation.is_requested():
                with suppress(StepError):
                    dispatcher = self.dispatcher
                    if dispatcher.error is None:
                        with dispatcher.changing() as table:
                            table.report_exception(
                                self.handlers.step_that_handled(error),
                                self.handlers.steps_after_failure(error),
                            )
            raise

    @property
    def dispatcher(self) -> Dispatcher:
        if os.getpid() != self._process:
            raise PipelineError("a child process cannot wait for a task; use threads or asyncio")
        return self._dispatcher or self._ensure_dispatcher()

    def _ensure_dispatcher(self) -> Dispatcher:
        with self._opening:
            if self._dispatcher is None:
                dispatcher = self._open_dispatcher()
                self._cleanup.callback(dispatcher.close)
                self.has_waited = True
                self._dispatcher = dispatcher
            return self._dispatcher

    def check_imported_task(self, task: Any) -> None:
        if self._initial_state is not None:
            self._initial_state.check_globals(task)

    def future_of(self, reference: Reference) -> Any:
        from dagmar.awaiting.futures import CallFuture

        self._check_top_level()
        if self.ignored_handler is not None and self.ignored_handler.is_in_pipeline:
            raise PipelineError(self.ignored_handler.problem)
        self.ignored_handler = None
        return CallFuture(self, reference)

    def check_handlers(self) -> None:
        # After a wait, the calls have run, and `_finish_calls` has warned.
        if not self.has_waited:
            super().check_handlers()

    def add_bare_step(self, name: str, keys: Mapping[str, Any]) -> Step:
        if self._initial_state is not None and "command" in keys:
            self._initial_state.check_environment(name, keys)
        if loop := loops.running():
            self._send_when_suspended(loop)
        step = super().add_bare_step(name, keys)
        if cancellation.is_cleaning_up():
            self._cleanup_steps.add(step)
            if loop and sys.exc_info()[1] and (task := sys.modules["asyncio"].current_task()):
                self._cleanup_tasks.add(task)
        if step.scope is self.root:
            self.handlers.note(step)
        return step

    def pipeline_result(self, result: Any, steps: list[Step]) -> Any:
        if isinstance(result, Reference) or not (loops.running() and self.is_at_top_level):
            return result
        # `await` needs one object, also if the pipeline returns several references or a constant.
        unconditional = Reference(Completion([step for step in steps if not step.is_skippable]))
        return computed("pipeline_result", result, unconditional, hint=hint_of(result))

    def send(self, steps: list[Step]) -> list[Call]:
        """Starts all calls that this thread has made, and returns those of `steps`."""
        if self._cleanup_steps:
            self.dispatcher.ask_to_clean_up()
        with self.dispatcher.changing() as table:
            for call in self._add_calls(steps):
                self._start(table, call)
            return table.calls_of(steps)

    def _start(self, table: CallTable, call: Call) -> None:
        if call.has_ended:
            return
        if not cancellation.is_requested():
            table.start(call)
        elif call.steps[-1] in self._cleanup_steps:
            self.dispatcher.start_cleanup_call(call)
        else:
            self.dispatcher.refuse(call, "was not called, because the function is being stopped")

    def cancel(self, steps: list[Step]) -> bool:
        """Cancels the calls of these steps. Returns false if they had already ended."""
        # asyncio cancels whatever is left when a function fails or is stopped. The engine decides
        # about the calls then, because the next attempt may join them.
        if self._has_body_ended or self.dispatcher.error:
            return False
        if cancellation.is_requested() and self._cleanup_steps.isdisjoint(steps):
            return False
        if self._cleanup_steps:
            self.dispatcher.ask_to_clean_up()
        with self.dispatcher.changing() as table:
            added = self._add_calls(steps)
            unfinished = [call for call in table.calls_of(steps) if not call.has_ended]
            for call in unfinished:
                table.cancel(call)
            for call in added:
                self._start(table, call)
        return bool(unfinished)

    def _open_dispatcher(self) -> Dispatcher:
        if not step_channel.can_call():
            raise PipelineError(
                "this step cannot wait for tasks, because it has no connection to its worker; run"
                " the function without an executor plugin, or return the reference instead"
            )
        if self.functions is None:
            return Dispatcher(self._thread)
        from dagmar.awaiting.inline import InlineDispatcher

        return InlineDispatcher(self._thread)

    def _check_top_level(self) -> None:
        if not self.is_at_top_level:
            raise PipelineError(
                "cannot wait inside a `@dg.pipeline`, `dg.when`, `dg.cond`, `dg.catch` or"
                " `dg.loop`; use `@dg.dynamic` with `if`, `try` or `while` instead"
            )

    def _add_calls(self, needed: list[Step]) -> list[Call]:
        self._check_top_level()
        calls = []
        for steps in self.take_calls(needed):
            definition = self._definitions.definition_of(steps)
            calls.append(self.dispatcher.table.add(steps, definition))
        return calls

    def adapted(self, document: dict[str, Any]) -> dict[str, Any]:
        """The document for the engine, which differs in an inline run."""
        if self.functions is None:
            return document
        from dagmar.client import inline

        return inline.adapt(document)

    def _send_when_suspended(self, loop: AbstractEventLoop) -> None:
        """Like an asyncio task, a call starts when its coroutine next awaits anything."""

        def send() -> None:
            self._loops[loop] = False
            if self.root.steps and not self._has_body_ended:
                # The dispatcher keeps the error, and raises it in the function.
                with suppress(Exception, Cancelled):
                    self.send([])

        if loop not in self._loops:
            self._cleanup.enter_context(loops.tasks_from_futures(loop))
        if not self._loops.get(loop):
            self._loops[loop] = True
            loop.call_soon(send)

    async def _await_body(self, body: Coroutine[Any, Any, Any]) -> Any:
        try:
            return await cancellation.cancellable(body)
        finally:
            # `gather` raises when its first coroutine has ended, and `asyncio.run` would then
            # interrupt the cleanup of the others.
            asyncio = sys.modules["asyncio"]
            if others := self._cleanup_tasks - {asyncio.current_task()}:
                await asyncio.wait(others)
            self._has_body_ended = True
            if self._dispatcher is not None:
                self._dispatcher.table.note_end_of_body()

    def _finish_cleanup(self) -> None:
        """Waits for the calls since the stop. The end of the step would cancel them."""
        if self._cleanup_steps:
            self.send(self.unsent_steps())
            with self.dispatcher.changing() as table:
                calls = table.unfinished()
            self.dispatcher.block(calls)

    def _finish_calls(self, result: Any) -> Any:
        """Waits for the result and for all calls that nothing has awaited."""
        from dagmar.awaiting.futures import raise_failure

        if self.ignored_handler is not None and self.ignored_handler.is_in_pipeline:
            raise PipelineError(self.ignored_handler.problem)
        if self.ignored_handler is not None and not self.ignored_handler.is_cleanup:
            results.warn(self.ignored_handler.problem)

        variable = self._variable_for(result)
        self.send(self.unsent_steps())
        table = self.dispatcher.table
        result_calls = table.calls_of([variable.step]) if variable and variable.step else []
        calls = [*table.never_awaited(), *result_calls]
        self.dispatcher.block(calls)
        raise_failure(calls)

        if variable is None or variable.step is None:
            return result
        if result_calls[0].delivery is None:
            raise PipelineError("the function has returned the result of a call that it cancelled")
        value = table.output(variable.step, variable.name)
        return None if value is None else Encoded(value.resolved())

    def _variable_for(self, result: Any) -> Variable | None:
        """The output that has the whole result, so that this process need not fetch its parts."""
        if not has_references(self, result):
            return None
        node = node_of(result)
        if isinstance(node, Variable) and node.scope is self.root:
            return node
        return self.evaluate(result, "result")
