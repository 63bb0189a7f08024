"""Data-parallel training on two workers, which continues from its checkpoint."""

import dagmar as dg
import httpx
import torch
from torch import distributed, nn

EPOCHS = 30


def new_model_and_data() -> tuple[nn.Linear, torch.Tensor]:
    torch.manual_seed(0)
    return nn.Linear(4, 1).double(), torch.randn(64, 5).double()


def run_epoch(model: nn.Module, rows: torch.Tensor) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer.zero_grad()
    nn.functional.mse_loss(model(rows[:, :4]), rows[:, 4:]).backward()
    optimizer.step()


@dg.task(nodes=2)
def train(url: str) -> list[float]:
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    model, rows = new_model_and_data()

    checkpoint, done = dg.checkpoint_dir() / "state.pt", 0
    if checkpoint.exists():
        done, state = torch.load(checkpoint)
        model.load_state_dict(state)

    replica = nn.parallel.DistributedDataParallel(model)
    for epoch in range(done, EPOCHS):
        run_epoch(replica, rows[rank :: distributed.get_world_size()])
        if rank == 0:
            httpx.get(f"{url}/epoch-{epoch}", timeout=None)
            torch.save((epoch + 1, model.state_dict()), checkpoint.with_suffix(".tmp"))
            checkpoint.with_suffix(".tmp").replace(checkpoint)

    distributed.barrier()
    distributed.destroy_process_group()
    return model.weight[0].tolist()


@dg.pipeline
def flow(url: str):
    return train(url)


def in_plain_python() -> list[float]:
    model, rows = new_model_and_data()
    for _ in range(EPOCHS):
        run_epoch(model, rows)
    return model.weight[0].tolist()
