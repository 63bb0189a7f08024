//! The supervisor's client: starts or adopts a supervisor, sends requests, and reads its events on
//! a thread.
//!
//! The supervisor is a separate process, so that steps can survive a restart of the daemon; the
//! next daemon then adopts it. If the supervisor itself dies, this file kills every process whose
//! environment names that supervisor.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use dagmar_storage::files;
use dagmar_supervisor::protocol::{
    Event, FrameReader, ListedTask, MalformedFrame, OnClose, Request, RequestBatch, VERSION,
};
use dagmar_supervisor::sync::lock;
use dagmar_supervisor::{ARGUMENT, procfs};
use dagmar_types::ids::Digest;
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::process::{Signal, WaitOptions};
use tracing::{debug, warn};

use crate::host::run_as;

const PROCESS_NAME: &str = "dagmar-supervisor";

/// The time limit for finding and killing the processes of a supervisor that died.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for the first response of an adopted supervisor; after it, it counts as hung.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time between a dying process closing its files and its end.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// A supervisor that reads nothing for this long may have been stopped.
const STALL_TIMEOUT: Duration = Duration::from_millis(100);

/// In a worker's directory: the events that its last daemon did not read.
pub const UNREAD_FILE: &str = "unread";

/// How long the supervisor of a killed daemon gets to write its last events.
const WRITER_TIMEOUT: Duration = Duration::from_secs(2);

/// A call to the listener.
#[derive(Debug)]
pub enum SupervisorMessage<'a> {
    Event(Event<'a>),
    /// No more events have arrived; the listener can pass on what it gathered.
    EndOfBatch,
    /// The last call. No process of this supervisor runs any more.
    Closed {
        expected: bool,
        /// False if it ended before it could start anything.
        was_ready: bool,
    },
    /// The last call. The supervisor and its processes keep running without this daemon.
    Detached,
}

/// A running supervisor. When it is dropped, [`OnDisconnect`] decides about its processes.
pub struct SupervisorClient {
    socket: UnixStream,
    /// Requests are written whole, one batch after another.
    writer: Arc<Mutex<UnixStream>>,
    child: Mutex<Option<Child>>,
    pid: u32,
    reader: Mutex<Option<JoinHandle<()>>>,
    /// Tells the reader that this daemon has asked the supervisor to exit.
    closing: Arc<AtomicBool>,
    /// Tells the reader that this daemon leaves the supervisor to the next one.
    detaching: Arc<AtomicBool>,
    mark: SupervisorMark,
    outlives_daemon: bool,
}

/// A supervisor left by an earlier daemon, connected but not yet adopted.
pub struct AdoptableSupervisor {
    connection: Connection,
    /// The trials that run or wait there. Ends that happened meanwhile follow as events, and are
    /// repeated to later daemons until [`Request::Acknowledge`].
    pub tasks: Vec<ListedTask>,
}

/// A supervisor that was just started or adopted, and has no [`Reader`] yet.
struct Connection {
    socket: UnixStream,
    frames: FrameReader,
    pid: u32,
    mark: SupervisorMark,
    outlives_daemon: bool,
    /// None if an earlier daemon started the supervisor.
    child: Option<Child>,
}

/// The behaviour of a supervisor when its daemon disconnects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OnDisconnect {
    /// Kill all processes and exit. Events that the daemon did not read go into this file.
    Exit { unread_file: PathBuf },
    /// Keep the processes running, and wait this long for a new daemon at this socket.
    Keep { socket: PathBuf, wait: Duration },
}

/// A random UUID in the environment of every process of one supervisor, by which a sweep finds
/// them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SupervisorMark(pub String);

/// Whether a process is the supervisor of any worker or local run, of any user.
pub(crate) fn is_supervisor(pid: u32) -> bool {
    command_line_of(pid).starts_with(format!("{PROCESS_NAME}\0{ARGUMENT}\0").as_bytes())
}

impl SupervisorMark {
    pub fn random() -> io::Result<Self> {
        let text = std::fs::read_to_string("/proc/sys/kernel/random/uuid")?;
        Ok(SupervisorMark(text.trim().to_owned()))
    }

