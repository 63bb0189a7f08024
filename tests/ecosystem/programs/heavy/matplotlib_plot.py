import hashlib
from pathlib import Path

import matplotlib.pyplot as plt


def main():
    plt.plot([3, 1, 2])
    plt.savefig("loss.png", dpi=30)
    print(hashlib.sha256(Path("loss.png").read_bytes()).hexdigest())


if __name__ == "__main__":
    main()
