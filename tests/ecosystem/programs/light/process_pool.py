from concurrent.futures import ProcessPoolExecutor
from multiprocessing.shared_memory import SharedMemory


def fill(name, index):
    memory = SharedMemory(name)
    memory.buf[index] = index + 1
    memory.close()


def main():
    memory = SharedMemory(create=True, size=4)
    with ProcessPoolExecutor(2) as pool:
        list(pool.map(fill, [memory.name] * 4, range(4)))
    print(list(memory.buf))
    memory.close()
    memory.unlink()


if __name__ == "__main__":
    main()
