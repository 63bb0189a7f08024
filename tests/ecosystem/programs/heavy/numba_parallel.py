import numba


@numba.njit(parallel=True, cache=True)
def sum_of_squares(count):
    total = 0
    for number in numba.prange(count):
        total += number * number
    return total


def main():
    print(sum_of_squares(1000), numba.get_num_threads())


if __name__ == "__main__":
    main()
