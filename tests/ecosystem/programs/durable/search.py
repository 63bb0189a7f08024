"""A seeded Optuna search with three trials at a time. Each suggestion depends on the order in which
the earlier trials have ended."""

import asyncio

import dagmar as dg
import httpx
import optuna

TRIALS, PARALLEL = 40, 3


def loss(x: float) -> float:
    return (x - 2) ** 2


def new_study() -> optuna.Study:
    return optuna.create_study(sampler=optuna.samplers.TPESampler(seed=0, n_startup_trials=4))


@dg.task(reuse=True)
def fit(url: str, x: float) -> float:
    httpx.get(f"{url}/{x}", timeout=None)
    return loss(x)


@dg.dynamic
async def tune(url: str) -> dict:
    study, events = new_study(), []

    async def search() -> None:
        while len(study.trials) < TRIALS:
            trial = study.ask()
            events.append("ask")
            study.tell(trial, await fit(url, trial.suggest_float("x", -10, 10)))
            events.append(trial.number)

    await asyncio.gather(*(search() for _ in range(PARALLEL)))
    return {"events": events, "losses": [trial.value for trial in study.trials]}


@dg.pipeline
def flow(url: str):
    return tune(url)


def in_plain_python(events: list) -> list:
    """The losses of a search whose trials start and end in the given order."""
    study, points = new_study(), []
    for event in events:
        if event == "ask":
            points.append(study.ask().suggest_float("x", -10, 10))
        else:
            study.tell(event, loss(points[event]))
    return [trial.value for trial in study.trials]
