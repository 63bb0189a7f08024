import os

import dagmar as dg


@dg.task(gpus=1)
def variables() -> list[str]:
    return sorted(os.environ)


@dg.task(gpus=2)
def two_gpus() -> None:
    pass
