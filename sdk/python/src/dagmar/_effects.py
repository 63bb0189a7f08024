"""Effects of imports that are right for one process, and wrong for forks of many steps."""

import _signal
import atexit
import os
import sys

from dagmar import _ahead

#: Events of Python's audit: those that remove files, and others that reach beyond the process.
_REMOVALS = ("os.remove", "os.rmdir", "shutil.rmtree")
_OUTWARD = ("os.kill", "os.rename", "os.system", "socket.connect", "subprocess.Popen")

#: The time that the handlers of `atexit` have in the trial.
_TRIAL_SECONDS = 10


def of_logging():
    """An obstacle if the root logger is set up: `basicConfig` of a step would do nothing."""
    logging = sys.modules.get("logging")
    is_set = logging and (logging.root.handlers or logging.root.level != logging.WARNING)
    return "an import sets up the root logger" if is_set else ""


def of_directory():
    """An obstacle if a package has kept the current directory, which is not that of any step."""
    here, ours = os.getcwd() + os.sep, os.path.dirname(__file__)
    kinds = (str, getattr(sys.modules.get("pathlib"), "PosixPath", str))
    for name, module in list(sys.modules.items()):
        if _ahead.is_installed(_ahead.file_of(module)):
            for key, value in list(vars(module).items()):
                path = f"{value}{os.sep}" if type(value) in kinds else ""
                if path.startswith(here) and not path.startswith(ours):
                    return f"`{name}.{key}` keeps the directory of the import"
    return ""


def of_exit():
    """An obstacle if the end of one fork would remove files of all others. Forks once to find out.

    Forks cannot leave out the handlers of the parent: these also finish what a step has begun.
    """
    child = os.fork()
    if child == 0:
        removed = []
        try:
            _signal.alarm(_TRIAL_SECONDS)
            sys.addaudithook(lambda event, values: _audit(event, values, removed))
            atexit._run_exitfuncs()
        finally:
            os._exit(bool(removed))
    has_failed = os.waitpid(child, 0)[1]
    return "a handler of `atexit` removes files or does not end" if has_failed else ""


def _audit(event, values, removed):
    """Keeps the trial from disturbing steps. Only temporary files go: nobody else removes them."""
    if event in _REMOVALS:
        # Inside of a tree, paths are relative to the descriptor of a folder.
        is_inside = removed and values[1:] not in ((), (-1,), (None,))
        removed.append(values[0])
        temporary = getattr(sys.modules.get("tempfile"), "tempdir", None)
        if not is_inside and os.path.dirname(values[0]) != temporary:
            raise RuntimeError(event)
    elif event in _OUTWARD or event == "open" and values[2] & os.O_ACCMODE:
        raise RuntimeError(event)
