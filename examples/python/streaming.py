"""Streams events from a running step: `python examples/python/streaming.py` prints each word."""

import asyncio

import dagmar as dg


@dg.task
async def answer(question: str):
    for word in f"You asked: {question}".split():
        yield {"type": "word", "text": word}
        await asyncio.sleep(0.05)
    yield {"type": "done"}


@dg.pipeline
def chat(question: str):
    answer(question)


async def main() -> None:
    async for event in chat.stream("What is a graph?"):
        print(event.get("text", "(end)"))


if __name__ == "__main__":
    asyncio.run(main())
