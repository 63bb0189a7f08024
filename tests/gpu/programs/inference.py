import dagmar as dg
import torch


@dg.task(gpus=1)
class Embed:
    def __init__(self):
        torch.manual_seed(0)
        self.table = torch.randn(10, 4, device="cuda")
        self.calls = 0

    def __call__(self, tokens: list[int]) -> dict:
        self.calls += 1
        if not tokens:
            raise ValueError("the batch is empty")
        # A token that is not in the table fails an assertion on the device.
        vectors = self.table[torch.tensor(tokens, device="cuda")]
        return {"call": self.calls, "vectors": vectors.tolist()}


@dg.pipeline
def batches() -> list[dict]:
    return Embed().map(list(range(10)), batch=2)


@dg.pipeline
def with_exception() -> list[dict]:
    return Embed().map([[1], [], [2], [3]], allow_failures=True)


@dg.pipeline
def with_device_assertion() -> list[dict]:
    return Embed().map([[1], [99], [2], [3]], allow_failures=True)
