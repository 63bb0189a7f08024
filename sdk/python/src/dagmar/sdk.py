"""All names of the package, where programs for runnable look for them: `dagmar.sdk`."""

from typing import TYPE_CHECKING

import dagmar

if TYPE_CHECKING:
    from dagmar import *  # noqa: F403

__all__ = dagmar.__all__


def __getattr__(name: str) -> object:
    return getattr(dagmar, name)
