import os
import random

import torch


def draw(seed):
    if seed is not None:
        random.seed(seed)
        torch.manual_seed(seed)

    # By hand, this is where the module is imported, so it must not draw from either generator.
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model(torch.rand(3)).backward()
    optimizer.step()

    assert torch._dynamo.config.debug_dir_root == os.path.abspath("torch_compile_debug")
    if seed is None:
        from sympy import Dummy

        return Dummy().dummy_index
    return [model.weight.tolist(), random.random()]
