"""The steps of the batch inference."""

import csv
import sys
from collections import Counter
from dataclasses import dataclass
from math import isfinite
from pathlib import Path

import dagmar
import onnx
import onnxruntime

from demo import build_model, read_features

MODEL = Path("out/model.onnx")
PARTS = Path("out/parts")
PREDICTIONS = Path("out/predictions.csv")
BATCH_SIZE = 256


@dataclass
class Shard:
    start: int
    stop: int


def prepare_model(model: str) -> None:
    """Validate the model and store it as an artifact, so that the run records what it used."""
    proto = onnx.load(model) if model else build_model()
    onnx.checker.check_model(proto)
    MODEL.parent.mkdir(exist_ok=True)
    onnx.save(proto, MODEL)


def split(rows: int, shard_size: int) -> list[Shard]:
    return [Shard(start, min(start + shard_size, rows)) for start in range(0, rows, shard_size)]


def predict(shard: Shard) -> Path:
    """Classify one shard, and return the path of its predictions."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1  # A step has one CPU unless it sets `resources`.
    session = onnxruntime.InferenceSession(MODEL, options, providers=["CPUExecutionProvider"])
    (model_input,) = session.get_inputs()

    part = PARTS / f"{shard.start}-{shard.stop}.csv"
    PARTS.mkdir(exist_ok=True)
    with part.open("w", newline="") as file:
        writer = csv.writer(file)
        for start in range(shard.start, shard.stop, BATCH_SIZE):
            ids = range(start, min(start + BATCH_SIZE, shard.stop))
            features = read_features(ids, model_input.shape[1:])
            scores = session.run(None, {model_input.name: features})[0]
            for id_, row in zip(ids, scores, strict=True):
                writer.writerow([id_, row.argmax(), f"{row.max():.4f}"])
    # The name depends on the shard, so the pipeline file cannot declare it.
    dagmar.put_in_catalog(str(part))
    return part


def merge(parts: list[Path]) -> None:
    with PREDICTIONS.open("w") as file:
        file.write("id,label,score\n")
        file.writelines(part.read_text() for part in parts)


def check(rows: int) -> None:
    """Fail unless every row has exactly one prediction, with a finite score."""
    with PREDICTIONS.open(newline="") as file:
        predictions = list(csv.DictReader(file))
    if [int(row["id"]) for row in predictions] != list(range(rows)):
        sys.exit(f"expected one prediction for each of {rows} rows, found {len(predictions)}")
    if not all(isfinite(float(row["score"])) for row in predictions):
        sys.exit("some scores are NaN or infinite")
    labels = Counter(int(row["label"]) for row in predictions)
    print(f"{rows} predictions, by label: {dict(sorted(labels.items()))}")
