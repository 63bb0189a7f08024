"""A pipeline in Python, whose steps pass objects and files. One item of its map can fail."""

import os
import urllib.request
from fractions import Fraction
from pathlib import Path

import dagmar as dg

#: More than fits into the arguments of an ECS task.
SHARDS = [f"measurements/2026/station-in-Tromsø-{index:04}.csv" for index in range(250)]


@dg.task(cache=True)
def load(shards: list[str]) -> Fraction:
    return Fraction(len(shards), 3)


@dg.task(secrets=["API_TOKEN"])
def fit(rate: float, share: Fraction, source: str) -> dg.File:
    print("fitting with", os.environ["API_TOKEN"])
    if rate == 0.5:
        try:
            urllib.request.urlopen(source).close()
        except OSError:
            dg.log({"val/loss@1": 94}, step=9)
            raise

    for step in range(3):
        dg.log({"val/loss@1": rate**step}, step=step)
    model = Path(os.environ["DAGMAR_SCRATCH"]) / "modèle #1.txt"
    model.write_text(f"{rate} of {share}")
    return dg.File(model)


@dg.task
def collect(models: list[dg.File]) -> list[str]:
    texts = [Path(model).read_text() for model in models]
    Path("résumé & co.txt").write_text("\n".join(texts))
    dg.put_in_catalog("résumé & co.txt")
    return texts


@dg.pipeline
def sweep(source: str, shards: list[str] = SHARDS) -> list[str]:
    return collect(fit.map([0.25, 0.5], share=load(shards), source=source))
