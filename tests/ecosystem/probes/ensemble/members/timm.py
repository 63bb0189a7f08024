import timm
from timm.utils import random_seed


def draw(seed):
    if seed is not None:
        random_seed(seed)
    return timm.create_model("test_resnet").get_classifier().weight[0, :3].tolist()
