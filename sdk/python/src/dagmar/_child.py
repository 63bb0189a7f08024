"""A forked step: what it does before the code of its user, and how it ends."""

import _signal
import gc
import os
import stat
import sys
import time

# The class of all files, also of those written in C, and without the cost of an abstract class.
from _io import _IOBase
from atexit import _run_exitfuncs
from os import _exit

from dagmar import _function, _parameters

#: Stands in the first environment of the parent, in place of a step's fence. The supervisor finds
#: the processes of a step by what the system shows as their first environment.
_FENCE = b"DAGMAR_FENCE"
_DIGITS = 20

#: The file that says how early the system kills this process.
_IMPORTANCE = b"/proc/self/oom_score_adj"

#: Most messages are shorter, and take one read.
_FIRST_BYTES = 4 << 10

#: The arguments with which `bytes.decode` does the work of `os.fsdecode`.
_CODEC = sys.getfilesystemencoding(), sys.getfilesystemencodeerrors()

#: The descriptors that the step was given.
_GIVEN = [0, 1, 2]

#: A flag that all classes have which are written in Python.
_HEAP_TYPE = 1 << 9

_PROGRAMS = {"_main.py": _function.main, "_reduce.py": _function.main_of_reducer}


def receive(socket):
    """Reads texts that end in NUL, behind their length. Nothing else follows them. If the other
    side is gone, this process ends."""
    message = os.read(socket, _FIRST_BYTES)
    length = 4 + int.from_bytes(message[:4], sys.byteorder)
    while len(message) < length:
        message += os.read(socket, length) or _exit(1)
    return message[4:-1].split(b"\0")


class Changes:
    """The differences between this process and one that was started for a step."""

    def __init__(self, entries, directory):
        given, now = dict(entry.partition(b"=")[::2] for entry in entries), dict(os.environb)
        # A program that started Python, such as a shim, has the last word on these variables.
        self._fixed = {name for name in {*given, *now} if given.get(name) != now.get(name)}
        self._directory = here = os.fsencode(directory)
        self._places = [name for name in self._fixed if now.get(name) == here]
        self._paths = _relative_paths(os.fsdecode(given.get(b"PYTHONPATH", b"")), directory)
        self._address = _address_of_fence()
        self.show(b"")
        with open(_IMPORTANCE, "rb") as file:
            self.importance = file.read()

    def apply(self, entries, directory):
        """Sets what Python would have found if it had been started in this directory, with these
        variables beside those that this process has."""
        os.chdir(directory)
        for entry in entries:
            name, _, value = entry.partition(b"=")
            if name and name not in self._fixed:
                _parameters.give(name, value)
                if name == b"TZ":
                    time.tzset()
        self.show(_parameters.ENVIRONMENT[_FENCE])
        if directory != self._directory:
            for name in self._places:
                _parameters.give(name, directory)
            if self._paths:
                here, paths = os.fsdecode(directory), self._paths
                sys.path[:] = [_join(here, paths[one]) if one in paths else one for one in sys.path]

    def show(self, fence):
        """Writes the fence to where the system shows it."""
        memory = os.open(b"/proc/self/mem", os.O_RDWR)
        os.pwrite(memory, fence.rjust(_DIGITS, b"0"), self._address)
        os.close(memory)


def _relative_paths(given, directory):
    """The folders of PYTHONPATH that depend on the directory, by their absolute paths: relative
    ones, and those inside the directory that a shim has added to the `given` ones."""
    found, paths = {}, os.environ.get("PYTHONPATH", "")
    for path in paths.split(os.pathsep):
        if path not in given.split(os.pathsep) and f"{path}/".startswith(f"{directory}/"):
            path = os.path.relpath(path, directory)
        if not os.path.isabs(path):
            found[_join(directory, path)] = path
    return found


def _join(directory, path):
    return os.path.normpath(os.path.join(directory, path))


def _address_of_fence():
    with open("/proc/self/environ", "rb") as file:
        place = file.read().index(_FENCE + b"=" + b"0" * _DIGITS) + len(_FENCE) + 1
    with open("/proc/self/stat", "rb") as file:
        # Field 50 of the line. The second one ends with the last bracket, and may hold blanks.
        return int(file.read().rpartition(b")")[2].split()[47]) + place


def become(importance):
    """Sets which processes the system kills first."""
    file = os.open(_IMPORTANCE, os.O_RDWR)
    os.write(file, importance)
    os.close(file)


