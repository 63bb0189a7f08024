"""Steps that only variants use."""

import os
import subprocess

import work


def write_tar(n):
    xs = work.write_files(n)
    subprocess.run("tar cf data.tar data && rm -r data", shell=True, check=True)
    return xs


def read_tar(xs):
    subprocess.run(["tar", "xf", "data.tar"], check=True)
    return work.read_files(xs)


def read_named_file():
    return work.read_file(os.environ["FILE"])


def last(stamps):
    return work.stamp(stamps), int(os.environ["CONSTANT"])
