"""The equivalent of `runnable.names`."""

import secrets


def get_random_name() -> str:
    """Returns a random run ID."""
    return f"run-{secrets.token_hex(4)}"
