//! The supervisor's client: starts or adopts a supervisor, sends requests, and reads its events on
//! a thread.

mod marked;

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use dagmar_supervisor::family;
use dagmar_supervisor::protocol::{Event, Frames, ListedTask, OnClose, Request, RequestBatch};
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::process::Signal;
use tracing::{debug, warn};

use crate::tenant;
pub use marked::kill_marked;
use marked::{is_helper, is_marked, kill_all};

/// The time limit for finding and killing the processes of a supervisor that died.
const SWEEP_WITHIN: Duration = Duration::from_secs(5);

/// The time limit for the first answer of an adopted supervisor; after it, it counts as hung.
const ADOPTED_WITHIN: Duration = Duration::from_secs(10);

/// The longest time between a dying process closing its files and its end.
const DYING_WITHIN: Duration = Duration::from_millis(500);

/// A call to the listener.
#[derive(Debug)]
pub enum Notice<'a> {
    Event(Event<'a>),
    /// No more events have arrived; the listener can pass on what it gathered.
    Pause,
    /// The last call. No process of this supervisor runs any more.
    Closed {
        asked: bool,
        /// False if it ended before it could start anything.
        has_served: bool,
    },
    /// The last call. The supervisor and its processes go on without this daemon.
    Parted,
}

/// A running supervisor. When it is dropped, [`OnDisconnect`] decides about its processes.
pub struct Supervisor {
    socket: UnixStream,
    /// Requests are written whole, one batch after another.
    writing: Mutex<()>,
    child: Mutex<Option<Child>>,
    pid: u32,
    reader: Mutex<Option<JoinHandle<()>>>,
    closing: Arc<AtomicBool>,
    parting: Arc<AtomicBool>,
    mark: Mark,
    outlives: bool,
}

/// A supervisor that an earlier daemon left, before anybody listens to it.
pub struct Found {
    socket: UnixStream,
    frames: Frames,
    pid: u32,
    mark: Mark,
    /// The trials that run or wait there. Ends that happened meanwhile follow as events, and are
    /// repeated to later daemons until [`Request::Acknowledge`].
    pub tasks: Vec<ListedTask>,
}

/// The behaviour of a supervisor when its daemon disconnects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OnDisconnect {
    /// Kill all processes and exit. Events that the daemon did not read go into this file.
    Exit { unread: PathBuf },
    /// Keep the processes running, and wait this long for a new daemon at this socket.
    Keep { socket: PathBuf, wait: Duration },
}

/// A random UUID in the environment of every process of one supervisor, by which a sweep finds
/// them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark(pub String);

impl Mark {
    pub fn random() -> io::Result<Self> {
        let text = std::fs::read_to_string("/proc/sys/kernel/random/uuid")?;
        Ok(Mark(text.trim().to_owned()))
    }
}

/// The running program, even if its file was replaced meanwhile.
pub fn this_program() -> PathBuf {
    PathBuf::from("/proc/self/exe")
}

impl Supervisor {
    /// Starts `program` as supervisor with `cpu_millis` for all of its tasks. Returns at once;
    /// requests can be sent before the supervisor is up.
    pub fn start(
        program: &Path,
        mark: Mark,
        cpu_millis: u32,
        on_disconnect: &OnDisconnect,
        listen: impl FnMut(Notice<'_>) + Send + 'static,
    ) -> io::Result<Self> {
        // If the supervisor dies, its processes become ours, and can be found and ended.
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = tenant::command(program);
        command
            .arg0("dagmar-supervisor")
            .arg(dagmar_supervisor::ARGUMENT)
            // Steps can read the environment of the process that started them.
            .env_clear()
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            // A reader of our own output, such as a pipe, must not have to wait for the
            // supervisor's end.
            .stdout(on_disconnect.listener()?)
            .stderr(on_disconnect.unread()?);
        let child = command.spawn()?;
        debug!(pid = child.id(), "a supervisor is started");
        let hello = on_disconnect.hello(&mark, cpu_millis);
        let supervisor = Supervisor::over(
            ours,
            (Frames::default(), child.id()),
            (mark, matches!(on_disconnect, OnDisconnect::Keep { .. })),
            Some(child),
            listen,
        )?;
        supervisor.greet(&hello)?;
        Ok(supervisor)
    }

    /// Sends the first requests. A supervisor that is already gone is no error: the listener hears
    /// of its end.
    pub fn greet(&self, batch: &RequestBatch) -> io::Result<()> {
        match self.send(batch) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            sent => sent,
        }
    }

