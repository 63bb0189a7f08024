"""The model, which knows nothing of Dagmar. The last column of a row is 1 if the customer left."""

from collections.abc import Iterator

import numpy as np
from sklearn.model_selection import cross_val_score
from sklearn.svm import SVC


def validate(rows: np.ndarray, settings: dict) -> float:
    return float(cross_val_score(SVC(**settings), rows[:, :-1], rows[:, -1], cv=3).mean())


def fit(rows: np.ndarray, settings: dict) -> SVC:
    return SVC(**settings).fit(rows[:, :-1], rows[:, -1])


def batches(rows: np.ndarray) -> Iterator[np.ndarray]:
    yield from np.array_split(rows, 4)


def check(rows: np.ndarray, model: SVC) -> np.ndarray:
    """Returns for each row whether the model is right about it."""
    return model.predict(rows[:, :-1]) == rows[:, -1]


def at_risk(rows: np.ndarray, model: SVC) -> list[int]:
    """Returns the five customers who are most likely to leave."""
    return np.argsort(-model.decision_function(rows[:, :-1]))[:5].tolist()
