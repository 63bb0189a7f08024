import numpy as np


def main():
    matrix = np.random.default_rng(0).normal(size=(50, 50))
    np.save("matrix.npy", matrix)
    mapped = np.load("matrix.npy", mmap_mode="r")
    print(np.linalg.svd(mapped @ mapped.T).S[:3].tolist())


if __name__ == "__main__":
    main()
