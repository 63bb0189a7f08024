"""A hyperparameter sweep. `python pipeline.py` or `dagmar run` runs it."""

from dataclasses import dataclass

import dagmar as dg
from matplotlib.figure import Figure
from sklearn.datasets import make_classification
from sklearn.model_selection import cross_val_score, learning_curve, train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import SVC


@dataclass
class Trial:
    C: float
    gamma: float
    accuracy: float


def make_model(C: float, gamma: float):
    return make_pipeline(StandardScaler(), SVC(C=C, gamma=gamma))


def plot(trials: list[Trial]) -> dg.File:
    figure = Figure(layout="constrained")
    axes = figure.subplots()
    for gamma in sorted({trial.gamma for trial in trials}):
        points = sorted((trial.C, trial.accuracy) for trial in trials if trial.gamma == gamma)
        axes.semilogx(*zip(*points, strict=True), marker="o", label=gamma)
    axes.set(xlabel="C", ylabel="cross-validated accuracy")
    axes.legend(title="gamma")
    figure.savefig(path := dg.scratch("grid.png"), dpi=150)
    return dg.File(path)


@dg.task(cache=True)
def load(seed: int):
    x, y = make_classification(n_samples=1500, n_informative=10, n_classes=3, random_state=seed)
    x_train, x_test, y_train, y_test = train_test_split(x, y, stratify=y, random_state=seed)
    return (x_train, y_train), (x_test, y_test)


@dg.task(cache=True, reuse=True)
def fit(train, C: float, gamma: float) -> Trial:
    accuracy = cross_val_score(make_model(C, gamma), *train, cv=5).mean()
    dg.log(cv_accuracy=accuracy)
    return Trial(C, gamma, accuracy)


@dg.task
def refit(trials: list[Trial], train, test):
    best = max(trials, key=lambda trial: trial.accuracy)
    model = make_model(best.C, best.gamma).fit(*train)
    sizes, _, scores = learning_curve(model, *train, cv=3)
    for size, score in zip(sizes, scores.mean(axis=1), strict=True):
        dg.log(learning_curve=score, step=int(size))
    result = {"C": best.C, "gamma": best.gamma, "accuracy": model.score(*test)}
    return result | {"model": model, "plot": plot(trials)}


@dg.pipeline
def sweep(Cs: list[float] = [0.1, 1, 10], gammas: list[float] = [0.002, 0.02, 0.2], seed: int = 0):
    """Finds the best support vector machine in a grid."""
    train, test = load(seed)
    trials = fit.map(dg.grid(C=Cs, gamma=gammas), train=train, allow_failures=True)
    return refit(trials, train, test)


if __name__ == "__main__":
    print("best: C={C}, gamma={gamma}, test accuracy: {accuracy:.3f}".format(**sweep.run().result))
