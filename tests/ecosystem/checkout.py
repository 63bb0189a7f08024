"""A program in a git repository, in which it runs many times and leaves its files."""

import hashlib
import json
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import Project, User
from modes import PLAIN_COMMAND, Mode

_GIT = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com"]


@dataclass(frozen=True)
class Run:
    """A successful run of cached steps."""

    id: str
    #: The logs of its steps, one after the other.
    printed: str
    #: What Dagmar itself told the user.
    summary: str
    #: For each step, where its result came from, or why it ran.
    statuses: list[dict[str, Any]]

    @property
    def is_hit(self) -> bool:
        return all("from" in status for status in self.statuses)

    @property
    def is_up_to_date(self) -> bool:
        return all("up_to_date" in status for status in self.statuses)

    @property
    def suggested_lines(self) -> dict[str, str]:
        """The line that the summary tells the user to paste, for each step that has one."""
        lines = {}
        for steps, line in re.findall(r"to cache (.+):\n +fix +(.+)", self.summary):
            lines |= dict.fromkeys(steps.split(", "), line)
        return lines

    def __str__(self) -> str:
        return f"{self.summary}{json.dumps(self.statuses, indent=2)}"


class Checkout(Project):
    """Each of the steps runs the whole program, after the step before it."""

    def __init__(
        self, user: User, program: Path, mode: Mode = PLAIN_COMMAND, step_count: int = 1
    ) -> None:
        # Tools fill caches in the home directory, which must not help another test or the oracle.
        self.user = user.with_new_home()
        super().__init__(self.user, program)
        self._mode = mode
        self._cache_lines = {f"step{index}": "cache: true" for index in range(step_count)}
        self._write_pipeline()
        (self.root / "README.md").write_text("# Example\n")
        self.user.own(self.root)
        self.download()
        self.git("init", "--initial-branch=main")
        self.git("add", "--all")
        self.git("commit", "--message=first")

    def _write_pipeline(self) -> None:
        lines = ["steps:"]
        needs: list[str] = []
        for name, cache_line in self._cache_lines.items():
            keys = self._mode.step(self.command) | {"needs": needs}
            lines.append(f"  {name}:")
            lines += [f"    {key}: {json.dumps(value)}" for key, value in keys.items()]
            lines.append(f"    {cache_line}")
            needs = [name]
        (self.root / "pipeline.yaml").write_text("\n".join(lines) + "\n")

    def paste(self, lines: dict[str, str]) -> None:
        """Replaces the `cache` lines of these steps."""
        self._cache_lines |= lines
        self._write_pipeline()

    def git(self, *arguments: str) -> None:
        self.user.run([*_GIT, *arguments], self.root, {})

    def dagmar(self, *arguments: str) -> str:
        return self.user.run(["dagmar", *arguments], self.root, {})

    def run_cached(self) -> Run:
        result = self.user.attempt(["dagmar", "run", "-o", "json"], self.root, {})
        assert result.returncode == 0, result.stderr
        record = json.loads(result.stdout)
        run = record["run_id"]
        logs = [self.dagmar("logs", "--raw", f"{run}/{step}") for step in self._cache_lines]
        statuses = [record["steps"][step]["cache"] for step in self._cache_lines]
        return Run(run, "".join(logs), result.stderr, statuses)

    def delete_outputs(self) -> None:
        # The second --force also deletes repositories that the program has created.
        self.git("clean", "-dx", "--force", "--force", "--exclude=.dagmar")

    def files(self) -> dict[str, str]:
        """Describes each path, except for Dagmar's files, the repository and Python's bytecode."""
        files = {}
        for path in self.root.rglob("*"):
            name = path.relative_to(self.root)
            is_bytecode = path.suffix == ".pyc" or path.name == "__pycache__"
            if name.parts[0] not in (".dagmar", ".git", "pipeline.yaml") and not is_bytecode:
                files[str(name)] = _describe(path)
        return files

    def change_times(self) -> dict[str, int]:
        return {name: (self.root / name).lstat().st_ctime_ns for name in self.files()}


def _describe(path: Path) -> str:
    if path.is_symlink():
        return f"link to {os.readlink(path)}"
    if path.is_dir():
        return "directory"
    kind = "executable" if os.access(path, os.X_OK) else "file"
    return f"{kind} {hashlib.sha256(path.read_bytes()).hexdigest()}"
