import torch
from torchvision.transforms import v2


def draw(seed):
    if seed is not None:
        torch.manual_seed(seed)
    image = torch.linspace(0, 1, 48).reshape(3, 4, 4)
    return v2.ColorJitter(0.5, 0.5, 0.5)(image).tolist()
