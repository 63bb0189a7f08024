"""`lightning`. A module of that name would hide the package."""

import dagmar as dg
from torch import Tensor

import lightning_work


@dg.task
def make_features(n: int) -> Tensor:
    return lightning_work.make_features(n)


@dg.task
def standardize(x: Tensor) -> Tensor:
    return lightning_work.standardize(x)


@dg.task
def train(x: Tensor) -> dict[str, Tensor]:
    return lightning_work.train(x)


@dg.task
def predict(weights: dict[str, Tensor], x: Tensor) -> Tensor:
    return lightning_work.predict(weights, x)


@dg.task
def count_correct(predictions: Tensor, x: Tensor) -> int:
    return lightning_work.count_correct(predictions, x)


@dg.pipeline
def flow(n: int) -> int:
    x = standardize(make_features(n))
    return count_correct(predict(train(x), x), x)