    /// Kills the supervisor and every process that it has started, and waits until they are gone.
    pub fn kill_supervisor_and_tasks(&self) {
        let command_line = format!("{PROCESS_NAME}\0{ARGUMENT}\0{}\0", self.public_name());
        kill_all(SWEEP_TIMEOUT, |pid| {
            command_line_of(pid) == command_line.as_bytes() || is_marked(pid, self)
        });
    }

    /// Names the supervisor on its command line, where other users must not learn the mark.
    fn public_name(&self) -> String {
        Digest::of(self.0.as_bytes()).to_string()
    }
}

/// The running program, even if its file was replaced meanwhile.
pub fn current_exe() -> PathBuf {
    PathBuf::from("/proc/self/exe")
}

impl SupervisorClient {
    /// Starts `binary` as supervisor with `cpu_millis` for all of its tasks. Returns at once;
    /// requests can be sent before the supervisor is up.
    pub fn start(
        binary: &Path,
        mark: SupervisorMark,
        cpu_millis: u32,
        on_disconnect: &OnDisconnect,
        listen: impl FnMut(SupervisorMessage<'_>) + Send + 'static,
    ) -> io::Result<Self> {
        // If the supervisor dies, its processes become ours, and can be found and ended.
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let (socket_end, child_end) = UnixStream::pair()?;
        let mut command = run_as::command(binary);
        command
            .arg0(PROCESS_NAME)
            .arg(ARGUMENT)
            .arg(mark.public_name())
            // Steps can read the environment of the process that started them.
            .env_clear()
            // The standard streams serve to hand over three descriptors. None is inherited, or the
            // reader of a pipe from this daemon would have to wait for the supervisor's end.
            .stdin(Stdio::from(OwnedFd::from(child_end)))
            .stdout(on_disconnect.adoption_socket()?)
            .stderr(on_disconnect.unread_file()?);
        let child = command.spawn()?;
        debug!(pid = child.id(), "started a supervisor");
        let hello = on_disconnect.hello(&mark, cpu_millis);
        let connection = Connection {
            socket: socket_end,
            frames: FrameReader::default(),
            pid: child.id(),
            mark,
            outlives_daemon: matches!(on_disconnect, OnDisconnect::Keep { .. }),
            child: Some(child),
        };
        let supervisor = Self::from_connection(connection, listen)?;
        supervisor.send_initial(&hello)?;
        Ok(supervisor)
    }

    /// Sends the first requests. A supervisor that is already gone is not an error: the listener
    /// is notified of its exit.
    pub fn send_initial(&self, batch: &RequestBatch) -> io::Result<()> {
        match self.send(batch) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            sent => sent,
        }
    }

