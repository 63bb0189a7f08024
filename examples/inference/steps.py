"""The steps of the batch inference."""

import csv
import os
import sys
from collections import Counter
from dataclasses import dataclass
from math import isfinite
from pathlib import Path

import onnx
import onnxruntime

from demo import build_model, read_features

BATCH_SIZE = 256


@dataclass
class Shard:
    start: int
    stop: int


def scratch(name: str) -> Path:
    """A path in the step's private directory, which concurrent steps do not share."""
    return Path(os.environ["DAGMAR_SCRATCH"], name)


def prepare_model(model: str) -> Path:
    """Validate the model and return it as a file, so that the run records what it used."""
    proto = onnx.load(model) if model else build_model()
    onnx.checker.check_model(proto)
    path = scratch("model.onnx")
    onnx.save(proto, path)
    return path


def split(rows: int, shard_size: int) -> list[Shard]:
    return [Shard(start, min(start + shard_size, rows)) for start in range(0, rows, shard_size)]


def predict(classifier: Path, shard: Shard) -> Path:
    """Classify one shard, and return the path of its predictions."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1  # A step has one CPU unless it sets `resources`.
    session = onnxruntime.InferenceSession(classifier, options, providers=["CPUExecutionProvider"])
    (model_input,) = session.get_inputs()

    part = scratch("part.csv")
    with part.open("w", newline="") as file:
        writer = csv.writer(file)
        for start in range(shard.start, shard.stop, BATCH_SIZE):
            ids = range(start, min(start + BATCH_SIZE, shard.stop))
            features = read_features(ids, model_input.shape[1:])
            scores = session.run(None, {model_input.name: features})[0]
            for id_, row in zip(ids, scores, strict=True):
                writer.writerow([id_, row.argmax(), f"{row.max():.4f}"])
    return part


def merge(parts: list[Path]) -> Path:
    path = scratch("predictions.csv")
    with path.open("w") as file:
        file.write("id,label,score\n")
        file.writelines(part.read_text() for part in parts)
    return path


def check(predictions: Path, rows: int) -> None:
    """Fail unless every row has exactly one prediction, with a finite score."""
    with predictions.open(newline="") as file:
        table = list(csv.DictReader(file))
    if [int(row["id"]) for row in table] != list(range(rows)):
        sys.exit(f"expected one prediction for each of {rows} rows, found {len(table)}")
    if not all(isfinite(float(row["score"])) for row in table):
        sys.exit("some scores are NaN or infinite")
    labels = Counter(int(row["label"]) for row in table)
    print(f"{rows} predictions, by label: {dict(sorted(labels.items()))}")
