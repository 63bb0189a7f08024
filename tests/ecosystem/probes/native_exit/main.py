"""Loads a native library that leaves work for the end of the process."""

import ctypes
import subprocess


def main():
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "library.so", "library.c"], check=True)
    ctypes.CDLL("./library.so").start()


if __name__ == "__main__":
    main()
