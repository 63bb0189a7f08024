import hashlib
import sys

import dagmar as dg
import torch
from torch.utils.data import DataLoader, TensorDataset


def fit(seed: int, loaders: int = 0) -> torch.nn.Module:
    torch.manual_seed(seed)
    rows = torch.randn(256, 16)
    data = TensorDataset(rows, rows.sum(dim=1, keepdim=True))
    layers = [torch.nn.Linear(16, 64), torch.nn.ReLU(), torch.nn.Dropout(), torch.nn.Linear(64, 1)]
    model = torch.nn.Sequential(*layers).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for inputs, targets in DataLoader(data, batch_size=32, shuffle=True, num_workers=loaders):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs.cuda()), targets.cuda()).backward()
        optimizer.step()
    return model


def digest(model: torch.nn.Module) -> str:
    weights = torch.nn.utils.parameters_to_vector(model.parameters())
    return hashlib.sha256(weights.detach().cpu().numpy().tobytes()).hexdigest()


@dg.task(gpus=1)
def train(seed: int) -> torch.nn.Module:
    return fit(seed)


@dg.task(gpus=1)
def evaluate(models: list[torch.nn.Module]) -> list[str]:
    return [digest(model) for model in models]


@dg.pipeline
def sweep() -> list[str]:
    return evaluate(train.map([1, 2]))


@dg.pipeline
def evaluate_without_gpu() -> list[str]:
    return evaluate.options(gpus=0)([train(1)])


@dg.task(gpus=1)
def draw(item: int) -> dict:
    is_forked = "forkserver" in sys.modules["__main__"].__file__
    return {"is_forked": is_forked, "number": torch.randint(2**62, (), device="cuda").item()}


@dg.pipeline
def draws() -> list[dict]:
    return draw.map([0, 1, 2])


@dg.task
def choose_device() -> str:
    return "cuda" if torch.cuda.is_available() else "cpu"


@dg.task(gpus=1, cache=True)
def cached() -> str:
    return digest(fit(1))


@dg.task(gpus=1, cache=True)
def cached_with_loaders() -> str:
    return digest(fit(1, loaders=2))


@dg.task(gpus=1, cache=True)
def cached_and_compiled() -> list[float]:
    compiled = torch.compile(lambda numbers: numbers.sin() + numbers.cos())
    return compiled(torch.arange(8.0, device="cuda")).tolist()


if __name__ == "__main__":
    print(digest(fit(1)))
