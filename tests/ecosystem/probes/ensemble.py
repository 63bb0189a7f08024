"""A member of an ensemble: draws its initial weight from `$LIBRARY`, without and with a seed."""

import importlib
import json
import os
import sys

NAME = os.environ["LIBRARY"]
WAS_PRELOADED = NAME in sys.modules
library = importlib.import_module(NAME)


def draw():
    if NAME == "torch":
        return library.nn.Linear(1, 1, dtype=library.float64).weight.item()
    return library.random()


def main():
    unseeded = draw()
    seed = library.manual_seed if NAME == "torch" else library.seed
    seed(0)
    print(json.dumps({"unseeded": unseeded, "seeded": draw(), "was_preloaded": WAS_PRELOADED}))


if __name__ == "__main__":
    main()
