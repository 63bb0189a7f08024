"""Events that steps send to the program that has started their run, while they run."""

from __future__ import annotations

import json
import subprocess
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import closing
from typing import Any

from dagmar import _program

#: Begins an event in the output of a step, as in text sequences of JSON.
MARK = "\x1e"

#: Lines of output are at most this long.
_LINE_BYTES_MAX = 1 << 20


class Reader:
    """Finds events among the lines `STEP | TEXT` that a run prints."""

    def __init__(self) -> None:
        #: The begin of long events, by the text that stands before their other parts.
        self._begun: dict[str, str] = {}

    def read(self, line: str) -> Any:
        """The event that a line ends, behind the path of its step, or None."""
        head, mark, text = line.partition(MARK)
        # The step may have written other text before the event.
        known = head.partition(" | ")[0] + " + "
        if not mark:
            known = next((one for one in self._begun if line.startswith(one)), "")
            text = self._begun.pop(known, "") + line[len(known) :]
        if not known:
            return None
        if not text.endswith("}\n"):
            self._begun[known] = text.removesuffix("\n")
            return None
        return known.removesuffix(" + "), json.loads(text)


async def stream(
    words: Sequence[str], sent: str, ended: Callable[[int, Any], object], with_source: bool
) -> AsyncIterator[Any]:
    """Runs the program, and yields the events of all steps. `ended` gets its exit code and its
    answer."""
    import asyncio

    # A process of asyncio complains if its loop ends first, as it may after `break`.
    with _program.file_of(sent) as given:
        environment = _program.environment()
        child = subprocess.Popen(words, stdin=given, stdout=subprocess.PIPE, env=environment)
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader(_LINE_BYTES_MAX)
    reader, answer = Reader(), ""
    try:
        protocol = asyncio.StreamReaderProtocol(lines)
        pipe, _ = await loop.connect_read_pipe(lambda: protocol, child.stdout)
        with closing(pipe):
            async for line in lines:
                text = line.decode("utf-8", "replace")
                # The run log follows the output of the steps.
                if text == "{\n":
                    answer = text + (await lines.read()).decode()
                elif (event := reader.read(text)) is not None:
                    yield event if with_source else event[1]
    except BaseException:
        # The caller has left before the end, which cancels the run.
        child.terminate()
        raise
    finally:
        code = await asyncio.shield(loop.run_in_executor(None, child.wait))
    ended(*_program.read(code, answer))
