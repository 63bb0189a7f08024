//! The supervisor's client: starts or adopts a supervisor, sends requests, and reads its events on
//! a thread.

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

use dagmar_supervisor::procfs;
use dagmar_supervisor::protocol::{Event, Frames, ListedTask, OnClose, Request, RequestBatch};
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::process::{Signal, WaitOptions};
use tracing::{debug, warn};

use crate::run_as;

/// The time limit for finding and killing the processes of a supervisor that died.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for the first answer of an adopted supervisor; after it, it counts as hung.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time between a dying process closing its files and its end.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// The last call. The supervisor and its processes keep running without this daemon.
    Detached,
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
    detaching: Arc<AtomicBool>,
    mark: Mark,
    outlives: bool,
}

/// A supervisor left by an earlier daemon, connected but not yet adopted.
pub struct AdoptableSupervisor {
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
        let mut command = run_as::command(program);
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

    /// Sends the first requests. A supervisor that is already gone is not an error: the listener
    /// hears of its end.
    pub fn greet(&self, batch: &RequestBatch) -> io::Result<()> {
        match self.send(batch) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            sent => sent,
        }
    }

    /// Connects to the supervisor that an earlier daemon left at its socket.
    pub fn find(
        mark: Mark,
        cpu_millis: u32,
        on_disconnect: &OnDisconnect,
    ) -> io::Result<AdoptableSupervisor> {
        let OnDisconnect::Keep { socket, .. } = on_disconnect else {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "no supervisor outlives its daemon",
            ));
        };
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let (_directory, socket) = short_socket_path(socket)?;
        let ours = UnixStream::connect(socket)?;
        let mut hello = on_disconnect.hello(&mark, cpu_millis);
        hello.push(&Request::List);
        (&ours).write_all(hello.bytes())?;
        ours.set_read_timeout(Some(ADOPTION_TIMEOUT))?;
        let mut frames = Frames::default();
        let (pid, tasks) = await_list(&ours, &mut frames)?;
        ours.set_read_timeout(None)?;
        debug!(pid, tasks = tasks.len(), "found the supervisor of an earlier daemon");
        Ok(AdoptableSupervisor { socket: ours, frames, pid, mark, tasks })
    }

    fn over(
        ours: UnixStream,
        heard: (Frames, u32),
        (mark, outlives): (Mark, bool),
        child: Option<Child>,
        listen: impl FnMut(Notice<'_>) + Send + 'static,
    ) -> io::Result<Self> {
        let (closing, detaching) = (Arc::new(AtomicBool::new(false)), Arc::default());
        let (socket, (frames, pid)) = (ours.try_clone()?, heard);
        let reader = Reader {
            socket,
            frames,
            has_served: child.is_none(),
            pid,
            started: procfs::stat(pid).map(|info| info.start_ticks),
            outlives,
            mark: mark.clone(),
            closing: closing.clone(),
            detaching: Arc::clone(&detaching),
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
            detaching,
            mark,
            outlives,
        })
    }

    /// Sends requests. An error means that the supervisor is gone; the listener is notified too.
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

    /// Whether SIGTERM was sent to the supervisor, which blocks that signal.
    pub fn has_pending_sigterm(&self) -> bool {
        procfs::is_pending(self.pid, Signal::TERM)
    }

    /// Whether processes may run that trials have left. The supervisor ends one that has cleared
    /// its environment only when no trial runs.
    pub fn may_have_orphans(&self) -> bool {
        !procfs::Orphans::of(self.pid).are_none()
    }

    /// Continues a supervisor that was stopped (SIGSTOP), so that it can end its tasks.
    pub fn resume(&self) {
        if let Some(pid) = procfs::to_pid(self.pid) {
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
            kill_marked(&self.mark, SWEEP_TIMEOUT);
        }
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        if self.outlives {
            // The supervisor keeps running for the next daemon, so its end is not awaited.
            self.detaching.store(true, Ordering::Relaxed);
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

impl AdoptableSupervisor {
    pub fn mark(&self) -> &Mark {
        &self.mark
    }

    /// Takes the supervisor over. The events that it kept come first.
    pub fn listen(self, listen: impl FnMut(Notice<'_>) + Send + 'static) -> io::Result<Supervisor> {
        let AdoptableSupervisor { socket, frames, pid, mark, .. } = self;
        Supervisor::over(socket, (frames, pid), (mark, true), None, listen)
    }
}

/// A short alias for a socket path, which is limited to 107 bytes. Valid while the returned file is
/// open.
fn short_socket_path(socket: &Path) -> io::Result<(OwnedFd, PathBuf)> {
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
        let (_directory, socket) = short_socket_path(socket)?;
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
    let mut supervisor_pid = 0;
    let no_supervisor = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    loop {
        match frames.next_body().map(|body| body.map(Event::read)) {
            Ok(Some(Ok(Event::Listed(held)))) => return Ok((supervisor_pid, held)),
            Ok(Some(Ok(Event::Welcome { pid }))) => {
                supervisor_pid = pid;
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
    /// Whether it has sent its pid.
    has_served: bool,
    /// Start time of the supervisor, in ticks since boot.
    started: Option<u64>,
    outlives: bool,
    mark: Mark,
    closing: Arc<AtomicBool>,
    detaching: Arc<AtomicBool>,
}

impl Reader {
    fn read(mut self, mut listen: impl FnMut(Notice<'_>)) {
        let mut frames = std::mem::take(&mut self.frames);
        // Events may have arrived together with the list of trials.
        let mut is_readable = self.take(&mut frames, &mut listen);
        listen(Notice::Pause);
        while is_readable {
            match frames.read_from(&self.socket) {
                Ok(0) => break,
                Ok(_) => {}
                Err(rustix::io::Errno::INTR) => continue,
                Err(errno) => {
                    warn!("cannot read from the supervisor: {errno}");
                    break;
                }
            }
            is_readable = self.take(&mut frames, &mut listen);
            listen(Notice::Pause);
        }
        if self.detaching.load(Ordering::Relaxed) {
            listen(Notice::Detached);
            return;
        }
        let asked = self.closing.load(Ordering::Relaxed);
        // Once the supervisor is gone, its orphans are children of this process.
        let lives = !asked && self.is_alive();
        if lives && self.outlives {
            warn!("another daemon took over the supervisor");
            listen(Notice::Detached);
            return;
        }
        if !asked {
            warn!("the supervisor ended; killing what it ran");
            // A supervisor that sends nonsense may still live; closing the stream ends it.
            let _ = self.socket.shutdown(Shutdown::Both);
        }
        while matches!(self.socket.read(&mut [0; 4096]), Ok(1..)) {}
        if !asked {
            kill_all(SWEEP_TIMEOUT, |pid| {
                is_marked(pid, &self.mark) || self.is_unmarked_orphan(pid)
            });
        }
        listen(Notice::Closed { asked, has_served: self.has_served });
    }

    /// Whether the supervisor is still running. A dying process closes its files just before it
    /// exits, so this takes up to [`EXIT_TIMEOUT`].
    fn is_alive(&self) -> bool {
        let give_up_at = Instant::now() + EXIT_TIMEOUT;
        while Instant::now() < give_up_at {
            if procfs::stat(self.pid).is_none_or(|info| info.zombie) {
                return false;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        true
    }

    /// Whether this supervisor left a process without marks. Such a process has become a child of
    /// ours, is younger than the supervisor and not in our session; we start nothing else that is.
    fn is_unmarked_orphan(&self, pid: u32) -> bool {
        let us = std::process::id();
        let (Some(info), Some(own)) = (procfs::stat(pid), procfs::stat(us)) else { return false };
        info.parent == us
            && !info.zombie
            && info.session != own.session
            && self.started.is_some_and(|started| started <= info.start_ticks)
            && procfs::marks_of(pid).supervisor.is_none()
            && !is_helper(pid)
    }

    /// Forwards all complete events. Returns false if the stream cannot be understood.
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

/// Kills every process that carries `mark`, and repeats that until none is left. Returns their
/// number.
pub fn kill_marked(mark: &Mark, within: Duration) -> usize {
    kill_all(within, |pid| is_marked(pid, mark))
}

fn is_marked(pid: u32, mark: &Mark) -> bool {
    procfs::marks_of(pid).supervisor.as_deref() == Some(mark.0.as_bytes())
}

/// Whether a process is a supervisor or a guard; both end by themselves.
fn is_helper(pid: u32) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.starts_with(b"dagmar-supervisor\0") || line.starts_with(b"dagmar-guard\0")
}

/// Kills the processes that `is_target` selects, with their descendants, until none is left.
/// Returns their number.
fn kill_all(within: Duration, is_target: impl Fn(u32) -> bool) -> usize {
    let give_up_at = Instant::now() + within;
    let mut killed = std::collections::BTreeSet::new();
    loop {
        let mut left = false;
        for root in procfs::all_pids().filter(|pid| is_target(*pid)) {
            for pid in procfs::tree(root) {
                left = true;
                killed.insert(pid);
                procfs::kill(pid);
            }
        }
        // As subreaper we may have inherited some of them; reap those that have ended.
        for pid in killed.iter().copied().filter_map(procfs::to_pid) {
            let _ = rustix::process::waitpid(Some(pid), WaitOptions::NOHANG);
        }
        if !left || Instant::now() >= give_up_at {
            return killed.len();
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}