    /// Connects to the supervisor that an earlier daemon left at its socket.
    pub fn find(mark: Mark, cpu_millis: u32, on_disconnect: &OnDisconnect) -> io::Result<Found> {
        let OnDisconnect::Keep { socket, .. } = on_disconnect else {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "no supervisor outlives its daemon",
            ));
        };
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let (_directory, socket) = short(socket)?;
        let ours = UnixStream::connect(socket)?;
        let mut hello = on_disconnect.hello(&mark, cpu_millis);
        hello.push(&Request::List);
        (&ours).write_all(hello.bytes())?;
        ours.set_read_timeout(Some(ADOPTED_WITHIN))?;
        let mut frames = Frames::default();
        let (pid, tasks) = await_list(&ours, &mut frames)?;
        ours.set_read_timeout(None)?;
        debug!(pid, tasks = tasks.len(), "found the supervisor of an earlier daemon");
        Ok(Found { socket: ours, frames, pid, mark, tasks })
    }

    fn over(
        ours: UnixStream,
        heard: (Frames, u32),
        (mark, outlives): (Mark, bool),
        child: Option<Child>,
        listen: impl FnMut(Notice<'_>) + Send + 'static,
    ) -> io::Result<Self> {
        let (closing, parting) = (Arc::new(AtomicBool::new(false)), Arc::default());
        let (socket, (frames, pid)) = (ours.try_clone()?, heard);
        let reader = Reader {
            socket,
            frames,
            has_served: child.is_none(),
            pid,
            started: family::show(pid).map(|shown| shown.start_ticks),
            outlives,
            mark: mark.clone(),
            closing: closing.clone(),
            parting: Arc::clone(&parting),
        };
        let reader = std::thread::Builder::new()
            .name("supervisor".to_owned())
            .spawn(move || reader.read(listen))?;
        Ok(Supervisor {
            socket: ours,
            writing: Mutex::default(),
            child: Mutex::new(child),
            pid,
            reader: Mutex::new(Some(reader)),
            closing,
            parting,
            mark,
            outlives,
        })
    }

    /// Sends requests. An error means that the supervisor is gone, which the listener is told too.
    pub fn send(&self, batch: &RequestBatch) -> io::Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let _whole = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        (&self.socket).write_all(batch.bytes())
    }

    /// Stops all tasks, with TERM first, and waits for the end of the supervisor.
    pub fn shut_down(&self, grace: Duration) {
        self.closing.store(true, Ordering::Relaxed);
        let mut batch = RequestBatch::default();
        let grace_us = u64::try_from(grace.as_micros()).unwrap_or(u64::MAX);
        batch.push(&Request::Shutdown { grace_us });
        if self.send(&batch).is_ok() {
            self.resume();
            self.join();
        }
    }

    /// Whether somebody has sent SIGTERM to the supervisor, which blocks that signal.
    pub fn has_got_term(&self) -> bool {
        family::is_pending(self.pid, Signal::TERM)
    }

    /// Whether processes may run that trials have left. The supervisor ends one that has cleared
    /// its environment only when no trial runs.
    pub fn may_have_orphans(&self) -> bool {
        !family::Orphans::of(self.pid).are_none()
    }

    /// Continues a supervisor that was stopped (SIGSTOP), so that it can end its tasks.
    pub fn resume(&self) {
        if let Some(pid) = family::to_pid(self.pid) {
            let _ = rustix::process::kill_process(pid, Signal::CONT);
        }
    }

    fn join(&self) {
        let reader = self.reader.lock().unwrap_or_else(PoisonError::into_inner).take();
        // The listener may hold the last reference, and a thread cannot join itself.
        if let Some(reader) = reader
            && reader.thread().id() != std::thread::current().id()
            && reader.join().is_err()
        {
            warn!("the listener of the supervisor panicked");
        }
        let child = self.child.lock().unwrap_or_else(PoisonError::into_inner).take();
        // After a clean exit no process is left, and a search of /proc takes milliseconds.
        if let Some(mut child) = child
            && !child.wait().is_ok_and(|status| status.success())
        {
            kill_marked(&self.mark, SWEEP_WITHIN);
        }
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        if self.outlives {
            // The supervisor goes on for the next daemon, so its end is not awaited.
            self.parting.store(true, Ordering::Relaxed);
            let _ = self.socket.shutdown(Shutdown::Both);
            self.child.lock().unwrap_or_else(PoisonError::into_inner).take();
            self.join();
            return;
        }
        self.closing.store(true, Ordering::Relaxed);
        // At the end of the stream the supervisor kills its processes, then closes its side.
        let _ = self.socket.shutdown(Shutdown::Write);
        self.resume();
        self.join();
    }
}

