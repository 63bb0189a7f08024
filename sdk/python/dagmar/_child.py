"""A forked step: what it does before the code of its user, and how it ends."""

import _signal
import atexit
import gc
import os
import posix
import stat
import sys
import time

# The class of all files, also of those written in C, and without the cost of an abstract class.
from _io import _IOBase

from dagmar import _function, _parameters

#: Stands in the first environment of the parent, in place of a step's fence. The supervisor finds
#: the processes of a step by what the system shows as their first environment.
_FENCE = b"DAGMAR_FENCE="
_DIGITS = 20

#: The largest part of a message that is read at once.
_PIECE = 1 << 16

#: The descriptors that the step was given.
_GIVEN = [0, 1, 2]

#: A flag that all classes have which are written in Python.
_HEAP_TYPE = 1 << 9

_PROGRAMS = {"_main.py": _function.main, "_reduce.py": _function.main_of_reducer}


def receive(socket):
    """Reads texts that end in NUL, behind their length. Nothing else follows them."""
    message = _piece(socket)
    length = 4 + int.from_bytes(message[:4], sys.byteorder)
    while len(message) < length:
        message += _piece(socket)
    return message[4:].split(b"\0")[:-1]


def _piece(socket):
    """Reads what is there. Without anything this process ends: the other side is gone."""
    return os.read(socket, _PIECE) or os._exit(1)


def entries(texts):
    """Environment variables by name."""
    found = {}
    for text in texts:
        name, equals, value = text.partition(b"=")
        if name and equals:
            found[name] = value
    return found


class Changes:
    """What a program that started Python, such as a shim, has changed in its environment."""

    def __init__(self, given, directory):
        now = dict(os.environb)
        self._removed = [name for name in given if name not in now]
        self._set = {name: value for name, value in now.items() if given.get(name) != value}
        self.directory = directory
        self._address = _address_of_fence()
        self.show(b"")

    def apply(self, environment, directory):
        """Sets what Python would have found if it had been started in this directory, with these
        variables beside those that this process has."""
        for name, value in environment.items():
            if name not in self._set and name not in self._removed:
                # As `os.environb[name] = value`, without four calls of functions in Python.
                posix.putenv(name, value)
                _parameters.ENVIRONMENT[name] = value
        if b"TZ" in environment:
            time.tzset()
        if directory != self.directory:
            self._move(directory)

    def _move(self, directory):
        here = os.fsencode(self.directory)
        for name, value in self._set.items():
            if value == here:
                os.environb[name] = os.fsencode(directory)
        here = self.directory + os.sep
        sys.path[:] = [
            os.path.join(directory, path[len(here) :]) if path.startswith(here) else path
            for path in sys.path
        ]

    def show(self, fence):
        """Writes the fence to where the system shows it."""
        memory = os.open("/proc/self/mem", os.O_RDWR)
        os.pwrite(memory, fence.rjust(_DIGITS, b"0"), self._address)
        os.close(memory)


def _address_of_fence():
    with open("/proc/self/environ", "rb") as file:
        place = file.read().index(_FENCE + b"0" * _DIGITS) + len(_FENCE)
    with open("/proc/self/stat", "rb") as file:
        # Field 50 of the line. The second one ends with the last bracket, and may hold blanks.
        return int(file.read().rpartition(b")")[2].split()[47]) + place


def become(importance):
    """Sets which processes the system kills first, and returns the value before."""
    file = os.open("/proc/self/oom_score_adj", os.O_RDWR)
    before = os.read(file, 16)
    os.pwrite(file, importance, 0)
    os.close(file)
    return before


def main(files, importance, changes, watch):
    """Runs the step that these files belong to: its two streams, a socket with its orders, and the
    lock that it holds."""
    try:
        become(importance)
        _, words = watch.start = _begin(files, changes)
    except BaseException:
        # Nobody has heard of this process. The step starts by itself, and tells what is wrong.
        os._exit(1)
    last = next(reversed(sys.modules))
    _, *sys.argv = map(os.fsdecode, words)
    _finish(_run(_PROGRAMS[sys.argv[0].rpartition("/")[2]]), last)


def rehearse(changes):
    """Runs the parts of `main` that leave no trace."""
    reading, writing = os.pipe()
    text = b"DAGMAR_REHEARSAL=1\0"
    os.write(writing, len(text).to_bytes(4, sys.byteorder) + text)
    environment = entries(receive(reading))
    os.close(reading)
    os.close(writing)
    changes.show(b"")
    changes.apply(environment, changes.directory)
    _parameters.note(environment)
    del os.environ["DAGMAR_REHEARSAL"]
    _clean_up(next(reversed(sys.modules)))
    _has_loose_ends()


def _begin(files, changes):
    """Takes the place of a process that was started for the step. Returns its directory and its
    command line."""
    os.setpgid(0, 0)
    stdout, stderr, orders, *lock = files
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    if lock:
        _GIVEN.append(os.dup2(*lock, 3))
    count, directory, *texts = receive(orders)
    words, environment = texts[: int(count)], entries(texts[int(count) :])
    changes.show(environment[_FENCE[:-1]])
    os.chdir(directory)
    changes.apply(environment, os.fsdecode(directory))
    _parameters.note(environment)
    os.write(orders, os.getpid().to_bytes(4, sys.byteorder))
    # The supervisor answers once it looks after this process. Without it, nothing begins.
    _piece(orders)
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


def _finish(code, last):
    """Ends as Python does, but if possible spares what the parent has made: that takes long."""
    # Without other threads there is nothing to wait for.
    if has_threads():
        sys.modules["threading"]._shutdown()
    try:
        atexit._run_exitfuncs()
    except BaseException:
        # Before Python 3.10 the last error is raised as well as printed.
        pass
    _clean_up(last)
    if code >= 0 and _has_loose_ends():
        _finish_fully(code)
    if code < 0:
        _signal.signal(-code, _signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def _clean_up(last):
    """Destroys the modules behind the `last` one of the parent, and flushes all files."""
    files = [one for one in gc.get_objects() if issubclass(type(one), _IOBase)]
    _flush(files)
    # Without their modules, objects of the user are destroyed, and may still write.
    for name in list(iter(reversed(sys.modules).__next__, last)):
        del sys.modules[name]
    gc.collect()
    # Only now files are closed, and none of them before another one that writes to it.
    files.clear()
    _flush([sys.__stdout__, sys.__stderr__, sys.stdout, sys.stderr])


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
