import os
import pickle
import shutil
from pathlib import Path


class Storage:
    # Built-in functions do not become methods, but wrappers of them would.
    open = open
    rename = os.rename


def main():
    Path("data").mkdir(exist_ok=True)
    with Storage().open("data/new", "w") as file:
        file.write("text")
    Storage().rename("data/new", "data/a.txt")
    shutil.unpack_archive(shutil.make_archive("data", "zip", "data"), "copy")
    print(os.listdir("copy"), oct(os.stat("copy/a.txt").st_mode))
    print(shutil.rmtree.avoids_symlink_attacks, os.open in os.supports_dir_fd)
    print(pickle.loads(pickle.dumps(open)))


if __name__ == "__main__":
    main()
