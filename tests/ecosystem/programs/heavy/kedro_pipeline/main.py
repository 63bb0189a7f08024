import os
from pathlib import Path

os.environ["DO_NOT_TRACK"] = "true"

from kedro.framework.session import KedroSession
from kedro.framework.startup import bootstrap_project
from kedro.runner import ThreadRunner


def main():
    # Kedro requires this directory. It has only credentials, which are not sent to a cluster.
    Path("conf/local").mkdir(exist_ok=True)
    bootstrap_project(Path.cwd())
    with KedroSession.create() as session:
        session.run(runner=ThreadRunner())
    print(Path("total.txt").read_text())


if __name__ == "__main__":
    main()