    /// Connects to the supervisor that an earlier daemon left at its socket.
    pub fn connect(
        mark: SupervisorMark,
        cpu_millis: u32,
        on_disconnect: &OnDisconnect,
    ) -> io::Result<AdoptableSupervisor> {
        let OnDisconnect::Keep { socket, .. } = on_disconnect else {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the supervisor does not persist across restarts",
            ));
        };

        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let (_directory, socket) = short_socket_path(socket)?;
        let socket_end = UnixStream::connect(socket)?;
        let mut hello = on_disconnect.hello(&mark, cpu_millis);
        hello.push(&Request::List);
        (&socket_end).write_all(hello.bytes())?;
        socket_end.set_read_timeout(Some(ADOPTION_TIMEOUT))?;
        let mut frames = FrameReader::default();
        let (pid, tasks) = await_list(&socket_end, &mut frames).inspect_err(|error| {
            warn!("cannot adopt the previous worker's supervisor; killing its steps: {error}");
        })?;
        socket_end.set_read_timeout(None)?;
        debug!(
            pid,
            tasks = tasks.len(),
            "found the supervisor of the previous worker"
        );
        let connection = Connection {
            socket: socket_end,
            frames,
            pid,
            mark,
            outlives_daemon: true,
            child: None,
        };
        Ok(AdoptableSupervisor { connection, tasks })
    }

    fn from_connection(
        connection: Connection,
        listen: impl FnMut(SupervisorMessage<'_>) + Send + 'static,
    ) -> io::Result<Self> {
        let Connection {
            socket: socket_end,
            frames,
            pid,
            mark,
            outlives_daemon,
            child,
        } = connection;
        socket_end.set_write_timeout(Some(STALL_TIMEOUT))?;
        let closing = Arc::new(AtomicBool::new(false));
        let detaching = Arc::default();
        let start_ticks = procfs::stat(pid).map(|stat| stat.start_ticks);
        let reader = Reader {
            socket: socket_end.try_clone()?,
            frames,
            // An adopted supervisor has sent its `Welcome` already.
            was_ready: child.is_none(),
            pid,
            start_ticks,
            outlives_daemon,
            mark: mark.clone(),
            closing: closing.clone(),
            detaching: Arc::clone(&detaching),
        };
        let reader = std::thread::Builder::new()
            .name("supervisor".to_owned())
            .spawn(run_as::inherit(move || reader.read(listen)))?;
        Ok(SupervisorClient {
            writer: Arc::new(Mutex::new(socket_end.try_clone()?)),
            socket: socket_end,
            child: Mutex::new(child),
            pid,
            reader: Mutex::new(Some(reader)),
            closing,
            detaching,
            mark,
            outlives_daemon,
        })
    }

    /// Sends requests. An error means that the supervisor is gone; the listener is notified too.
    pub fn send(&self, batch: &RequestBatch) -> io::Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let mut writer = lock(&self.writer);
        let mut rest = batch.bytes();
        while !rest.is_empty() {
            match writer.write(rest) {
                Ok(written) => rest = &rest[written..],
                // The write timed out. A step may have sent SIGSTOP to its supervisor, which would
                // block this thread forever.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.resume(),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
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

    pub fn pid(&self) -> u32 {
        self.pid
    }

    pub fn mark(&self) -> &SupervisorMark {
        &self.mark
    }

    /// Whether SIGTERM was sent to the supervisor, which blocks that signal.
    pub fn has_pending_sigterm(&self) -> bool {
        procfs::is_pending(self.pid, Signal::TERM)
    }

    /// Whether ended trials may have left processes behind. If such a process has cleared its
    /// environment, the supervisor cannot tell its trial, and kills it only once no trial runs.
    pub fn may_have_orphans(&self) -> bool {
        !procfs::Orphans::new(self.pid).is_empty()
    }

    /// Continues a supervisor that was stopped (SIGSTOP), so that it can end its tasks.
    pub fn resume(&self) {
        if let Some(pid) = procfs::to_pid(self.pid) {
            let _ = rustix::process::kill_process(pid, Signal::CONT);
        }
    }

    fn join(&self) {
        let reader = lock(&self.reader).take();
        // The listener may hold the last reference, and a thread cannot join itself.
        if let Some(reader) = reader
            && reader.thread().id() != std::thread::current().id()
            && reader.join().is_err()
        {
            warn!("the supervisor listener thread panicked");
        }

        let child = lock(&self.child).take();
        // After a clean exit no process is left, and a search of /proc takes milliseconds.
        if let Some(mut child) = child
            && !child.wait().is_ok_and(|status| status.success())
        {
            kill_marked(&self.mark, SWEEP_TIMEOUT);
        }
    }
}

/// Sends requests for a thread that must not wait for a supervisor that hangs.
#[derive(Clone)]
pub struct RequestSender(Weak<Mutex<UnixStream>>);

impl RequestSender {
    pub fn new(client: &SupervisorClient) -> Self {
        RequestSender(Arc::downgrade(&client.writer))
    }

    pub fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }

    /// Drops the batch if the supervisor does not read. It must be small, so that the socket takes
    /// all of it or nothing.
    pub fn try_send(&self, batch: &RequestBatch) {
        let deadline = Instant::now() + STALL_TIMEOUT;
        while let Some(writer) = self.0.upgrade()
            && Instant::now() < deadline
        {
            if let Ok(mut writer) = writer.try_lock() {
                let _ = writer.write(batch.bytes());
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for SupervisorClient {
    fn drop(&mut self) {
        if self.outlives_daemon {
            // The supervisor keeps running for the next daemon, so its end is not awaited.
            self.detaching.store(true, Ordering::Relaxed);
            let _ = self.socket.shutdown(Shutdown::Both);
            lock(&self.child).take();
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
    pub fn mark(&self) -> &SupervisorMark {
        &self.connection.mark
    }

    /// Takes the supervisor over. The events that it kept come first.
    pub fn adopt(
        self,
        listen: impl FnMut(SupervisorMessage<'_>) + Send + 'static,
    ) -> io::Result<SupervisorClient> {
        SupervisorClient::from_connection(self.connection, listen)
    }
}

/// A short alias for a socket path, which is limited to 107 bytes. Valid while the returned file is
/// open.
pub fn short_socket_path(socket: &Path) -> io::Result<(OwnedFd, PathBuf)> {
    let (Some(directory), Some(name)) = (socket.parent(), socket.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = rustix::fs::open(directory, flags, Mode::empty())?;
    let path = Path::new("/proc/self/fd")
        .join(directory.as_raw_fd().to_string())
        .join(name);
    Ok((directory, path))
}

impl OnDisconnect {
    fn unread_file(&self) -> io::Result<Stdio> {
        match self {
            OnDisconnect::Exit { unread_file } => {
                let file = File::create(unread_file)?;
                // The supervisor keeps this lock until it has written the file.
                let _ = flock(&file, FlockOperation::NonBlockingLockExclusive);
                Ok(Stdio::from(file))
            }
            OnDisconnect::Keep { .. } => Ok(Stdio::null()),
        }
    }

    /// The socket on which the supervisor waits for the next daemon.
    fn adoption_socket(&self) -> io::Result<Stdio> {
        let OnDisconnect::Keep { socket, .. } = self else {
            return Ok(Stdio::null());
        };
        // A daemon tries to adopt before it starts a supervisor, so this socket is dead.
        files::remove_if_exists(socket).map_err(io::Error::other)?;
        let (_directory, socket) = short_socket_path(socket)?;
        Ok(Stdio::from(OwnedFd::from(UnixListener::bind(socket)?)))
    }

    fn hello(&self, mark: &SupervisorMark, cpu_millis: u32) -> RequestBatch {
        let on_close = match self {
            OnDisconnect::Exit { .. } => OnClose::Kill,
            OnDisconnect::Keep { wait, .. } => OnClose::Keep {
                for_us: u64::try_from(wait.as_micros()).unwrap_or(u64::MAX - 1),
            },
        };

        let mut hello = RequestBatch::default();
        hello.push(&Request::Hello {
            on_close,
            cpu_millis,
            mark: mark.0.as_bytes(),
        });
        hello
    }
}

/// Reads the first responses of an adopted supervisor: its pid and its trials.
fn await_list(socket: &UnixStream, frames: &mut FrameReader) -> io::Result<(u32, Vec<ListedTask>)> {
    let mut supervisor_pid = 0;
    let no_supervisor = |message: String| io::Error::new(io::ErrorKind::InvalidData, message);
    loop {
        while let Some(event) =
            next_event(frames).map_err(|error| no_supervisor(error.to_string()))?
        {
            match event {
                Event::Welcome { pid } => supervisor_pid = pid,
                Event::TaskList(tasks) => return Ok((supervisor_pid, tasks)),
                other => {
                    let message = format!("expected a task list, found {other:?}");
                    return Err(no_supervisor(message));
                }
            }
        }
        match frames.read_from(socket) {
            // A supervisor does not answer a request that it cannot read.
            Ok(0) => {
                return Err(no_supervisor(format!(
                    "it closed the connection, so it is exiting, or is of a release without \
                     protocol version {VERSION}"
                )));
            }
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// The thread that passes a supervisor's events to the listener, and cleans up after its end.
struct Reader {
    socket: UnixStream,
    frames: FrameReader,
    pid: u32,
    /// Whether the supervisor has sent its `Welcome`.
    was_ready: bool,
    /// Start time of the supervisor, in ticks since boot.
    start_ticks: Option<u64>,
    outlives_daemon: bool,
    mark: SupervisorMark,
    closing: Arc<AtomicBool>,
    detaching: Arc<AtomicBool>,
}

/// Why a [`Reader`] has stopped forwarding events.
#[derive(Clone, Copy)]
enum StreamEnd {
    Closed,
    Malformed,
}

impl Reader {
    fn read(mut self, mut listen: impl FnMut(SupervisorMessage<'_>)) {
        let end = self.forward_events(&mut listen);
        let last_message = if self.detaching.load(Ordering::Relaxed) {
            SupervisorMessage::Detached
        } else if self.closing.load(Ordering::Relaxed) {
            self.discard_until_closed();
            SupervisorMessage::Closed {
                expected: true,
                was_ready: self.was_ready,
            }
        } else {
            self.on_unexpected_end(end)
        };
        listen(last_message);
    }

    fn forward_events(&mut self, listen: &mut impl FnMut(SupervisorMessage<'_>)) -> StreamEnd {
        let mut frames = std::mem::take(&mut self.frames);
        loop {
            // Dispatch before the first read: events may have arrived with the list of trials.
            let dispatched = self.dispatch(&mut frames, listen);
            listen(SupervisorMessage::EndOfBatch);
            if let Err(malformed) = dispatched {
                warn!("the supervisor sent {malformed}");
                return StreamEnd::Malformed;
            }

            match rustix::io::retry_on_intr(|| frames.read_from(&self.socket)) {
                Ok(0) => return StreamEnd::Closed,
                Ok(_) => {}
                Err(errno) => {
                    warn!("cannot read from the supervisor: {errno}");
                    return StreamEnd::Closed;
                }
            }
        }
    }

    /// Kills the supervisor's processes, unless another daemon has adopted it. Returns the last
    /// message for the listener.
    fn on_unexpected_end(&mut self, end: StreamEnd) -> SupervisorMessage<'static> {
        // The trials of this supervisor can no longer be reported, and closing the stream would
        // only make it wait for another daemon.
        if self.outlives_daemon && matches!(end, StreamEnd::Malformed) {
            self.mark.kill_supervisor_and_tasks();
        }

        // The sweep below also needs this wait: the supervisor's orphans become children of this
        // process only once it has exited.
        let has_exited = self.wait_for_exit();
        if !has_exited && self.outlives_daemon && matches!(end, StreamEnd::Closed) {
            warn!("another worker took over the supervisor");
            return SupervisorMessage::Detached;
        }

        warn!("the supervisor exited; killing its processes");
        // A supervisor that sends nonsense may still be running; closing the stream ends it.
        let _ = self.socket.shutdown(Shutdown::Both);
        self.discard_until_closed();
        kill_all(SWEEP_TIMEOUT, |pid| {
            is_marked(pid, &self.mark) || self.is_unmarked_orphan(pid)
        });
        SupervisorMessage::Closed {
            expected: false,
            was_ready: self.was_ready,
        }
    }

    fn discard_until_closed(&mut self) {
        while matches!(self.socket.read(&mut [0; 4096]), Ok(1..)) {}
    }

    /// Returns whether the supervisor exits within [`EXIT_TIMEOUT`]. A dying process closes its
    /// socket a moment before it exits.
    fn wait_for_exit(&self) -> bool {
        wait_until(EXIT_TIMEOUT, || {
            procfs::stat(self.pid).is_none_or(|stat| stat.is_zombie())
        })
    }

    /// Whether this supervisor left a process whose environment does not name it. Such a process
    /// has become a child of ours, is younger than the supervisor and not in our session; we start
    /// nothing else that is.
    fn is_unmarked_orphan(&self, pid: u32) -> bool {
        let own_pid = std::process::id();
        let (Some(stat), Some(own_stat)) = (procfs::stat(pid), procfs::stat(own_pid)) else {
            return false;
        };
        stat.parent == own_pid
            && !stat.is_zombie()
            && stat.session != own_stat.session
            && self
                .start_ticks
                .is_some_and(|started| started <= stat.start_ticks)
            && procfs::marks_of(pid).supervisor.is_none()
            && run_as::may_own_process(pid)
            && !is_helper(pid)
    }

    /// Forwards all complete events.
    fn dispatch(
        &mut self,
        frames: &mut FrameReader,
        listen: &mut impl FnMut(SupervisorMessage<'_>),
    ) -> Result<(), MalformedFrame> {
        while let Some(event) = next_event(frames)? {
            match event {
                Event::Welcome { pid } => {
                    self.pid = pid;
                    self.was_ready = true;
                }
                event => listen(SupervisorMessage::Event(event)),
            }
        }
        Ok(())
    }
}

/// None if the next event has not arrived completely.
fn next_event(frames: &mut FrameReader) -> Result<Option<Event<'_>>, MalformedFrame> {
    frames.next_body()?.map(Event::decode).transpose()
}

/// Waits until the supervisor of an earlier process has written its [`UNREAD_FILE`].
pub fn wait_for_unread_file(root: &Path) {
    let Ok(file) = File::open(root.join(UNREAD_FILE)) else {
        return;
    };
    let is_written = || flock(&file, FlockOperation::NonBlockingLockShared).is_ok();
    wait_until(WRITER_TIMEOUT, is_written);
}

/// Polls a condition. Returns false if it is still not met after the timeout.
pub(crate) fn wait_until(timeout: Duration, mut is_met: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !is_met() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    true
}

/// Kills every process that carries `mark`, and repeats that until none is left. Returns their
/// number.
pub fn kill_marked(mark: &SupervisorMark, timeout: Duration) -> usize {
    kill_all(timeout, |pid| is_marked(pid, mark))
}

fn is_marked(pid: u32, mark: &SupervisorMark) -> bool {
    procfs::marks_of(pid).supervisor.as_deref() == Some(mark.0.as_bytes())
}

fn command_line_of(pid: u32) -> Vec<u8> {
    std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

/// Whether a process is a supervisor or a guard; both end by themselves.
fn is_helper(pid: u32) -> bool {
    let line = command_line_of(pid);
    line.starts_with(b"dagmar-supervisor\0") || line.starts_with(b"dagmar-guard\0")
}

/// Kills the processes that `is_target` selects, with their descendants, until none is left.
/// Returns their number.
fn kill_all(timeout: Duration, is_target: impl Fn(u32) -> bool) -> usize {
    let mut killed = dagmar_types::collections::SortedSet::new();
    wait_until(timeout, || {
        let mut found_any = false;
        for root in procfs::all_pids().filter(|pid| is_target(*pid)) {
            for pid in procfs::tree(root) {
                found_any = true;
                killed.insert(pid);
                procfs::kill(pid);
            }
        }

        // As subreaper we may have inherited some of them; reap those that have ended.
        for pid in killed.iter().copied().filter_map(procfs::to_pid) {
            let _ = rustix::process::waitpid(Some(pid), WaitOptions::NOHANG);
        }
        !found_any
    });
    killed.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal_of(response: &[u8]) -> String {
        let (socket, mut supervisor) = UnixStream::pair().unwrap();
        supervisor.write_all(response).unwrap();
        supervisor.shutdown(Shutdown::Write).unwrap();
        let error = await_list(&socket, &mut FrameReader::default()).unwrap_err();
        error.to_string()
    }

    #[test]
    fn the_refusal_of_a_supervisor_names_the_protocol_version() {
        let silence = refusal_of(&[]);
        assert!(silence.contains("without protocol version"), "{silence}");

        let old_welcome = refusal_of(&[6, 0, 0, 0, 1, 129, 77, 0, 0, 0]);
        assert!(old_welcome.contains("protocol version 1,"), "{old_welcome}");
    }

    #[test]
    fn a_persistent_supervisor_that_sends_a_malformed_frame_is_killed() {
        // A shell with the command line of a supervisor, which waits for input.
        let directory = tempfile::TempDir::new().unwrap();
        std::fs::write(directory.path().join(ARGUMENT), "echo; read line").unwrap();
        let mark = SupervisorMark::random().unwrap();
        let mut child = run_as::command(Path::new("/bin/sh"))
            .arg0(PROCESS_NAME)
            .arg(ARGUMENT)
            .arg(mark.public_name())
            .current_dir(directory.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();

        let (socket, mut supervisor) = UnixStream::pair().unwrap();
        supervisor.write_all(&[2, 0, 0, 0, 255, 255]).unwrap();
        let reader = Reader {
            socket,
            frames: FrameReader::default(),
            pid: child.id(),
            was_ready: true,
            // Keeps the sweep away from the children of other tests.
            start_ticks: None,
            outlives_daemon: true,
            mark,
            closing: Arc::default(),
            detaching: Arc::default(),
        };
        let mut is_lost = false;
        reader.read(|message| {
            is_lost = matches!(
                message,
                SupervisorMessage::Closed {
                    expected: false,
                    ..
                }
            );
        });

        assert!(is_lost);
        assert!(procfs::stat(child.id()).is_none_or(|stat| stat.is_zombie()));
        // The sweep may have reaped it.
        let _ = child.wait();
    }
}
