import importlib.metadata
import inspect
import pkgutil
import sys
import zipfile
from pathlib import Path


def main():
    Path("plugins").mkdir(exist_ok=True)
    Path("plugins/first.py").write_text("VALUE = 1\n")
    importlib.invalidate_caches()
    plugin = importlib.import_module("plugins.first")
    print(plugin.VALUE, [module.name for module in pkgutil.iter_modules(["plugins"])])

    Path("plugins/first.py").write_text("VALUE = 200\n")
    print(importlib.reload(plugin).VALUE, inspect.getsource(plugin))

    with zipfile.ZipFile("bundle.zip", "w") as bundle:
        bundle.writestr("zipped.py", "VALUE = 3")
    sys.path.append("bundle.zip")
    print(importlib.import_module("zipped").VALUE, importlib.metadata.version("pytest"))


if __name__ == "__main__":
    main()
