"""Gives each item its own output and environment variables, which Python keeps for a whole process.

The existing objects are changed instead of replaced, because modules may already refer to them.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, MutableMapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from dagmar.runtime.concurrency.connection import STDERR, STDOUT, Connection
from dagmar.runtime.concurrency.item import Item
from dagmar.runtime.item_local import CURRENT, current_item
from dagmar.runtime.parameters import environment

#: How many arguments of `Popen` come before `env`.
_ENV_POSITION = 10


def install(connection: Connection) -> None:
    """Call it before user code is imported. Nothing changes for code outside of an item."""
    _route_output(sys.stdout, STDOUT, connection)
    _route_output(sys.stderr, STDERR, connection)
    for mapping in (os.environ, os.environb):
        vars(mapping)["_data"] = _CurrentVariables()
    _pass_variables_to_children()
    _pass_item_to_thread_pools()


def _route_output(text: Any, stream: int, connection: Connection) -> None:
    pid = os.getpid()
    buffer = text.buffer
    write_to_pipe = buffer.write

    def write(data: bytes) -> int:
        data = bytes(data)
        item = current_item()
        # The messages of a forked child could land in the middle of ours.
        if item is not None and os.getpid() == pid:
            connection.send_output(stream, item.fence, data)
        else:
            write_to_pipe(data)
            buffer.flush()
        return len(data)

    # Buffered text would be sent when another item is running.
    text.reconfigure(write_through=True)
    buffer.write = write


class _CurrentVariables(MutableMapping[bytes, bytes]):
    """The storage behind `os.environ`."""

    def __getitem__(self, name: bytes) -> bytes:
        return environment()[name]

    def __setitem__(self, name: bytes, value: bytes) -> None:
        environment()[name] = value

    def __delitem__(self, name: bytes) -> None:
        del environment()[name]

    def __iter__(self) -> Iterator[bytes]:
        return iter(list(environment()))

    def __len__(self) -> int:
        return len(environment())


def _pass_variables_to_children() -> None:
    """A child would inherit the variables of the C library, which belong to no item."""
    start: Callable[..., None] = subprocess.Popen.__init__
    system = os.system

    @functools.wraps(start)
    def start_in_item(self: Any, /, *args: Any, **kwargs: Any) -> None:
        has_own = len(args) > _ENV_POSITION or kwargs.get("env") is not None
        if current_item() is not None and not has_own:
            kwargs["env"] = dict(os.environ)
        start(self, *args, **kwargs)

    @functools.wraps(system)
    def system_in_item(command: Any) -> int:
        if current_item() is None:
            return system(command)
        pid = os.posix_spawn("/bin/sh", ["sh", "-c", command], os.environ)
        return os.waitpid(pid, 0)[1]

    subprocess.Popen.__init__ = start_in_item  # type: ignore[method-assign, assignment]
    os.system = system_in_item


def _pass_item_to_thread_pools() -> None:
    """A thread of a pool serves many items, so each job has to name its own."""
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @functools.wraps(submit)
    def submit_in_item(self: Any, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        item = current_item()
        job = submit(self, _call_in_item, item, functools.partial(function, *args, **kwargs))
        if item is not None:
            item.thread_jobs.add(job)
            job.add_done_callback(item.thread_jobs.discard)
        return job

    ThreadPoolExecutor.submit = submit_in_item  # type: ignore[method-assign]


def _call_in_item(item: Item | None, function: Callable[[], Any]) -> Any:
    token = CURRENT.set(item)
    try:
        return function()
    finally:
        CURRENT.reset(token)
