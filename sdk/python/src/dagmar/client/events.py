"""Streams the events that steps emit to the program that started their run."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import closing
from typing import Any

from dagmar.client import binary
from dagmar.runtime.outputs import RECORD_SEPARATOR

_MAX_LINE_BYTES = 1 << 20


class _Parser:
    """Extracts events from the `STEP | TEXT` lines of a run.

    A long line continues in further lines of the form `STEP + TEXT`.
    """

    def __init__(self) -> None:
        #: Incomplete events, by the prefix of their continuation lines.
        self._partial: dict[str, str] = {}

    def feed(self, line: str) -> tuple[str, Any] | None:
        """Returns the step path and the event, if the line completes one."""
        head, separator, text = line.partition(RECORD_SEPARATOR)
        if separator:
            # The step may have printed other text before the event.
            prefix = head.partition(" | ")[0] + " + "
        else:
            prefix = next((prefix for prefix in self._partial if line.startswith(prefix)), "")
            if not prefix:
                return None
            text = self._partial.pop(prefix) + line[len(prefix) :]
        if not text.endswith("}\n"):
            self._partial[prefix] = text.removesuffix("\n")
            return None
        return prefix.removesuffix(" + "), json.loads(text)


async def stream(
    command: Sequence[str],
    stdin: str,
    on_exit: Callable[[binary.Response], object],
    with_source: bool,
    hashes: Mapping[str, str] | None,
) -> AsyncIterator[Any]:
    """Runs a command and yields the events of all steps. `on_exit` gets its response."""
    with binary.comparing_globals(hashes) as flags:
        # Not an asyncio subprocess: that warns if its loop ends first, as it may after `break`.
        with binary.temporary_file(stdin) as input_file:
            env = binary.environment()
            process = subprocess.Popen(
                [*command, *flags], stdin=input_file, stdout=subprocess.PIPE, env=env
            )
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(_MAX_LINE_BYTES)
        parser, response = _Parser(), ""
        try:
            protocol = asyncio.StreamReaderProtocol(reader)
            pipe, _ = await loop.connect_read_pipe(lambda: protocol, process.stdout)
            with closing(pipe):
                async for data in reader:
                    line = data.decode("utf-8", "replace")
                    # The run log follows the output of the steps.
                    if line == "{\n":
                        response = line + (await reader.read()).decode()
                    elif (event := parser.feed(line)) is not None:
                        yield event if with_source else event[1]
        except BaseException:
            # The consumer stopped early, which cancels the run.
            process.terminate()
            raise
        finally:
            code = await asyncio.shield(loop.run_in_executor(None, process.wait))
    on_exit(binary.Response.parse(code, response))
