import dagmar as dg

import work


@dg.task
def decode(x: int) -> dict:
    return work.decode(x)


@dg.task(gpus=1)
class Predict:
    def __init__(self):
        self.model = work.GpuModel()

    def __call__(self, batch: dict) -> dict:
        return self.model(batch)


@dg.pipeline
def flow(xs: list[int]) -> list[dict]:
    return Predict().map(decode.map(xs), stream=True)
