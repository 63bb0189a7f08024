from joblib import Memory, Parallel, delayed


def cube(number):
    return number**3


def main():
    cached = Memory("memo", verbose=0).cache(cube)
    print(cached(2), cached.check_call_in_cache(2))
    print(Parallel(n_jobs=2)(delayed(cube)(number) for number in range(4)))


if __name__ == "__main__":
    main()
