import torch
from accelerate import Accelerator
from accelerate.utils import set_seed


def draw(seed):
    if seed is not None:
        set_seed(seed)
    loader = torch.utils.data.DataLoader(range(1000), batch_size=4, shuffle=True)
    return next(iter(Accelerator(cpu=True).prepare(loader))).tolist()