impl Found {
    pub fn mark(&self) -> &Mark {
        &self.mark
    }

    /// Takes the supervisor over. The events that it kept come first.
    pub fn listen(self, listen: impl FnMut(Notice<'_>) + Send + 'static) -> io::Result<Supervisor> {
        let Found { socket, frames, pid, mark, .. } = self;
        Supervisor::over(socket, (frames, pid), (mark, true), None, listen)
    }
}

/// Another name of a socket. The system allows 107 bytes, and directories are often longer. Valid
/// while the returned file is open.
fn short(socket: &Path) -> io::Result<(OwnedFd, PathBuf)> {
    let (Some(directory), Some(name)) = (socket.parent(), socket.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = rustix::fs::open(directory, flags, Mode::empty())?;
    let path = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);
    Ok((directory, path))
}

impl OnDisconnect {
    fn unread(&self) -> io::Result<Stdio> {
        match self {
            OnDisconnect::Exit { unread } => {
                let file = File::create(unread)?;
                // The supervisor keeps this lock until it has written the file.
                let _ = flock(&file, FlockOperation::NonBlockingLockExclusive);
                Ok(Stdio::from(file))
            }
            OnDisconnect::Keep { .. } => Ok(Stdio::null()),
        }
    }

    fn listener(&self) -> io::Result<Stdio> {
        let OnDisconnect::Keep { socket, .. } = self else { return Ok(Stdio::null()) };
        // A daemon tries to adopt before it starts a supervisor, so this socket is dead.
        match std::fs::remove_file(socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let (_directory, socket) = short(socket)?;
        Ok(Stdio::from(OwnedFd::from(UnixListener::bind(socket)?)))
    }

    fn hello(&self, mark: &Mark, cpu_millis: u32) -> RequestBatch {
        let on_close = match self {
            OnDisconnect::Exit { .. } => OnClose::Kill,
            OnDisconnect::Keep { wait, .. } => {
                OnClose::Keep { for_us: u64::try_from(wait.as_micros()).unwrap_or(u64::MAX - 1) }
            }
        };
        let mut hello = RequestBatch::default();
        hello.push(&Request::Hello { on_close, cpu_millis, mark: mark.0.as_bytes() });
        hello
    }
}

/// Reads the first answers of an adopted supervisor: its pid and its trials.
fn await_list(socket: &UnixStream, frames: &mut Frames) -> io::Result<(u32, Vec<ListedTask>)> {
    let mut speaker = 0;
    let no_supervisor = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    loop {
        match frames.next_body().map(|body| body.map(Event::read)) {
            Ok(Some(Ok(Event::Listed(held)))) => return Ok((speaker, held)),
            Ok(Some(Ok(Event::Welcome { pid }))) => {
                speaker = pid;
                continue;
            }
            Ok(Some(Ok(other))) => return Err(no_supervisor(format!("{other:?} before its list"))),
            Ok(Some(Err(malformed))) | Err(malformed) => {
                return Err(no_supervisor(malformed.to_string()));
            }
            Ok(None) => {}
        }
        match frames.read_from(socket) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

struct Reader {
    socket: UnixStream,
    frames: Frames,
    /// The supervisor's pid; 0 until it is known.
    pid: u32,
    /// Whether it got as far as to say its pid.
    has_served: bool,
    /// Start time of the supervisor, in ticks since boot.
    started: Option<u64>,
    outlives: bool,
    mark: Mark,
    closing: Arc<AtomicBool>,
    parting: Arc<AtomicBool>,
}

impl Reader {
    fn read(mut self, mut listen: impl FnMut(Notice<'_>)) {
        let mut frames = std::mem::take(&mut self.frames);
        // Events may have arrived together with the list of trials.
        let mut goes_on = self.take(&mut frames, &mut listen);
        listen(Notice::Pause);
        while goes_on {
            match frames.read_from(&self.socket) {
                Ok(0) => break,
                Ok(_) => {}
                Err(rustix::io::Errno::INTR) => continue,
                Err(errno) => {
                    warn!("cannot read from the supervisor: {errno}");
                    break;
                }
            }
            goes_on = self.take(&mut frames, &mut listen);
            listen(Notice::Pause);
        }
        if self.parting.load(Ordering::Relaxed) {
            listen(Notice::Parted);
            return;
        }
        let asked = self.closing.load(Ordering::Relaxed);
        // Once the supervisor is gone, its orphans are children of this process.
        let lives = !asked && self.is_alive();
        if lives && self.outlives {
            warn!("another daemon took over the supervisor");
            listen(Notice::Parted);
            return;
        }
        if !asked {
            warn!("the supervisor ended; killing what it ran");
            // A supervisor that sends nonsense may still live; closing the stream ends it.
            let _ = self.socket.shutdown(Shutdown::Both);
        }
        while matches!(self.socket.read(&mut [0; 4096]), Ok(1..)) {}
        if !asked {
            kill_all(SWEEP_WITHIN, |pid| is_marked(pid, &self.mark) || self.is_nameless(pid));
        }
        listen(Notice::Closed { asked, has_served: self.has_served });
    }

    /// Whether the supervisor goes on. A dying process closes its files a moment before its end,
    /// so the answer takes up to [`DYING_WITHIN`].
    fn is_alive(&self) -> bool {
        let give_up_at = Instant::now() + DYING_WITHIN;
        while Instant::now() < give_up_at {
            if family::show(self.pid).is_none_or(|shown| shown.zombie) {
                return false;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        true
    }

    /// Whether this supervisor left a process without marks. Such a process has become a child of
    /// ours, is younger than the supervisor and not in our session; we start nothing else that is.
    fn is_nameless(&self, pid: u32) -> bool {
        let us = std::process::id();
        let (Some(shown), Some(own)) = (family::show(pid), family::show(us)) else { return false };
        shown.parent == us
            && !shown.zombie
            && shown.session != own.session
            && self.started.is_some_and(|started| started <= shown.start_ticks)
            && family::marks_of(pid).supervisor.is_none()
            && !is_helper(pid)
    }

    /// Passes on all complete events. Returns false if the stream cannot be understood.
    fn take(&mut self, frames: &mut Frames, listen: &mut impl FnMut(Notice<'_>)) -> bool {
        loop {
            match frames.next_body().map(|body| body.map(Event::read)) {
                Ok(None) => return true,
                Ok(Some(Ok(Event::Welcome { pid }))) => (self.pid, self.has_served) = (pid, true),
                Ok(Some(Ok(event))) => listen(Notice::Event(event)),
                Ok(Some(Err(malformed))) | Err(malformed) => {
                    warn!("the supervisor sent {malformed}");
                    return false;
                }
            }
        }
    }
}
