"""Loads the function of a step with `concurrency`, and then runs its items as they arrive.

The first item is that of the command line. The supervisor sends the others once the function is
loaded. It also keeps their time limits, because an item can block this process.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import re
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from dagmar.runtime import (
    attempt,
    calls,
    cancellation,
    event_loop,
    item_local,
    outputs,
    parameters,
    process_title,
    resident,
    results,
    runner,
    stacks,
    tracing,
)
from dagmar.runtime.concurrency import isolation
from dagmar.runtime.concurrency.connection import Connection
from dagmar.runtime.concurrency.item import Item, ItemCancelled
from dagmar.runtime.concurrency.loop import SharedLoop
from dagmar.runtime.gpus import driver
from dagmar.runtime.parameters import ARGUMENTS, ENVIRONMENT, INPUTS

#: The variables with paths that only one item uses.
_OWN_PATHS = (b"DAGMAR_CHECKPOINT", b"DAGMAR_METRICS", b"DAGMAR_OUTPUT", b"DAGMAR_SCRATCH")
_PARAMETER_FILES = (b"DAGMAR_LISTS", b"DAGMAR_PARAMETERS")
#: The most threads that asyncio would use by default. Each item can have one more.
_SPARE_THREADS = 32
#: As the supervisor writes it for other steps.
_TIMEOUT_HEADING = "dagmar: the step has timed out here:"


def main() -> None:
    program, _, target, aliases, *words = sys.argv
    connection = Connection(resident.take_socket())
    loop = SharedLoop(connection)
    limit = int(ENVIRONMENT[b"DAGMAR_CONCURRENCY"])
    loop.set_default_executor(ThreadPoolExecutor(limit + _SPARE_THREADS))
    event_loop.begin_sharing(loop)
    isolation.install(connection)

    process = _Process(connection, loop, program, target, words)
    runner.set_up_process(aliases)
    process_title.set_to_step(re.sub(rb"\[\d+\]", b"[*]", ENVIRONMENT[b"DAGMAR_STEP"]))
    try:
        cancellation.call(process.load)
    except Exception as error:
        runner.print_failure(error)
        sys.exit(1)

    event_loop.activate()
    process.serve()
    calls.unload()
    event_loop.end_sharing()


class _Process:
    def __init__(
        self, connection: Connection, loop: SharedLoop, program: str, target: str, words: list[str]
    ) -> None:
        self._connection = connection
        self._loop = loop
        self._program = program
        self._target = target
        self._pid = os.getpid()
        self._function: Any = None

        # These describe the latest item. The supervisor sends only what differs for the next.
        self._words = words
        self._variables: dict[bytes, bytes] = {}
        self._arguments = ENVIRONMENT.get(ARGUMENTS)
        parameters.unset_variable(ARGUMENTS)

        # These describe the running items, by fence. The loop itself keeps no task alive.
        self._items: dict[int, Item] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._attempts: dict[int, attempt.Attempt] = {}

    def load(self) -> None:
        """Imports and constructs the function. What that starts belongs to no item."""
        self._begin_attempt()
        event_loop.activate()
        self._function = runner.resolve(self._target)
        calls.load(self._function)
        tracing.end_startup()

    def serve(self) -> None:
        """Runs items until the supervisor has no more."""
        self._connection.receive_probe()
        self._variables = dict(ENVIRONMENT)
        # Code outside of any item must not pass for the first one.
        for name in (*_OWN_PATHS, *_PARAMETER_FILES):
            parameters.unset_variable(name)
        parameters.reset()
        item_local.is_shared_process = True

        first = self._start_item()
        self._connection.send_loaded(first.fence)
        self._loop.add_reader(self._connection.socket, self._on_readable)
        # A task that belongs to no item can end the loop with `sys.exit`.
        with suppress(SystemExit):
            self._loop.run_forever()
        if self._items:
            # An exit with 0 would report an unfinished item as a success.
            sys.exit("dagmar: the event loop was stopped while items were running")

    def _on_readable(self) -> None:
        messages = self._connection.receive()
        if messages is None:
            self._loop.remove_reader(self._connection.socket)
            self._loop.stop()
            return

        for head, *strings in messages:
            if head not in (b"cancel", b"timeout"):
                self._apply_changes(command_line=strings[: int(head)], changes=strings[int(head) :])
                self._start_item()
            elif item := self._items.get(int(strings[0])):
                if head == b"timeout":
                    item.timeout_stack = stacks.describe_task(self._tasks[item.fence])
                item.stop(ItemCancelled())

    def _apply_changes(self, command_line: list[bytes], changes: list[bytes]) -> None:
        if command_line:
            self._words = resident.returns_in(command_line, self._program)
        for change in changes:
            name, is_set, value = change.partition(b"=")
            if name == ARGUMENTS:
                self._arguments = value if is_set else None
            elif is_set:
                self._variables[name] = value
            else:
                self._variables.pop(name, None)
            # The variable differs between items, so the process as a whole has no value for it.
            if name in ENVIRONMENT:
                parameters.unset_variable(name)

    def _start_item(self) -> Item:
        item = Item(dict(self._variables))
        context = contextvars.copy_context()
        context.run(item_local.CURRENT.set, item)
        returns = context.run(self._begin_attempt)

        self._items[item.fence] = item
        self._attempts[item.fence] = context.run(attempt.current)
        self._tasks[item.fence] = context.run(self._loop.create_task, self._run(item, returns))
        self._tasks[item.fence].set_name(os.fsdecode(item.variables[b"DAGMAR_STEP"]))
        return item

    def _begin_attempt(self) -> results.Returns:
        if self._arguments is not None:
            INPUTS.provide(self._arguments.decode())
        return attempt.begin(self._words, function=True)

    async def _run(self, item: Item, returns: results.Returns) -> None:
        # The function may change its variables.
        given = dict(item.variables)
        if tracing.IS_TRACED:
            tracing.begin_concurrent_item(os.fsdecode(given[resident.TRACE_REPORT]))

        exit_code = 1
        try:
            exit_code = await self._call_function(item, returns)
            if os.getpid() != self._pid:
                # The function has forked, and this is its child.
                os._exit(exit_code)
            # Any of the items may have broken it. After a crash, each runs again by itself.
            if exit_code != 0 and driver.has_unusable_context():
                resident.flush_streams()
                os._exit(exit_code)
            # A retry must not overlap this attempt. If a thread hangs, the process is killed.
            if item.stop_reason is not None:
                await item.join_threads()
        finally:
            self._end_item(item, given, exit_code)

    async def _call_function(self, item: Item, returns: results.Returns) -> int:
        """Returns the code with which a process of its own would exit."""
        try:
            try:
                runner.record_cold_start()
                records = await item.call(
                    lambda: calls.run_async(self._function, self._target, returns)
                )
                outputs.append(records)
            finally:
                runner.record_variables()
        except SystemExit as exit_:
            return resident.exit_code_of(exit_.code)
        except BaseException as error:
            # Any item can have closed the standard streams.
            with suppress(ValueError):
                if item.timeout_stack:
                    print(f"\n{_TIMEOUT_HEADING}", file=sys.stderr)
                    print(textwrap.indent(item.timeout_stack, "  "), file=sys.stderr, flush=True)
                # The supervisor reports why it has cancelled an item.
                if item.stop_reason is None or not isinstance(error, ItemCancelled):
                    runner.print_failure(error)
            return 1
        return 0

    def _end_item(self, item: Item, variables: dict[bytes, bytes], exit_code: int) -> None:
        del self._items[item.fence]
        del self._tasks[item.fence]
        ended = self._attempts.pop(item.fence)
        item.has_ended = True
        item.locals.clear()

        if tracing.IS_TRACED:
            own = ended.inputs.difference(*(other.inputs for other in self._attempts.values()))
            own.update(os.fsdecode(variables[name]) for name in _OWN_PATHS if name in variables)
            tracing.end_concurrent_item(os.fsdecode(variables[resident.TRACE_REPORT]), own)
        self._connection.send_finished(item.fence, exit_code)
