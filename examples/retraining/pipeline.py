"""Three daily pipelines. `dagmar deploy . -p exports=DIRECTORY` deploys them."""

import asyncio
from datetime import date

import dagmar as dg
import numpy as np
import optuna

import churn

SEARCH_SPACE = {
    "C": optuna.distributions.FloatDistribution(0.1, 100, log=True),
    "gamma": optuna.distributions.FloatDistribution(0.01, 1, log=True),
}

validate = dg.task(churn.validate, reuse=True)
fit = dg.task(churn.fit)
batches = dg.task(churn.batches)
check = dg.task(churn.check, reuse=True)
at_risk = dg.task(churn.at_risk)


@dg.task
def load(exports: str, day: date) -> np.ndarray:
    return np.loadtxt(f"{exports}/{day}.csv", delimiter=",")


@dg.dynamic
async def search(days: list[np.ndarray]):
    rows = np.concatenate(days)
    # With a seed, a search that loses its worker asks for the same trials, and none runs twice.
    sampler = optuna.samplers.TPESampler(seed=0, n_startup_trials=2)
    study = optuna.create_study(direction="maximize", sampler=sampler)

    for _ in range(3):
        trials = [study.ask(SEARCH_SPACE) for _ in range(2)]
        scores = await asyncio.gather(*(validate(rows, trial.params) for trial in trials))
        for trial, score in zip(trials, scores, strict=True):
            study.tell(trial, score)
    return fit(rows, study.best_params)


@dg.task
def accuracy(checks: list[np.ndarray]) -> float:
    return float(np.concatenate(checks).mean())


@dg.pipeline(
    partition={"day": {"every": "day", "from": "2026-01-01"}}, on={"schedule": "0 2 * * *"}
)
def customers(day: date, exports: str):
    """Loads one day of customers."""
    return load(exports, day)


@dg.pipeline(partition={"day": {"every": "day", "from": "2026-01-03"}})
def train():
    """Finds the best model for the two days before, and evaluates it on this one."""
    model = search(dg.ref("customers", window=2, offset=-1))
    checks = check.map(batches(dg.ref("customers")), model=model, stream=True)
    return accuracy(checks)


@dg.pipeline(partition={"day": {"every": "day", "from": "2026-01-05"}})
def outreach():
    """Lists the customers to call, with the model that is in production."""
    return at_risk(dg.ref("customers"), dg.ref("churn@prod"))
