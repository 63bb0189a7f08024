"""Batch inference. `python pipeline.py` or `dagmar run` runs it."""

import dagmar as dg
import onnx
import onnxruntime

from demo import build_model, read_features


@dg.task
def export_model() -> dg.File:
    onnx.save(build_model(), path := dg.scratch("model.onnx"))
    return dg.File(path)


@dg.task
def split(rows: int, shard_size: int) -> list[range]:
    return [range(start, min(start + shard_size, rows)) for start in range(0, rows, shard_size)]


@dg.task(retry=3, timeout="10m")
class Classify:
    """Loads the model once in each process, and classifies shard after shard."""

    def __init__(self, model: dg.File):
        self.session = onnxruntime.InferenceSession(model)
        (self.input,) = self.session.get_inputs()

    def __call__(self, ids: range) -> list[str]:
        features = read_features(ids, self.input.shape[1:])
        scores = self.session.run(None, {self.input.name: features})[0]
        return [f"{id_},{s.argmax()},{s.max():.4f}" for id_, s in zip(ids, scores, strict=True)]


@dg.task
def merge(shards: list[list[str]]) -> dg.File:
    path = dg.scratch("predictions.csv")
    path.write_text("id,label,score\n" + "".join(f"{row}\n" for shard in shards for row in shard))
    return dg.File(path)


@dg.pipeline(env={"ORT_DISABLE_TELEMETRY": "1"})
def inference(rows: int = 10_000, shard_size: int = 1250) -> dg.File:
    """Classifies rows in shards with an ONNX model."""
    return merge(Classify(export_model()).map(split(rows, shard_size)))


if __name__ == "__main__":
    print(*inference.run().result.read_text().splitlines()[:4], sep="\n")
