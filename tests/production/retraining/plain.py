"""The oracle: computes the example's results from `exports/`, without Dagmar or the example's code.

The argument is the last day of January whose model can be promoted.
"""

import json
import sys

import numpy as np
import optuna
from sklearn.model_selection import cross_val_score
from sklearn.svm import SVC


def read(*days: int) -> tuple[np.ndarray, np.ndarray]:
    rows = np.vstack([np.loadtxt(f"exports/2026-01-0{day}.csv", delimiter=",") for day in days])
    return rows[:, :-1], rows[:, -1]


def search(features: np.ndarray, labels: np.ndarray) -> SVC:
    space = {
        "C": optuna.distributions.FloatDistribution(0.1, 100, log=True),
        "gamma": optuna.distributions.FloatDistribution(0.01, 1, log=True),
    }
    sampler = optuna.samplers.TPESampler(seed=0, n_startup_trials=2)
    study = optuna.create_study(direction="maximize", sampler=sampler)
    for _ in range(3):
        for trial in [study.ask(space), study.ask(space)]:
            study.tell(trial, cross_val_score(SVC(**trial.params), features, labels, cv=3).mean())
    return SVC(**study.best_params).fit(features, labels)


models = {day: search(*read(day - 2, day - 1)) for day in (3, 4, 5)}
accuracies = {day: model.score(*read(day)) for day, model in models.items()}
promoted = max(range(3, int(sys.argv[1]) + 1), key=accuracies.get)
risks = models[promoted].decision_function(read(5)[0])

results = {
    "models": [[model.C, model.gamma, *model.intercept_] for model in models.values()],
    "accuracies": list(accuracies.values()),
    "outreach": np.argsort(-risks)[:5].tolist(),
}
print(json.dumps(results))
