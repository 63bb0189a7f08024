"""Leaves work for the end of the interpreter."""

import atexit
import threading
import weakref


class Writer:
    def __del__(self):
        print("finalizer")


WRITER = Writer()


def outlive_main_thread():
    threading.main_thread().join()
    print("thread")


def main():
    atexit.register(print, "atexit")
    weakref.finalize(WRITER, print, "weak reference")
    threading.Thread(target=outlive_main_thread).start()


if __name__ == "__main__":
    main()
