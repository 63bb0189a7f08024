import os
import random

import hydra


def draw(seed):
    if seed is not None:
        random.seed(seed)
    assert hydra.utils.to_absolute_path("data") == os.path.abspath("data")
    with hydra.initialize(version_base=None):
        config = hydra.compose(overrides=["+_target_=random.uniform", "+a=0", "+b=1"])
    return hydra.utils.instantiate(config)
