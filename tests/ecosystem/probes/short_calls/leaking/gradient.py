import torch

WEIGHTS = torch.zeros(2, requires_grad=True)


def call():
    WEIGHTS.sum().backward()
    return WEIGHTS.grad.tolist()
