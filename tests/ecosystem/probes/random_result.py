"""Has constant results, and a random one in the place that `place.txt` names."""

import sqlite3
import uuid
from contextlib import closing
from pathlib import Path

value = uuid.uuid4().hex
print("constant")
Path("constant.txt").write_text("constant")

match Path("place.txt").read_text():
    case "stdout":
        print(value)
    case "file":
        if not Path("result.txt").exists():
            Path("result.txt").write_text(value)
    case "name":
        Path(value).touch()
    case "log":
        with open("result.log", "a") as log:
            log.write(value)
    case "database":
        with closing(sqlite3.connect("result.db")) as database, database:
            database.execute("create table if not exists results as select ?", [value])
    case "home":
        memo = Path.home() / "memo.txt"
        if not memo.exists():
            memo.write_text(value)
        print(memo.read_text())
