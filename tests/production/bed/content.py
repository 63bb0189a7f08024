"""Content that depends only on a name and a size, so a scenario knows what a step must produce.

Steps run this file as a program:

    python3 content.py bytes|text NAME SIZE
"""

import base64
import hashlib
import random
import sys
from collections.abc import Iterator

#: A multiple of the 57 bytes that make one line of Base64.
_BLOCK_SIZE = 57 * 16_384


def random_bytes(name: str, size: int) -> Iterator[bytes]:
    """Yields blocks that can be neither compressed nor deduplicated."""
    generator = random.Random(name)
    for offset in range(0, size, _BLOCK_SIZE):
        yield generator.randbytes(min(_BLOCK_SIZE, size - offset))


def random_text(name: str, size: int) -> Iterator[bytes]:
    """Yields about `size` bytes of lines, which compression shrinks by at most a quarter."""
    for block in random_bytes(name, size * 3 // 4):
        yield base64.encodebytes(block)


def sha256(name: str, size: int, suffix: bytes = b"") -> str:
    """Returns the hash of `random_bytes`, followed by `suffix`."""
    digest = hashlib.sha256()
    for block in random_bytes(name, size):
        digest.update(block)
    digest.update(suffix)
    return digest.hexdigest()


if __name__ == "__main__":
    kind, name, size = sys.argv[1:]
    generate = {"bytes": random_bytes, "text": random_text}[kind]
    sys.stdout.buffer.writelines(generate(name, int(size)))
