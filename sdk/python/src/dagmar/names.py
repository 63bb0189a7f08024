"""Names for runs, which programs for runnable make by themselves."""

from __future__ import annotations

import secrets


def get_random_name() -> str:
    """A name that no other run has."""
    return f"run-{secrets.token_hex(4)}"
