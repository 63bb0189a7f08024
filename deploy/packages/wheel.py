"""Builds a wheel that includes the binary, so that `pip install` puts `dagmar` on the path.

    python3 deploy/packages/wheel.py PROGRAM DIR

The wheel has no Python code that depends on a version, so one file serves all of them.
"""

import base64
import hashlib
import re
import subprocess
import sys
import zipfile
from pathlib import Path

SUMMARY = "A workflow engine for ML and data teams"
PYTHON = ">=3.9"
REPOSITORY = Path(__file__).resolve().parents[2]
# The Python SDK, which the wheel includes.
SDK = REPOSITORY / "sdk" / "python" / "src"
# A fixed timestamp makes the wheel reproducible.
TIME = (2026, 1, 1, 0, 0, 0)
# By their names in the output of readelf.
MACHINES = {"X86-64": "x86_64", "AArch64": "aarch64"}


def main(program: Path, into: Path) -> None:
    # The program may be for another architecture, so it is not run.
    [version] = re.findall(r'^version = "(.*)"$', (REPOSITORY / "Cargo.toml").read_text(), re.M)
    tag = f"py3-none-{platform(program)}"
    info = f"dagmar-{version}.dist-info"
    files = {f"dagmar-{version}.data/scripts/dagmar": (program.read_bytes(), 0o755)}
    for path in sorted((SDK / "dagmar").rglob("*")):
        if path.is_file() and "__pycache__" not in path.parts:
            files[str(path.relative_to(SDK))] = (path.read_bytes(), 0o644)
    texts = {
        "METADATA": f"Metadata-Version: 2.1\nName: dagmar\nVersion: {version}\n"
        f"Summary: {SUMMARY}\nLicense: Apache-2.0\nRequires-Python: {PYTHON}\n"
        "Requires-Dist: cloudpickle>=3\n"
        f"Description-Content-Type: text/markdown\n\n{(REPOSITORY / 'README.md').read_text()}",
        "WHEEL": f"Wheel-Version: 1.0\nGenerator: dagmar\nRoot-Is-Purelib: false\nTag: {tag}\n",
        "LICENSE": (REPOSITORY / "LICENSE").read_text(),
    }
    files |= {f"{info}/{name}": (text.encode(), 0o644) for name, text in texts.items()}
    rows = (f"{name},{fingerprint(data)},{len(data)}\n" for name, (data, _) in files.items())
    record = "".join(rows)
    files[f"{info}/RECORD"] = (f"{record}{info}/RECORD,,\n".encode(), 0o644)
    write(into / f"dagmar-{version}-{tag}.whl", files)


def platform(program: Path) -> str:
    """The platform tag: the C library that the program needs, and its architecture."""
    command = ["readelf", "--file-header", "--version-info", str(program)]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    [machine] = [machine for name, machine in MACHINES.items() if name in text]
    minor = max([17, *map(int, re.findall(r"GLIBC_2\.(\d+)", text))])
    return f"manylinux_2_{minor}_{machine}"


def fingerprint(data: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest())
    return "sha256=" + digest.rstrip(b"=").decode()


def write(path: Path, files: dict[str, tuple[bytes, int]]) -> None:
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as wheel:
        for name, (data, mode) in files.items():
            entry = zipfile.ZipInfo(name, TIME)
            entry.external_attr = (0o100000 | mode) << 16
            entry.compress_type = zipfile.ZIP_DEFLATED
            wheel.writestr(entry, data)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
