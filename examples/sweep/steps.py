"""The steps of the sweep. Arguments are parameters of the run, or outputs of earlier steps."""

from pathlib import Path

import joblib
import numpy as np
from matplotlib.figure import Figure
from sklearn.datasets import make_classification
from sklearn.model_selection import ParameterGrid, cross_val_score, train_test_split
from sklearn.pipeline import Pipeline, make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import SVC

OUT = Path("out")

Candidate = dict[str, object]


def make_model(candidate: Candidate) -> Pipeline:
    return make_pipeline(StandardScaler(), SVC(**candidate))


def prepare(grid: dict[str, list[object]], seed: int) -> list[Candidate]:
    """Write the training and test sets, and return every combination in the grid."""
    x, y = make_classification(n_samples=1500, n_informative=10, n_classes=3, random_state=seed)
    x_train, x_test, y_train, y_test = train_test_split(x, y, stratify=y, random_state=seed)
    OUT.mkdir(exist_ok=True)
    np.savez(OUT / "train.npz", x=x_train, y=y_train)
    np.savez(OUT / "test.npz", x=x_test, y=y_test)
    return list(ParameterGrid(grid))


def fit(candidate: Candidate) -> tuple[float, float]:
    """Cross-validate one candidate, and return the mean and standard deviation of its accuracy."""
    train = np.load(OUT / "train.npz")
    scores = cross_val_score(make_model(candidate), train["x"], train["y"], cv=5)
    return scores.mean(), scores.std()


def refit(candidates: list[Candidate], cv_accuracy: list[float]) -> tuple[Candidate, float]:
    """Train the best candidate on the whole training set, and score it on the test set."""
    best = candidates[np.argmax(cv_accuracy)]
    train, test = np.load(OUT / "train.npz"), np.load(OUT / "test.npz")
    model = make_model(best).fit(train["x"], train["y"])
    joblib.dump(model, OUT / "model.joblib")
    return best, model.score(test["x"], test["y"])


def report(
    candidates: list[Candidate], cv_accuracy: list[float], cv_std: list[float], test_accuracy: float
) -> None:
    """Rank the candidates in a table and a chart."""
    labels = [", ".join(f"{key}={value}" for key, value in c.items()) for c in candidates]
    ranking = sorted(zip(labels, cv_accuracy, cv_std, strict=True), key=lambda row: -row[1])
    names, means, stds = zip(*ranking, strict=True)
    OUT.mkdir(exist_ok=True)

    figure = Figure(figsize=(7, 1 + 0.3 * len(ranking)), layout="constrained")
    axes = figure.subplots()
    axes.barh(names, means, xerr=stds)
    axes.invert_yaxis()
    axes.set(xlabel="Cross-validated accuracy", xlim=(0, 1))
    figure.savefig(OUT / "chart.png", dpi=150)

    lines = [
        "# Sweep report",
        "",
        f"The best candidate is {names[0]}, with a test accuracy of {test_accuracy:.3f}.",
        "",
        "| candidate | cross-validated accuracy |",
        "|---|---|",
        *(f"| {name} | {mean:.3f} ± {std:.3f} |" for name, mean, std in ranking),
        "",
        "![Accuracy of each candidate](chart.png)",
    ]
    (OUT / "report.md").write_text("\n".join(lines) + "\n", encoding="utf-8")
