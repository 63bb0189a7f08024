"""Runs `flow.py`."""

import harness

if __name__ == "__main__":
    options = ["--max-workers=2", "--max-num-splits=9999"]
    harness.main_for_command("python", "flow.py", "--no-pylint", "--quiet", "run", *options)
