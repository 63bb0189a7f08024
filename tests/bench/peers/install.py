"""Installs each engine into a virtual environment of its own."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from engines import LIBRARIES, Engine

REPOSITORY = Path(__file__).resolve().parents[3]
# Holds the environments, and the directories in which the benchmarks run.
PEERS_HOME = Path(os.environ.get("PEERS_HOME") or Path(tempfile.gettempdir(), "peers")).absolute()


def search_path(engine: Engine) -> str:
    """Returns the PATH for the engine's programs."""
    venv = PEERS_HOME / engine.program
    return os.pathsep.join([str(venv / "bin"), str(venv / "conda/bin"), os.defpath])


def install_packages(engine: Engine, workload_packages: list[str]) -> None:
    """Installs the engine, and the packages of the workloads that it will run."""
    create_environment(engine)
    if workload_packages:
        pip_install(PEERS_HOME / engine.program, *LIBRARIES, *workload_packages)


def create_environment(engine: Engine) -> None:
    """Does nothing if the environment already has the pinned versions."""
    venv = PEERS_HOME / engine.program
    stamp = venv / "installed.txt"
    wanted = "\n".join([sys.version, *LIBRARIES, *engine.pip_packages, *engine.conda_packages])
    if stamp.exists() and stamp.read_text() == wanted:
        return
    print(f"installing {engine.program}", file=sys.stderr)
    subprocess.run([sys.executable, "-m", "venv", "--clear", venv], check=True)
    pip_install(venv, *LIBRARIES, *engine.pip_packages)
    if engine.conda_packages:
        create = ["micromamba", "create", "--quiet", "--yes", "--channel", "conda-forge"]
        subprocess.run([*create, "--prefix", venv / "conda", *engine.conda_packages], check=True)
    stamp.write_text(wanted)


def install_dagmar(binary: Path) -> str:
    """Installs the binary and this checkout's Python SDK, and returns the binary's version."""
    venv = PEERS_HOME / "dagmar"
    pip_install(venv, "--force-reinstall", str(REPOSITORY / "sdk/python"))
    installed = venv / "bin/dagmar"
    installed.unlink(missing_ok=True)
    shutil.copy(binary, installed)
    return subprocess.check_output([installed, "version"], text=True).split()[1]


def pip_install(venv: Path, *arguments: str) -> None:
    python = venv / "bin/python"
    if shutil.which("uv"):
        # Unlike pip, uv would leave the compilation of bytecode to the first measurement.
        command = ["uv", "pip", "install", "--compile-bytecode", "--python", python]
    else:
        command = [python, "-m", "pip", "install", "--disable-pip-version-check"]
    subprocess.run([*command, "--quiet", *arguments], check=True)
