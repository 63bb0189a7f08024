"""A machine whose power can be cut: a disk, a boot ID, and the processes that use them."""

import fcntl
import os
import signal
import struct
import subprocess
import uuid
from contextlib import suppress
from pathlib import Path

from bed import MB
from bed.disks import Disk
from bed.processes import Daemon, attempt, run, wait_until

_FS_IOC_SHUTDOWN = 0x8004587D
#: The file system stops at once, and writes neither its data nor its journal.
_NOLOGFLUSH = 2


class Machine:
    def __init__(self, root: Path, file_system: str) -> None:
        self._root = root
        self._boot_id = root / "boot_id"
        self._disk = Disk(root / "disk", 600 * MB, file_system)
        self.path = self._disk.path
        self.variables = {"HOME": str(self.path / "home")}

        self._boot()
        (self.path / "home").mkdir()
        self.sync()

    def close(self) -> None:
        self._kill_processes()
        self._disk.unmount(lazily=True)

    def command(self, *command: object) -> list[str]:
        """Returns a command line that runs `command` under this machine's boot ID."""
        script = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", script, str(self._boot_id), *map(str, command)]

    def run(self, *command: object, cwd: Path) -> str:
        return run(*self.command(*command), variables=self.variables, cwd=cwd)

    def attempt(self, *command: object, cwd: Path) -> subprocess.CompletedProcess[str]:
        return attempt(*self.command(*command), variables=self.variables, cwd=cwd)

    def start(self, *command: object, cwd: Path) -> Daemon:
        line = self.command("env", f"--chdir={cwd}", *command)
        daemon = Daemon(line, self._root / "machine.log", self.variables)
        daemon.start()
        return daemon

    def sync(self) -> None:
        run("sync", "--file-system", self.path)

    def commit_journal(self) -> None:
        """Makes names and times durable, but not data, as the kernel does every few seconds."""
        with (self.path / str(uuid.uuid4())).open("wb") as file:
            os.fsync(file.fileno())

    def cut_power(self) -> None:
        """Loses all that is not on the disk, and boots again."""
        # The ioctl would shut down the host's own file system if the disk were not mounted.
        device = run("findmnt", "--noheadings", "--output=SOURCE", "--mountpoint", self.path)
        assert device.startswith("/dev/loop")

        # No process may live to see the disk fail, or it could tell others about that.
        self._stop_processes()
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _FS_IOC_SHUTDOWN, struct.pack("I", _NOLOGFLUSH))
        finally:
            os.close(descriptor)

        self._kill_processes()
        wait_until(lambda: attempt("umount", self.path).returncode == 0, "the disk to be free")
        wait_until(lambda: not run("losetup", "--associated", self._disk.image), "its release")
        self._boot()

    def _boot(self) -> None:
        self._boot_id.write_text(f"{uuid.uuid4()}\n")
        self._disk.mount()

    def _stop_processes(self) -> None:
        """Stops all processes, including those that are started in the meantime."""
        stopped: set[Path] = set()
        while new := self._signal_processes(signal.SIGSTOP) - stopped:
            stopped.update(new)
            # A process finishes its current `fork` before it stops.
            wait_until(lambda: not any(map(_is_running, stopped)), "all processes to stop")

    def _kill_processes(self) -> None:
        wait_until(lambda: not self._signal_processes(signal.SIGKILL), "all processes to exit")

    def _signal_processes(self, signal_number: int) -> set[Path]:
        """Signals the processes that see this machine's boot ID, and returns their paths."""
        signalled = set()
        for process in Path("/proc").glob("[0-9]*"):
            # A process may exit at any time during this search.
            with suppress(OSError):
                if f"{self._root.name}/boot_id " in (process / "mountinfo").read_text():
                    os.kill(int(process.name), signal_number)
                    signalled.add(process)
        return signalled


def _is_running(process: Path) -> bool:
    """Returns whether a thread of the process uses a CPU, or waits for one."""
    with suppress(OSError):
        return any("State:\tR" in status.read_text() for status in process.glob("task/*/status"))
    return False
