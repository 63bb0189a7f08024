"""The cold start of a fork for which the imports of the parent have come too early.

Packages read variables such as `OMP_NUM_THREADS` once, often in native code, so nobody can tell
which variables matter. And the first step cannot tell what the modules of later steps will do.
"""

import builtins
import os
import posix
import sys

from dagmar import _ahead, _function


class Watch:
    """Notices a module that sets variables for packages. Most forks run none of this code."""

    def __init__(self, ahead):
        places = {name: _ahead.file_of(sys.modules.get(name)) for name in ahead - {"dagmar"}}
        self._packages = {name for name, file in places.items() if _ahead.is_installed(file)}
        self._outside = tuple(folder + os.sep for folder in _ahead.folders())
        self._ahead = ahead
        self._import = self._environment = None
        #: The directory and the command line of the step.
        self.start = None
        # `os.environ` calls this function before it changes.
        os.putenv = self.putenv

    def putenv(self, name, value):
        is_early = self.start and _function.IMPORTING and self._environment is None
        if is_early and os.environb.get(os.fsencode(name)) != value and self._is_project():
            self._environment = dict(os.environb)
            self._import, builtins.__import__ = builtins.__import__, self._watched_import
        posix.putenv(name, value)

    def _is_project(self):
        """Whether the innermost module that is being imported belongs to the project."""
        frame = sys._getframe()
        while frame and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        return frame and not frame.f_code.co_filename.startswith(self._outside)

    def _watched_import(self, name, globals=None, locals=None, fromlist=(), level=0):
        if not _function.IMPORTING:
            # The function has begun, and a second start would repeat its work.
            if builtins.__import__ == self._watched_import:
                builtins.__import__ = self._import
        elif level == 0 and name.partition(".")[0] in self._packages:
            self._start_cold()
        return self._import(name, globals, locals, fromlist, level)

    def found_elsewhere(self, package):
        """Reacts to a search path that leads to another file for a package than the parent's."""
        if not self.start:
            return
        if _function.IMPORTING or not _function.has_begun:
            self._start_cold()
        # The function has begun, and a second start would repeat its work.
        if package in self._ahead:
            for name in [name for name in sys.modules if name.partition(".")[0] == package]:
                del sys.modules[name]

    def _start_cold(self):
        directory, words = self.start
        os.chdir(directory)
        os.execve(sys.executable, [sys.executable, *words[1:]], self._environment or os.environb)
