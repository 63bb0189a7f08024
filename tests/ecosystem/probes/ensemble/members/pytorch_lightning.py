import torch
from pytorch_lightning import seed_everything


def draw(seed):
    if seed is not None:
        seed_everything(seed, verbose=False)
    return torch.nn.Linear(3, 1).weight.tolist()
