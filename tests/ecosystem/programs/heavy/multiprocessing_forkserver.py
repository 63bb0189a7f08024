import multiprocessing
from dataclasses import dataclass


@dataclass
class Square:
    area: int


def square(side):
    return Square(side * side)


def main():
    with multiprocessing.get_context("forkserver").Pool(2) as pool:
        print(pool.map(square, range(5)))


if __name__ == "__main__":
    main()
