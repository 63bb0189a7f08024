"""What a step's module imports first, as `scan` finds it in the source."""

from __future__ import annotations

import marshal
import os
import posix

from dagmar.runtime.forkserver import packages

#: A module, with the names after `import` if the statement has a `from`.
Statement = tuple[str, list[str]]


class Imports:
    def __init__(self) -> None:
        #: The imports of listed modules, in their order.
        self.statements: list[Statement] = []
        #: The modules of `warm`. A step may import them at any time, or never.
        self.warm_modules: list[str] = []
        #: Those of `packages.LATE_MODULES` that the project's code uses.
        self.late_modules: list[str] = []
        #: The strings in the source that may name variables, if there is a late module.
        self.named_variables: set[str] = set()
        #: The modules that have failed a check, with their hazards.
        self.left_out: dict[str, str] = {}
        #: The other packages that are imported before the last of these statements.
        self.earlier_packages: set[str] = set()
        #: The files that were scanned. Those of the project are relative to the step's directory.
        self.sources: dict[str, bytes] = {}
        #: The step's `sys.path`.
        self.search_path: list[str] = []

    def leave_out(self, statement: Statement, hazard: str, affects_later_imports: bool) -> None:
        """Leaves an import to the steps, and the later ones of its package, as if not listed."""
        module, _ = statement
        self.left_out[module] = hazard
        for names in (self.warm_modules, self.late_modules):
            names[:] = [name for name in names if not packages.contains((name,), module)]
        if statement not in self.statements:
            return

        package = packages.top_level(module)
        index = self.statements.index(statement)
        later = [
            other for other in self.statements[index:] if packages.top_level(other[0]) != package
        ]
        del self.statements[index:]
        if later and not affects_later_imports:
            self.statements += later
            self.earlier_packages.add(package)

    def is_current(self) -> bool:
        """Whether a scan in the working directory would read the same sources."""
        for path, source in self.sources.items():
            try:
                fd = posix.open(path, os.O_RDONLY)
            except OSError:
                return False
            is_same = os.read(fd, len(source) + 1) == source
            os.close(fd)
            if not is_same:
                return False
        return True


def find(module: str, listed: tuple[str, ...], project: str) -> Imports | None:
    """Scans a module as a step in the working directory would find it. None if it is missing.

    This happens in a fork, so that the server gets neither the parser nor a new search path.
    """
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            from dagmar.runtime.forkserver import scan

            with open(writer, "wb") as pipe:
                marshal.dump(vars(scan.scan(module, listed, project)), pipe)
        finally:
            os._exit(0)

    os.close(writer)
    with open(reader, "rb") as pipe:
        message = pipe.read()
    os.waitpid(pid, 0)
    if not message:
        return None
    imports = Imports()
    vars(imports).update(marshal.loads(message))
    return imports
