"""The equivalent of `runnable.sdk`: it re-exports the whole package."""

from typing import TYPE_CHECKING

import dagmar

if TYPE_CHECKING:
    from dagmar import *  # noqa: F403

__all__ = dagmar.__all__


def __getattr__(name: str) -> object:
    return getattr(dagmar, name)
