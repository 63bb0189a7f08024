import random

import yaml


def draw(seed):
    if seed is not None:
        random.seed(seed)
    return yaml.safe_load(yaml.safe_dump({"rate": random.random()}))
