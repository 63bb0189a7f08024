"""An evaluation that sends prompts to a slow server while they are still being produced."""

import time
from collections.abc import Iterator
from dataclasses import dataclass

import dagmar as dg
import httpx

PROMPTS = 120


@dataclass
class Verdict:
    prompt: str
    score: int


def all_prompts() -> list[str]:
    return [f"prompt-{number**3}" for number in range(PROMPTS)]


@dg.task
def prompts() -> Iterator[str]:
    for prompt in all_prompts():
        time.sleep(0.1)
        yield prompt


@dg.task(concurrency=20)
async def judge(prompt: str, url: str) -> Verdict:
    async with httpx.AsyncClient(timeout=None) as client:
        response = await client.get(f"{url}/{prompt}")
    return Verdict(prompt, int(response.text))


@dg.task(reuse=True)
def describe(verdict: Verdict) -> str:
    return f"{verdict.prompt}: {verdict.score}"


@dg.pipeline
def flow(url: str):
    return describe.map(judge.map(prompts(), url=url, stream=True), stream=True)


def in_plain_python(url: str) -> list[str]:
    with httpx.Client(base_url=url) as client:
        return [f"{prompt}: {client.get(prompt).text}" for prompt in all_prompts()]