def main(files, changes, watch, last):
    """Runs the step that these files belong to, and ends this process. `last` is the name of the
    parent's last module."""
    code = run(files, changes, watch)
    # Without other threads there is nothing to wait for.
    if has_threads():
        sys.modules["threading"]._shutdown()
    try:
        _run_exitfuncs()
    except BaseException:
        # Before Python 3.10 the last error is raised as well as printed.
        pass
    # Python's own end would also destroy what the parent has made, which takes long.
    if not clean_up(last) and code >= 0:
        _finish_fully(code)
    if code < 0:
        _signal.signal(-code, _signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    _exit(code)


def run(files, changes, watch):
    """Runs a step, and returns its exit code. The files are its two streams, a socket with its
    orders, and the lock that it holds."""
    try:
        _, words = watch.start = _begin(files, changes)
    except BaseException:
        # Nobody has heard of this process. The step starts by itself, and tells what is wrong.
        _exit(1)
    _, *sys.argv = b"\0".join(words).decode(*_CODEC).split("\0")
    return _run(_PROGRAMS[sys.argv[0].rpartition("/")[2]])


def _begin(files, changes):
    """Takes the place of a process that was started for the step. Returns its directory and its
    command line."""
    become(changes.importance)
    os.setpgid(0, 0)
    stdout, stderr, orders, *lock = files
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    if lock:
        _GIVEN.append(os.dup2(*lock, 3))
    count, directory, *texts = receive(orders)
    words = texts[: int(count)]
    changes.apply(texts[len(words) :], directory)
    os.write(orders, os.getpid().to_bytes(4, sys.byteorder))
    # The supervisor answers once it looks after this process. Without it, nothing begins.
    if not os.read(orders, 1):
        _exit(1)
    for file in files:
        os.close(file)
    return directory, words


def _run(program):
    """Runs a program, and returns its exit code as Python chooses it; -2 is the signal 2."""
    try:
        program()
    except SystemExit as end:
        if end.code is None or isinstance(end.code, int):
            return (end.code or 0) & 0xFF
        print(end.code, file=sys.stderr)
        return 1
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
        return -_signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    return 0


def clean_up(last):
    """Destroys the modules behind the `last` one of the parent, and flushes all files. Returns
    whether nothing else is left to do."""
    files = [one for one in gc.get_objects() if issubclass(type(one), _IOBase)]
    _flush(files)
    # Without their modules, objects of the user are destroyed, and may still write.
    for name in list(iter(reversed(sys.modules).__next__, last)):
        del sys.modules[name]
    gc.collect()
    # Only now files are closed, and none of them before another one that writes to it.
    files.clear()
    _flush([sys.__stdout__, sys.__stderr__, sys.stdout, sys.stderr])
    return not _has_loose_ends()


def _has_loose_ends():
    """Whether open files or objects with `__del__` have outlived the modules of the step. A cache
    or a handler of the parent can refer to these, and native code has buffers of its own."""
    try:
        if _unfinished():
            return True
        for number in os.listdir("/proc/self/fd"):
            link = f"/proc/self/fd/{number}"
            # The descriptor of the listing is gone. A link has the mode of its descriptor.
            if int(number) not in _GIVEN and os.access(link, os.F_OK):
                if os.path.isfile(link) and os.lstat(link).st_mode & stat.S_IWUSR:
                    return True
    except Exception:
        return True
    return False


def _finish_fully(code):
    """Takes the whole way out of Python and of C."""
    # A collection puts each object behind its owner.
    gc.collect()
    try:
        from ctypes import PYFUNCTYPE, py_object, pythonapi

        # Python would come to these only when the modules that they need are empty. Unlike a call
        # of `__del__`, this one is not repeated. Plain files need no module, and stay open.
        finalize = PYFUNCTYPE(None, py_object)(("PyObject_CallFinalizer", pythonapi))
        for one in sorted(_unfinished(), key=lambda one: issubclass(type(one), _IOBase)):
            if type(one).__module__ != "_io":
                finalize(py_object(one))
    finally:
        gc.unfreeze()
        sys.exit(code)


def _unfinished():
    """The objects of this fork that have work to do at their end, without the standard streams."""
    found = []
    for one in gc.get_objects():
        kind = type(one)
        if issubclass(kind, _IOBase):
            has_work = _is_open(one)
        else:
            is_class = kind.__flags__ & _HEAP_TYPE
            has_work = is_class and type(getattr(kind, "__del__", None)) is type(main)
        if has_work and one is not sys.stdout and one is not sys.stderr:
            found.append(one)
    return found


def _is_open(file):
    try:
        return not file.closed and file.writable()
    except Exception:
        # Detached from its buffer.
        return False


def has_threads():
    """Whether other threads run. Once `threading` is imported, each fork pays 140 pages for it."""
    return "threading" in sys.modules and sys.modules["threading"].active_count() > 1


def _flush(files):
    for file in files:
        try:
            file.flush()
        except Exception:
            # Closed, or without a reader.
            pass
