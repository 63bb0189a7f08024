"""What an operator does. The commands are read from the upgrade page, and its prose is in code."""

import re
import shutil
import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path

from bed.cluster import Bed
from bed.processes import BASE_VARIABLES, attempt
from views import file_hashes

PAGE = Path(__file__).parents[2] / "docs/operations/upgrades.md"


def block(name: str) -> str:
    match = re.search(rf"<!-- test: {name} -->\n```sh\n(.*?)\n```", PAGE.read_text(), re.DOTALL)
    assert match, f"{PAGE} has no block named {name}"
    return match[1]


@dataclass
class Installation:
    """One path that has either version, like /usr/bin/dagmar."""

    program: Path
    old: Path
    new: Path

    def install(self, binary: Path) -> None:
        self.program.parent.mkdir(exist_ok=True)
        self.program.unlink(missing_ok=True)
        shutil.copy(binary, self.program)


class Upgrade:
    """The methods are the sections of the page."""

    def __init__(self, bed: Bed, installation: Installation) -> None:
        self.bed = bed
        self.installation = installation
        self.directory = bed.directory("operator")
        self.old_store = bed.store_url
        self.new_store = bed.unique(bed.store_url)

    def stop_the_old_cluster(self) -> None:
        self.stop_workers()
        self.take_backup()
        self.stop_coordinators()
        self.installation.install(self.installation.new)

    def set_the_old_data_aside(self) -> None:
        for coordinator in self.bed.coordinators:
            self._run("upgrade-move-coordinator", coordinator.data)
        for worker in self.bed.workers:
            self._run("upgrade-copy-worker", worker.data)

    def restore_the_backup(self, flags: str = "") -> str:
        result = self.attempt_restore(flags)
        assert result.returncode == 0, result.stderr
        for coordinator in self.bed.coordinators[1:]:
            self._run("upgrade-other-coordinators", coordinator.data)
        return result.stdout

    def start_the_new_cluster(self) -> None:
        self._change_store(self.old_store, self.new_store)
        self.bed.coordinators[0].start()
        self.bed.coordinators[0].wait_until_ready()
        self._start()

    def confirm(self) -> None:
        if self.bed.options.has_store:
            self.bed.s3.s5cmd("rm", f"{self.old_store}/*")
        for data in self._data_directories():
            self._run("upgrade-confirm", data)
            assert not _set_aside(data).exists()

    def return_to_the_old_version(self) -> None:
        self.stop_workers()
        self.stop_coordinators()
        for data in self._data_directories():
            shutil.rmtree(data)
            _set_aside(data).rename(data)
        self.installation.install(self.installation.old)
        self._change_store(self.new_store, self.old_store)
        self._start()

    # Parts of the sections, for an operator who makes mistakes

    def stop_workers(self) -> None:
        for worker in self.bed.workers:
            worker.stop(signal.SIGINT)

    def take_backup(self) -> None:
        self._run("upgrade-backup", self.bed.coordinators[0].data)

    def stop_coordinators(self) -> None:
        for coordinator in self.bed.coordinators:
            coordinator.stop()

    def attempt_restore(self, flags: str = "") -> subprocess.CompletedProcess[str]:
        name = "upgrade-restore-store" if self.bed.options.has_store else "upgrade-restore"
        return self._attempt(f"{block(name)} {flags}", self.bed.coordinators[0].data)

    def old_data(self) -> dict[str, dict[str, str]]:
        """Returns the hashes of all that was set aside, and of the old store."""
        hashes = {str(data): file_hashes(_set_aside(data)) for data in self._data_directories()}
        if self.bed.options.has_store:
            copy = self.bed.directory("objects")
            self.bed.s3.s5cmd("cp", f"{self.old_store}/*", f"{copy}/")
            hashes[self.old_store] = file_hashes(copy)
        assert all(hashes.values())
        return hashes

    def _start(self) -> None:
        self.bed.start_coordinators()
        for worker in self.bed.workers:
            worker.start()

    def _change_store(self, before: str, after: str) -> None:
        if self.bed.options.has_store:
            for coordinator in self.bed.coordinators:
                position = coordinator.command.index(f"--store={before}")
                coordinator.command[position] = f"--store={after}"

    def _data_directories(self) -> list[Path]:
        return [daemon.data for daemon in [*self.bed.coordinators, *self.bed.workers]]

    def _run(self, name: str, data: Path) -> None:
        result = self._attempt(block(name), data)
        assert result.returncode == 0, f"{name}: {result.stderr}"

    def _attempt(self, script: str, data: Path) -> subprocess.CompletedProcess[str]:
        """Runs `script` as on the host whose daemon has the directory `data`."""
        script = re.sub(r"/var/lib/dagmar(-worker)?", str(data), script)
        script = script.replace("s3://BUCKET/NEW_PREFIX", self.new_store)
        script = script.replace("ADDRESSES", self.bed.addresses())

        variables = self.bed.admin_variables | self.bed.store_variables
        variables["PATH"] = f"{self.bed.program.parent}:{BASE_VARIABLES['PATH']}"
        return attempt("bash", "-ec", script, variables=variables, cwd=self.directory)


def _set_aside(data: Path) -> Path:
    return data.with_name(f"{data.name}-0.1.0")
