"""An item of a sweep. As a step, it crashes once, and must continue from its own checkpoint."""

import json
import os
from pathlib import Path

EPOCHS = 5
EPOCHS_BEFORE_CRASH = 3


def checkpoint_directory():
    if "DAGMAR_RUN" not in os.environ:
        return Path()
    if __name__ == "__main__":
        return Path(os.environ["DAGMAR_CHECKPOINT"])

    import dagmar as dg

    return dg.checkpoint_dir()


def main():
    attempt = os.environ.get("DAGMAR_ATTEMPT")
    rate = int(os.environ["item"]) + 1  # noqa: SIM112
    file = checkpoint_directory() / "updates.json"
    updates = json.loads(file.read_text()) if file.exists() else []
    if len(updates) != (EPOCHS_BEFORE_CRASH if attempt == "2" else 0):
        # A failure would only be retried.
        print(f"attempt {attempt} started with {updates}")
        return

    while len(updates) < EPOCHS:
        if attempt == "1" and len(updates) == EPOCHS_BEFORE_CRASH:
            raise SystemExit("simulated crash")
        updates.append(rate)
        file.write_text(json.dumps(updates))
    print(sum(updates))


if __name__ == "__main__":
    main()
