"""Runs the `Snakefile`."""

import harness

if __name__ == "__main__":
    options = ["--cores=2", "--force-use-threads", "--scheduler=greedy", "--quiet=all"]
    harness.main_for_command("snakemake", "result.json", *options)
