import os

# The library reads this only while it loads.
os.environ["OPENBLAS_NUM_THREADS"] = "2"

import numpy as np
from threadpoolctl import threadpool_info


def main():
    print(np.ones(3) @ np.ones(3), [pool["num_threads"] for pool in threadpool_info()])


if __name__ == "__main__":
    main()
