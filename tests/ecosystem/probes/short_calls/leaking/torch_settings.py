import torch


def call():
    dtype = torch.ones(1).dtype
    torch.set_default_dtype(torch.float64)
    return dtype
