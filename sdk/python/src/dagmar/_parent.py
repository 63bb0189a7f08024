"""The parent of forked steps: its imports, its doubts, and its loop over requests.

The other end of its socket is the supervisor. The parent is told the environment that it was
started with, and answers with NUL once it needs its first directory no more. After the imports
follows a line, which is empty unless something keeps the parent from forking. Then it takes
requests of four bytes. One that comes with files asks for a fork. Any other is the pid of a fork
that has ended.

The parent never sees parameters or secrets: each fork gets them over a socket of its own.
"""

# Each native library makes forks dearer, and `socket` would load three more.
import _socket as socket
import contextlib
import gc
import io
import os
import sys

from dagmar import _ahead, _anew, _child, _effects, _function, _search, _seeds, _thrift

#: The socket's number.
_CONTROL = 3

#: After this time without a request the parent ends, unless one of its forks still runs.
_IDLE_SECONDS = 60

#: The value of `oom_score_adj` for what the system kills first.
_LEAST_IMPORTANT = b"1000"

#: Devices that forks can share.
_SHARED = ("/dev/null", "/dev/urandom", "/dev/random")

#: The room for the files of one request.
_SPACE = socket.CMSG_SPACE(16)

#: Native threads that survive a fork unharmed. Those of OpenBLAS and Arrow end before it.
_UNHARMED = ("jemalloc_bg_thd",)


def main(first, directory):
    """Imports ahead and serves. In each fork it goes on as the step, and never returns."""
    control = socket.socket(fileno=_CONTROL)
    try:
        changes = _child.Changes(_child.receive(_CONTROL), directory)
        if not sys.argv[2]:
            # Without a project, the directory is the copy for one step, and does not last.
            os.chdir(os.path.dirname(os.path.dirname(__file__)))
        control.sendall(b"\0")
        names, sources = _ahead.read(sys.argv[1])
        _renew_streams()
        missed, obstacle = _import_ahead(names, *sys.argv[1:])
        obstacle = obstacle or _obstacle() or ("" if sys.argv[2] else _effects.of_directory())
        # Each fork has to write this file.
        _child.become(changes.importance)
    except OSError as error:
        obstacle = f"the process that imports modules for them cannot begin: {error}"
    control.sendall(f"{obstacle}\n".encode()[-500:])
    if obstacle:
        os._exit(0)
    ahead = {name for name in set(sys.modules) - first if "." not in name}
    watch = _anew.Watch(ahead)
    _search.Path.install(ahead, missed, watch.found_elsewhere)
    _serve(control, changes, watch, sources)


def _renew_streams():
    """Makes streams for pipes, as forks have them: a stream asks only once whether it can seek.
    This comes before the imports, since packages keep the streams that they find."""
    pipe = os.pipe()
    for place, name in ((1, "stdout"), (2, "stderr")):
        os.dup2(pipe[1], place)
        old = getattr(sys, f"__{name}__")
        file = open(place, "wb", buffering=0 if old.write_through else -1, closefd=False)
        getattr(file, "raw", file).name = old.name
        buffering = old.line_buffering, old.write_through
        new = io.TextIOWrapper(file, old.encoding, old.errors, "\n", *buffering)
        new.mode = "w"
        if getattr(sys, name) is old:
            setattr(sys, name, new)
            setattr(sys, f"__{name}__", new)
    for end in pipe:
        os.close(end)


