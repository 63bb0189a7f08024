import json
import os
from importlib.metadata import entry_points, version
from pathlib import Path

import numpy as np


def main():
    params = json.loads(Path("params.json").read_text())
    print(version("numpy"), entry_points().select(group="training.callbacks").names)
    weights = params["rate"] * np.arange(3)

    os.makedirs("out/checkpoints", exist_ok=True)
    np.save("out/checkpoints/last.npy", weights)
    Path("reports").mkdir(exist_ok=True)
    Path("reports/metrics.json").write_text(json.dumps({"loss": weights.sum()}))
    print(weights)


if __name__ == "__main__":
    main()
