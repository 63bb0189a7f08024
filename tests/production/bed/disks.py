"""Small disks with real file systems, which fill up like those of a host."""

import shutil
from pathlib import Path

from bed.processes import run

_FORMAT_COMMANDS = {
    # By default, a small ext4 has smaller blocks than a large one, and reserves some for root.
    "ext4": ["mkfs.ext4", "-q", "-b", "4096", "-m", "0"],
    "xfs": ["mkfs.xfs", "-q"],
}


class Disk:
    """A formatted image beside `path`. `mount` makes it appear at `path`."""

    def __init__(self, path: Path, size: int, kind: str = "ext4") -> None:
        self.path = path
        self.image = path.with_name(f"{path.name}.img")

        path.mkdir(parents=True, exist_ok=True)
        with self.image.open("xb") as image:
            image.truncate(size)
        run(*_FORMAT_COMMANDS[kind], self.image)

    def mount(self) -> None:
        run("mount", "-o", "loop", self.image, self.path)

    def unmount(self, *, lazily: bool = False) -> None:
        """Fails while a process uses the disk, unless `lazily` is set."""
        flags = ["--lazy"] if lazily else []
        run("umount", *flags, self.path)

    def used(self) -> int:
        return shutil.disk_usage(self.path).used
