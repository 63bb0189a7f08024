"""Calls `program.py`, which is one of those in the directories beside this file."""

import os

import program


def main():
    print(os.getpid(), program.call())


if __name__ == "__main__":
    main()
