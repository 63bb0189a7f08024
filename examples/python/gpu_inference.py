"""Batch inference: CPUs decode batches while a model on a GPU classifies the earlier ones.

`python examples/python/gpu_inference.py` runs it. The model is a stand-in that never opens its
device, so on a machine without a GPU, set `CUDA_VISIBLE_DEVICES=0` to pretend that there is one.
"""

import random
from collections import Counter

import dagmar as dg

PIXELS = 64 * 64


@dg.task
def split(images: int, batch_size: int) -> list[range]:
    starts = range(0, images, batch_size)
    return [range(start, min(start + batch_size, images)) for start in starts]


@dg.task
def decode(ids: range) -> list[bytes]:
    """Stands for reading and resizing images. It runs on the CPUs that the model leaves free."""
    return [random.Random(id_).randbytes(PIXELS) for id_ in ids]


@dg.task(gpus=1)
class Classify:
    """Loads the model once for each GPU, and classifies batch after batch."""

    def __init__(self):
        # With PyTorch: self.model = torch.load(...).to("cuda").eval()
        self.threshold = 127.5 * PIXELS

    def __call__(self, images: list[bytes]) -> list[str]:
        return ["light" if sum(image) > self.threshold else "dark" for image in images]


@dg.task
def count(batches: list[list[str]]) -> dict[str, int]:
    return dict(Counter(label for batch in batches for label in batch))


@dg.pipeline
def inference(images: int = 1000, batch_size: int = 50) -> dict[str, int]:
    batches = decode.map(split(images, batch_size))
    # Without `stream`, the GPU would be idle until the last batch is decoded.
    return count(Classify().map(batches, stream=True))


if __name__ == "__main__":
    for label, images in sorted(inference.run().result.items()):
        print(label, images)
