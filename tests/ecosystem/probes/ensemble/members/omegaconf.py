import random

from omegaconf import OmegaConf


def draw(seed):
    if seed is not None:
        random.seed(seed)
    OmegaConf.register_new_resolver("random", random.random, replace=True, use_cache=True)
    return OmegaConf.create({"rate": "${random:}"}).rate
