"""The search path of a fork, which can lead to other modules than those that the parent found."""

import os
import sys
from importlib.machinery import PathFinder, all_suffixes

from dagmar import _ahead


class Missed:
    """The names that imports have looked for in vain, while this was the last of all finders."""

    def __init__(self):
        self.names = set()

    def find_spec(self, name, path=None, target=None):
        if path is None:
            self.names.add(name)


class Path(list):
    """`sys.path`, which calls `tell` with each module for which a new folder has another file.

    No finder could notice these: Python asks none for a module that is loaded.
    """

    __slots__ = ("_files", "_entries", "_seen", "_tell")

    @classmethod
    def install(cls, ahead, missed, tell):
        path = sys.path = cls(sys.path)
        loaded = ahead.difference(sys.builtin_module_names)
        path._files = {name: _ahead.file_of(sys.modules.get(name)) for name in loaded}
        path._files.update(dict.fromkeys(missed))
        path._entries = {name + suffix for name in path._files for suffix in ["", *all_suffixes()]}
        archives = [one for one in path if one.endswith(".zip")]
        path._seen, path._tell = {*_ahead.folders(), *archives, path[0]}, tell

    def insert(self, index, folder):
        list.insert(self, index, folder)
        self._look([folder])

    def append(self, folder):
        self.insert(len(self), folder)

    def __setitem__(self, index, value):
        list.__setitem__(self, index, value)
        self._look(self)

    def __reduce_ex__(self, protocol):
        return list, (self[:],)

    def _look(self, folders):
        for folder in folders if self is sys.path else ():
            if isinstance(folder, str) and folder not in self._seen:
                try:
                    entries = os.listdir(folder or ".")
                except (OSError, ValueError):
                    continue
                for entry in self._entries.intersection(entries):
                    name = entry.partition(".")[0]
                    if self._differs(name, f"{folder}/{entry}"):
                        self._tell(name)

    def _differs(self, name, place):
        file = self._files[name]
        if file in (place, f"{place}/__init__.py"):
            return False
        # A module that the fork has imported by itself stays, as in a cold start.
        if file and file != _ahead.file_of(sys.modules.get(name)):
            return False
        spec = PathFinder.find_spec(name)
        real = os.path.realpath
        return spec and (file is None or spec.origin and real(spec.origin) != real(file))
