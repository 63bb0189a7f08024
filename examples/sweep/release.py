"""The steps of release.yaml."""

import base64
import json
import pickle
from pathlib import Path

import dagmar as dg
import numpy as np
from matplotlib.figure import Figure
from sklearn.datasets import load_digits
from sklearn.metrics import ConfusionMatrixDisplay, classification_report
from sklearn.model_selection import train_test_split
from sklearn.neural_network import MLPClassifier

OUT = Path("out")
GREEN, YELLOW, RESET = "\033[32m", "\033[33m", "\033[0m"

CARD = """\
# Digit classifier

A neural network that reads handwritten digits from images of 8 by 8 pixels.

| test accuracy | test images | epochs | learning rate |
|---|---|---|---|
| **{accuracy:.1%}** | {images} | {epochs} | {model.learning_rate_init} |

## Limits

- It was trained on `sklearn.datasets.load_digits`, which has few writers.
- It answers with a digit for any image, even a blank one.
"""

REPORT = """\
<!doctype html>
<html lang="en">
<title>Evaluation report</title>
<body style="font-family: sans-serif; max-width: 40rem; margin: 2rem auto">
<h1>Evaluation report</h1>
<img src="data:image/png;base64,{plot}" alt="Confusion matrix" width="100%">
<pre>{table}</pre>
"""


def load(split: str):
    x, y = load_digits(return_X_y=True)
    train, rest = train_test_split(np.arange(len(y)), test_size=0.4, random_state=0)
    rows = {"train": train, "validation": rest[::2], "test": rest[1::2]}[split]
    return x[rows] / 16, y[rows]


def train(epochs: int, learning_rate: float) -> MLPClassifier:
    training, validation = load("train"), load("validation")
    model = MLPClassifier([64], learning_rate_init=learning_rate, random_state=0)
    best = 0.0
    for epoch in range(1, epochs + 1):
        model.partial_fit(*training, classes=range(10))
        accuracy = model.score(*validation)
        dg.log(loss=model.loss_, val_accuracy=accuracy, step=epoch)
        best = max(best, accuracy)
        colour = GREEN if accuracy == best else YELLOW
        bar = f"{'━' * (20 * epoch // epochs):20} {epoch:3}/{epochs}"
        print(f"{bar}  loss {model.loss_:.4f}  accuracy {colour}{accuracy:.1%}{RESET}")
    return model


def evaluate(model: MLPClassifier, epochs: int) -> float:
    x, y = load("test")
    predicted, accuracy = model.predict(x), model.score(x, y)
    OUT.mkdir(exist_ok=True)

    figure = Figure(layout="constrained")
    ConfusionMatrixDisplay.from_predictions(y, predicted, ax=figure.subplots(), cmap="Blues")
    figure.savefig(OUT / "plot.png", dpi=150)

    rows = np.column_stack([y, predicted, model.predict_proba(x).max(axis=1)])
    header = "label,predicted,confidence"
    np.savetxt(OUT / "predictions.csv", rows, "%d,%d,%.4f", header=header, comments="")

    scores = classification_report(y, predicted, output_dict=True)
    (OUT / "scores.json").write_text(json.dumps(scores, indent=2))

    card = CARD.format(accuracy=accuracy, images=len(y), epochs=epochs, model=model)
    (OUT / "model-card.md").write_text(card)

    plot = base64.b64encode((OUT / "plot.png").read_bytes()).decode()
    table = classification_report(y, predicted)
    (OUT / "report.html").write_text(REPORT.format(plot=plot, table=table))
    return round(accuracy, 3)


def publish(model: MLPClassifier) -> None:
    """A stand-in for an upload to your model registry."""
    OUT.mkdir(exist_ok=True)
    (OUT / "model.pkl").write_bytes(pickle.dumps(model))
    print("published out/model.pkl")
