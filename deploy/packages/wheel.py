"""Builds a wheel that includes the binary, so that `pip install` puts `dagmar` on the path.

    python3 deploy/packages/wheel.py PROGRAM DIR

The wheel has no Python code that depends on a version, so one file serves all of them.
"""

import base64
import hashlib
import platform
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


def main(program: Path, into: Path) -> None:
    result = subprocess.run([program, "version"], capture_output=True, text=True, check=True)
    version = result.stdout.split()[1]
    machine = platform.machine()
    platforms = [f"manylinux_{'_'.join(library(program))}_{machine}"]
    info = f"dagmar-{version}.dist-info"
    files = {f"dagmar-{version}.data/scripts/dagmar": (program.read_bytes(), 0o755)}
    for path in sorted((SDK / "dagmar").rglob("*")):
        if path.is_file() and "__pycache__" not in path.parts:
            files[str(path.relative_to(SDK))] = (path.read_bytes(), 0o644)
    tags = "".join(f"Tag: py3-none-{name}\n" for name in platforms)
    texts = {
        "METADATA": f"Metadata-Version: 2.1\nName: dagmar\nVersion: {version}\n"
        f"Summary: {SUMMARY}\nLicense: Apache-2.0\nRequires-Python: {PYTHON}\n"
        "Requires-Dist: cloudpickle>=3\n"
        f"Description-Content-Type: text/markdown\n\n{(REPOSITORY / 'README.md').read_text()}",
        "WHEEL": f"Wheel-Version: 1.0\nGenerator: dagmar\nRoot-Is-Purelib: false\n{tags}",
        "LICENSE": (REPOSITORY / "LICENSE").read_text(),
    }
    files |= {f"{info}/{name}": (text.encode(), 0o644) for name, text in texts.items()}
    rows = (f"{name},{fingerprint(data)},{len(data)}\n" for name, (data, _) in files.items())
    record = "".join(rows)
    files[f"{info}/RECORD"] = (f"{record}{info}/RECORD,,\n".encode(), 0o644)
    write(into / f"dagmar-{version}-py3-none-{'.'.join(platforms)}.whl", files)


def library(program: Path) -> list[str]:
    """The C library that the program needs, as [major, minor]."""
    names = subprocess.run(["objdump", "-T", program], capture_output=True, text=True, check=True)
    words = names.stdout.replace("(", " ").replace(")", " ").split()
    versions = {word[len("GLIBC_") :] for word in words if word.startswith("GLIBC_2")}
    newest = max([int(version.split(".")[1]) for version in versions] + [17])
    return ["2", str(newest)]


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
