import hashlib
from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np


def main():
    plt.plot(np.loadtxt("loss.txt"))
    plt.savefig("loss.png", dpi=30)
    print(hashlib.sha256(Path("loss.png").read_bytes()).hexdigest())


if __name__ == "__main__":
    main()