def _import_ahead(names, file, project, *named):
    """Imports the modules with these names, and those that the user has named, which can be parts
    of the project. Returns the names that these modules have not found, and an obstacle, such as
    a printed line: every step would have to print it."""
    # Python of conda has no `memfd_create`.
    printed = os.open(f"{file}-{os.getpid()}", os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    os.unlink(f"{file}-{os.getpid()}")
    for place in (1, 2):
        os.dup2(printed, place)
    whole = sys.path[:]
    # Without other folders, so that nothing of the project is loaded.
    sys.path[:] = [*_ahead.folders(), whole[0]]
    missed = _search.Missed()
    sys.meta_path.append(missed)
    # Once `random` is imported, each fork pays for a new seed.
    with _seeds.watched() if named or "random" in names else contextlib.nullcontext():
        for name in names:
            _import(name)
        # The user has asked for the effects of the named modules.
        obstacle = _effects.of_logging()
        sys.path[:] = [project, *whole] if project else whole
        for name in named:
            _import(name)
    sys.path[:] = whole
    sys.meta_path[:] = [finder for finder in sys.meta_path if finder is not missed]
    asked = {name.partition(".")[0] for name in [*names, *named]}
    sys.stdout.flush()
    sys.stderr.flush()
    with open(printed, "rb") as text, open(os.devnull, "wb") as nothing:
        text.seek(0)
        line = text.readline(200).decode(errors="replace").strip()
        for place in (1, 2):
            os.dup2(nothing.fileno(), place)
    return missed.names - asked, f"an import prints {line!r}" if line else obstacle


def _import(name):
    try:
        _function.load(name)
    except BaseException:
        # A step that needs the module tells what is wrong with it.
        pass


def _obstacle():
    """What a fork of this process would lack or share with others; empty if there is nothing."""
    if os.getpgrp() != os.getpid():
        return "another program runs around Python"
    if _child.has_threads():
        return "a thread of Python runs after the imports"
    try:
        os.waitpid(-1, os.WNOHANG)
        return "a child process runs after the imports"
    except ChildProcessError:
        pass
    for number in os.listdir("/proc/self/fd"):
        try:
            file = os.readlink(f"/proc/self/fd/{number}")
        except OSError:
            continue
        if int(number) != _CONTROL and file not in _SHARED:
            return f"{file} is open after the imports"
    # Libraries that are ready for a fork end their threads before it.
    if obstacle := _effects.of_exit():
        return obstacle
    for thread in os.listdir("/proc/self/task"):
        with open(f"/proc/self/task/{thread}/comm", encoding="utf-8") as text:
            name = text.read().strip()
        if int(thread) != os.getpid() and name not in _UNHARMED:
            return f"the native thread `{name}` runs after the imports"
    return ""


def _serve(control, changes, watch, sources):
    """Answers requests. No fork returns from here: what this process has on its stack would be
    written to, and so copied, if it was given up."""
    places = _places()
    state, forks, renewals = _state(places), 0, _thrift.prepare(changes, sources)
    last = next(reversed(sys.modules))
    # Where memory is short, this process goes first: its forks do not need it.
    _child.become(_LEAST_IMPORTANT)
    if any(map(_ahead.is_new, places)):
        # The imports may have read what was there before.
        state = None
    control.settimeout(_IDLE_SECONDS)
    while True:
        try:
            request, rights, _, _ = control.recvmsg(4, _SPACE)
        except socket.timeout:
            if forks:
                continue
            _leave()
        # The supervisor has gone, or the packages have changed. Running forks go on without us.
        if len(request) < 4 or rights and _state(places) != state:
            _leave()
        if not rights:
            _tell_end(control, int.from_bytes(request, sys.byteorder))
            forks -= 1
            continue
        files = memoryview(rights[0][2]).cast("i").tolist()
        for renew in renewals:
            renew()
        gc.freeze()
        try:
            if os.fork() == 0:
                os.close(control.detach())
                _child.main(files, changes, watch, last)
            forks += 1
        except OSError:
            # The step's socket closes, and it starts by itself.
            pass
        for file in files:
            os.close(file)


def _tell_end(control, pid):
    """Tells how a fork has ended, and only then lets the system forget it."""
    end = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    control.sendall(bytes([end.si_code == os.CLD_EXITED, end.si_status & 0xFF]))
    os.waitpid(pid, 0)


def _leave():
    """Ends without a successor that knows less: the next step in a cold start notes its modules."""
    try:
        os.unlink(sys.argv[1])
    finally:
        os._exit(0)


def _places():
    """Files and folders that change when packages are installed or removed, when Python is
    replaced, or when a module of the project is written."""
    folders = _ahead.folders()
    inside = tuple(folder + os.sep for folder in [*folders, os.path.dirname(__file__)])
    files = [_ahead.file_of(module) for module in list(sys.modules.values())]
    return [sys.executable, *folders, *(one for one in files if one and not one.startswith(inside))]


def _state(places):
    state = []
    for path in places:
        try:
            state.append(os.stat(path).st_mtime_ns)
        except OSError:
            state.append(None)
    return state
