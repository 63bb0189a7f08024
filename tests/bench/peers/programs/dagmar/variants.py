"""Steps that only this engine uses."""

import work


def write_directory(n):
    work.write_files(n)
    return "data"


def read_path(path):
    content = path.read_bytes()
    assert len(content) == work.FILE_BYTES
    return int(content[:10])
