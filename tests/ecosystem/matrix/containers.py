"""Docker, rootless Podman, and an image that is made from this machine's files."""

import importlib.metadata
import pwd
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from contextlib import ExitStack
from pathlib import Path

from packaging.requirements import Requirement

from harness import User
from matrix.processes import Daemon

IMAGE = "localhost/matrix:1"

_PROGRAMS = ["sh", "cat", "id", "mkdir", "wc"]

#: Works without systemd, with either version of cgroups, and under low limits.
_PODMAN_CONFIGURATION = """
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
default_sysctls = []
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
"""


def start_docker(user: User, image: Path, cleanup: ExitStack) -> str:
    """Starts Docker as root, for the user's group. Returns the value of `DOCKER_HOST`."""
    host = "unix:///run/matrix-docker.sock"
    argv = [
        "dockerd",
        f"--host={host}",
        f"--data-root={user.home}/docker",
        f"--group={pwd.getpwnam('nobody').pw_gid}",
        "--bridge=none",
        "--iptables=false",
        "--ip6tables=false",
    ]
    daemon = Daemon(user, argv, {}, as_root=True)
    cleanup.callback(daemon.stop)
    daemon.wait_until(Path(host.removeprefix("unix://")).exists)
    user.run(["docker", "import", str(image), IMAGE], user.home, {"DOCKER_HOST": host})
    return host


def start_podman(user: User, image: Path, cleanup: ExitStack) -> str:
    """Starts Podman as the user. Returns the value of `DOCKER_HOST`."""
    runtime = Path(f"/run/user/{pwd.getpwnam('nobody').pw_uid}")
    configuration = user.home / "containers.conf"
    configuration.write_text(_PODMAN_CONFIGURATION)
    variables = {"XDG_RUNTIME_DIR": str(runtime), "CONTAINERS_CONF": str(configuration)}
    podman = ["podman", "--storage-driver=overlay"]
    user.run([*podman, "import", str(image), IMAGE], user.home, variables)

    socket = runtime / "podman.sock"
    daemon = Daemon(user, [*podman, "system", "service", "--time=0", f"unix://{socket}"], variables)
    cleanup.callback(daemon.stop)
    daemon.wait_until(socket.exists)
    return f"unix://{socket}"


def write_image(archive: Path) -> None:
    """Packs a shell, Python and IPython. Like most images, it has no account for the user."""
    interpreter = Path(sys.executable).resolve()
    library = Path(sysconfig.get_path("stdlib"))
    programs = {f"/bin/{name}": shutil.which(name) for name in _PROGRAMS}
    programs[str(interpreter.with_name("python3"))] = str(interpreter)
    linked = [*programs.values(), *library.glob("lib-dynload/*.so")]
    listing = subprocess.check_output(["ldd", *linked], text=True)

    with tarfile.open(archive, "w", dereference=True, format=tarfile.GNU_FORMAT) as image:
        image.add("/tmp", recursive=False)
        for name, program in programs.items():
            image.add(program, name)
        for shared_object in set(re.findall(r"(/\S+) \(0x", listing)):
            image.add(shared_object)
        for module in library.iterdir():
            if not module.name.startswith(("config-", "test")):
                image.add(module)
        for name in _with_dependencies("ipython"):
            for top in {file.parts[0] for file in importlib.metadata.files(name)} - {".."}:
                image.add(Path(sysconfig.get_path("purelib"), top), str(library / top))


def _with_dependencies(package: str) -> set[str]:
    names = {package}
    for line in importlib.metadata.requires(package) or []:
        requirement = Requirement(line)
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            names |= _with_dependencies(requirement.name)
    return names
