"""Servers and places start when the first test needs them, and stay for all others."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest

from harness import User
from matrix.containers import start_docker, start_podman, write_image
from matrix.exported import Argo, StepFunctions
from matrix.places import Cluster, Place
from matrix.services import Services


@pytest.fixture(scope="session")
def cleanup(user: User) -> Iterator[ExitStack]:
    """Stops the servers before the user's home directory is removed."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture(scope="session")
def services(user: User, cleanup: ExitStack) -> Services:
    return Services(user, cleanup)


@pytest.fixture(scope="session")
def places(user: User, services: Services, cleanup: ExitStack) -> Callable[[str], Place]:
    @cache
    def image() -> Path:
        archive = user.home / "image.tar"
        write_image(archive)
        return archive

    docker = cache(lambda: start_docker(user, image(), cleanup))
    podman = cache(lambda: start_podman(user, image(), cleanup))
    constructors = {
        "local": lambda: Place(user, services),
        "docker": lambda: Place(user, services, docker()),
        "podman": lambda: Place(user, services, podman()),
        "cluster": lambda: Cluster(user, services),
        "cluster_docker": lambda: Cluster(user, services, docker()),
        "cluster_podman": lambda: Cluster(user, services, podman()),
        "argo": lambda: Argo(user, services),
        "step_functions": lambda: StepFunctions(user, services),
    }

    @cache
    def start(name: str) -> Place:
        place = constructors[name]()
        cleanup.callback(place.close)
        return place

    return start


@pytest.fixture
def place(places: Callable[[str], Place], request: pytest.FixtureRequest) -> Place:
    return places(request.param)
