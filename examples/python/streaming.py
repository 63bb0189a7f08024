"""Streams events from a running step: `python examples/python/streaming.py` prints each word."""

import asyncio

from dagmar import Pipeline, PythonTask


async def answer(question: str):
    for word in f"You asked: {question}".split():
        yield {"type": "word", "text": word}
        await asyncio.sleep(0.05)
    yield {"type": "done", "letters": len(question)}


def count(letters: int):
    print("the question had", letters, "letters")


pipeline = Pipeline(
    [PythonTask("answer", answer, returns=["letters"]), count],
    parameters={"question": "What is a graph?"},
)


async def main() -> None:
    async for event in pipeline.stream():
        print(event.get("text", "(end)"))


if __name__ == "__main__":
    asyncio.run(main())
