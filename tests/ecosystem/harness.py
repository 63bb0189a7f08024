"""Runs a program by hand or as a step, as a user who is not root."""

import json
import os
import pwd
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import uuid
from pathlib import Path
from typing import Any

import pytest

from differences import default_thread_counts
from modes import Mode

SUITE = Path(__file__).parent
REPOSITORY = SUITE.parent.parent
PROBES = SUITE / "probes"

TIMEOUT_SECONDS = 600

#: Makes a function of a program that is a shell script.
_SCRIPT_AS_FUNCTION = """
import subprocess

def main():
    subprocess.run(["bash", "-e", "main.sh"], check=True)
"""

_UNRELATED_PACKAGE = {
    "unrelated/__init__.py": "def main(): pass\n",
    "unrelated-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: unrelated\nVersion: 1.0\n",
    "unrelated-1.0.dist-info/RECORD": "unrelated/__init__.py,,\n",
    "unrelated-1.0.dist-info/entry_points.txt": "[console_scripts]\nunrelated = unrelated:main\n",
}


def _programs(directory: str, *marks: pytest.MarkDecorator) -> list[Any]:
    paths = sorted((SUITE / "programs" / directory).glob("[a-z]*"))
    return [pytest.param(path, id=path.stem, marks=marks) for path in paths]


#: The path of every program, as a parameter of a test.
PROGRAMS = _programs("light") + _programs("heavy", pytest.mark.heavy)


class User:
    """A user with an empty home directory, and an environment that does not depend on ours."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self._account = pwd.getpwnam("nobody") if os.geteuid() == 0 else None
        search_path = [
            str(home / "bin"),
            str(home / "venv/bin"),
            os.path.dirname(sys.executable),
            os.environ["PATH"],
        ]
        self._variables = {
            "HOME": str(home),
            "LANG": "C.UTF-8",
            "PATH": os.pathsep.join(search_path),
            "TMPDIR": str(home / "tmp"),
        }
        (home / "bin").mkdir()
        (home / "tmp").mkdir()
        self.own(home)

    def with_new_home(self) -> "User":
        """The same account and the same Dagmar, with another empty home directory."""
        user = User(Path(tempfile.mkdtemp(prefix="home-", dir=self.home)))
        (user.home / "bin/dagmar").symlink_to(self.home / "bin/dagmar")
        return user

    def create_environment(self) -> None:
        """Gives the user a `python` that has all our packages, and a directory for further ones."""
        self.run([sys.executable, "-m", "venv", "--without-pip", "venv"], self.home, {})
        line = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
        (self._site_packages() / "shared.pth").write_text(line)

    def install_package(self) -> None:
        """Adds what pip leaves of a small package with a command, which no program uses."""
        for name, text in _UNRELATED_PACKAGE.items():
            path = self._site_packages() / name
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        self.own(self._site_packages())

    def _site_packages(self) -> Path:
        return next(self.home.glob("venv/lib/*/site-packages"))

    def own(self, directory: Path) -> None:
        if self._account:
            for path in [directory, *directory.rglob("*")]:
                os.lchown(path, self._account.pw_uid, self._account.pw_gid)

    def process_options(self, directory: Path, variables: dict[str, str]) -> dict[str, Any]:
        """The arguments with which `subprocess` starts a process of this user."""
        options = {
            "cwd": directory,
            "env": variables | self._variables,
            # Not the usual one, so that the probe notices if Dagmar sets that.
            "umask": 0o002,
            "stdin": subprocess.DEVNULL,
        }
        if self._account:
            options["user"] = self._account.pw_uid
            options["group"] = self._account.pw_gid
            options["extra_groups"] = []
        return options

    def attempt(
        self, argv: list[str], directory: Path, variables: dict[str, str]
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail."""
        # Only the user who created a pipe can open it as /dev/stdout.
        shell = ["bash", "-o", "pipefail", "-c", '"$@" | cat', "bash"]
        return subprocess.run(
            [*shell, "timeout", "--kill-after=20", str(TIMEOUT_SECONDS), *argv],
            capture_output=True,
            text=True,
            check=False,
            **self.process_options(directory, variables),
        )

    def run(self, argv: list[str], directory: Path, variables: dict[str, str]) -> str:
        """Runs a command, and returns its standard output."""
        result = self.attempt(argv, directory, variables)
        if result.returncode != 0:
            summary = f"`{shlex.join(argv)}` exited with {result.returncode}"
            pytest.fail(f"{summary}\n{result.stdout}{result.stderr}", pytrace=False)
        return result.stdout


class Project:
    """A fresh copy of a program."""

    def __init__(self, user: User, program: Path) -> None:
        self._user = user
        self.root = Path(tempfile.mkdtemp(prefix=f"{program.stem}-", dir=user.home))
        if program.is_dir():
            shutil.copytree(program, self.root, dirs_exist_ok=True)
        else:
            shutil.copy(program, self.root / f"main{program.suffix}")

        self.command = "python main.py"
        if (self.root / "main.sh").exists():
            self.command = "bash -e main.sh"
            (self.root / "main.py").write_text(_SCRIPT_AS_FUNCTION)
        user.own(self.root)

    def download(self) -> None:
        """Fills the user's caches. Only this gets our variables, for proxies and certificates."""
        if (self.root / "download.sh").exists():
            variables = dict(os.environ)
            for cache in ("HF_HOME", "HF_HUB_CACHE", "XDG_CACHE_HOME"):
                variables.pop(cache, None)
            self._user.run(["bash", "-e", "download.sh"], self.root, variables)

    def by_hand(self, cpus: int = 1, **variables: str) -> str:
        variables |= default_thread_counts(cpus)
        output = self._user.run(["sh", "-c", self.command], self.root, variables)
        assert output, "the program prints nothing to compare"
        return output


class Engine:
    """Dagmar in one mode. `variables` name its cluster, if it has one."""

    def __init__(self, user: User, mode: Mode, variables: dict[str, str]) -> None:
        self._user = user
        self._mode = mode
        self._variables = variables

    def dagmar(self, project: Project, *arguments: str) -> str:
        return self._user.run(["dagmar", *arguments], project.root, self._variables)

    def as_step(self, project: Project, **keys: Any) -> str:
        """Runs the program as a step with these further keys, and returns its log."""
        step = self._mode.step(project.command) | keys
        run = self._run(project, step)
        return self.dagmar(project, "logs", "--raw", f"{run}/program")

    def as_map(self, project: Project, count: int, **keys: Any) -> list[str]:
        """Runs the program `count` times in turn, with `$item` counting from 0."""
        step = self._mode.step(project.command) | keys
        each = {
            "type": "map",
            "matrix": {"item": list(range(count))},
            "max_parallel": 1,
            "branch": {"steps": {"main": step}},
        }
        run = self._run(project, each)
        paths = [f"{run}/program[{index}].main" for index in range(count)]
        return [self.dagmar(project, "logs", "--raw", path) for path in paths]

    def _run(self, project: Project, program: dict[str, Any]) -> str:
        """Runs `program`, which is a step or a map. Returns the ID of the run."""
        self._write_pipeline(project, program)

        run = f"run-{uuid.uuid4().hex[:12]}"
        self.dagmar(project, "run", "--logs", "--run-id", run)
        return run

    def _write_pipeline(self, project: Project, program: dict[str, Any]) -> None:
        pipeline = {"steps": {"program": program}}
        (project.root / "pipeline.yaml").write_text(json.dumps(pipeline, indent=2))
        self._user.own(project.root)
