//! Tests of a supervisor that outlives its daemon: tasks keep running and are found again,
//! exclusive ones end at their deadline.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use dagmar_common::graph::{ExecutionGuarantees, Task};
use dagmar_common::lease::Start;
use dagmar_common::time::BootTime;
use dagmar_supervisor::protocol::{Event, ListedTask, OnClose, Request, RequestBatch, Spawn};
use dagmar_supervisor::{clock, packed::Packed, procfs};
use dagmar_worker::supervisor::{
    Mark, Notice, OnDisconnect, Supervisor, kill_marked, this_program,
};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::world::{PATIENCE, World, eventually, script, signal, supervisor_in};

/// First argument of a daemon that will be killed: `__daemon ROOT MARK WAIT_MS`.
pub const DAEMON: &str = "__daemon";

const SECOND_US: u64 = 1_000_000;
/// Cpus of each supervisor, in thousandths; every task here needs one CPU.
const CPUS: u32 = 4_000;

/// A daemon that forwards requests and records events as text.
struct Daemon {
    supervisor: Supervisor,
    heard: Receiver<String>,
    held: Vec<ListedTask>,
}

impl Daemon {
    fn start(place: &Place) -> Self {
        let (tell, heard) = channel();
        let supervisor = Supervisor::start(
            &this_program(),
            place.mark.clone(),
            CPUS,
            &place.on_disconnect(),
            move |said| {
                word_of(said).map(|word| tell.send(word));
            },
        );
        Daemon { supervisor: supervisor.unwrap(), heard, held: Vec::new() }
    }

    fn adopt(place: &Place) -> Self {
        let (tell, heard) = channel();
        let mut found = Supervisor::find(place.mark.clone(), CPUS, &place.on_disconnect()).unwrap();
        let held = std::mem::take(&mut found.tasks);
        let supervisor = found.listen(move |said| {
            word_of(said).map(|word| tell.send(word));
        });
        let supervisor = supervisor.unwrap();
        Daemon { supervisor, heard, held }
    }

    fn asks(&self, requests: &[Request<'_>]) {
        let mut batch = RequestBatch::default();
        requests.iter().for_each(|request| batch.push(request));
        self.supervisor.send(&batch).unwrap();
    }

    fn spawns(&self, place: &Place, fence: u64, exclusive: bool, text: &str) {
        let (mut environment, mut words) = (Packed::new(), Packed::new());
        let (mut own, mut directory) = (Packed::new(), Packed::new());
        environment.push_entry("PATH", b"/usr/bin:/bin");
        own.push_entry("DAGMAR_FENCE", fence.to_string().as_bytes());
        ["/bin/sh", "-c", text].iter().for_each(|word| assert!(words.push(word.as_bytes())));
        directory.push(place.root.as_os_str().as_encoded_bytes());
        self.asks(&[
            Request::Environment { number: 1, over: None, entries: environment.view() },
            Request::Spawn(Spawn {
                fence,
                environment: 1,
                additions: own.view(),
                directory: directory.view(),
                words: words.view(),
                time_limit_us: None,
                grace_us: SECOND_US,
                output_max: 1 << 20,
                exclusive,
                cpu_millis: 1_000,
            }),
        ]);
    }

    /// Waits for `word` and returns what came before it.
    #[track_caller]
    fn hears(&self, word: &str) -> Vec<String> {
        let mut before = Vec::new();
        loop {
            match self.heard.recv_timeout(PATIENCE) {
                Ok(heard) if heard == word => return before,
                Ok(heard) => before.push(heard),
                Err(error) => panic!("{word}: {error}; heard {before:?}"),
            }
        }
    }

    /// Fences of the listed tasks. A task that has just ended may still be among them.
    fn listed(&self) -> Vec<u64> {
        let mut fences: Vec<u64> = self.held.iter().map(|held| held.fence).collect();
        fences.sort();
        fences
    }
}

fn word_of(said: Notice<'_>) -> Option<String> {
    Some(match said {
        Notice::Event(Event::Started(started)) => format!("started {}", started.fence),
        Notice::Event(Event::Exited(exited)) => {
            format!("{} {:?} {:?}", exited.fence, exited.exit, exited.cause)
        }
        Notice::Event(Event::Output { head, bytes }) => {
            format!("{} says {}", head.fence, String::from_utf8_lossy(bytes).trim())
        }
        Notice::Event(Event::StartsCold { why }) => format!("starts cold: {why}"),
        Notice::Event(Event::NeverBegan { fence }) => format!("{fence} never began"),
        Notice::Event(Event::Refused { fence, started }) => format!("{fence} refused {started}"),
        Notice::Event(Event::NotStarted { fence, .. }) => format!("{fence} not started"),
        Notice::Event(Event::Welcome { .. } | Event::Listed(_)) | Notice::Pause => return None,
        Notice::Closed { .. } => "closed".into(),
        Notice::Detached => "parted".into(),
    })
}

/// Directory, mark and socket of one supervisor, shared by all of its daemons.
struct Place {
    root: PathBuf,
    mark: Mark,
    wait: Duration,
    /// None if another `Place` owns the directory.
    _dir: Option<TempDir>,
}

impl Place {
    fn new(wait: Duration) -> Self {
        let dir = TempDir::new().unwrap();
        Place { root: dir.path().to_owned(), mark: Mark::random().unwrap(), wait, _dir: Some(dir) }
    }

    fn on_disconnect(&self) -> OnDisconnect {
        OnDisconnect::Keep { socket: self.root.join("socket"), wait: self.wait }
    }

    /// Starts a daemon in a process of its own, with tasks 1 (exclusive) to 3 running.
    fn daemon(&self) -> Child {
        let wait = self.wait.as_millis().to_string();
        let child = Command::new("/proc/self/exe")
            .args([DAEMON, self.root.to_str().unwrap(), &self.mark.0, &wait])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let up = self.file("up");
        eventually("the daemon is up", || up.exists());
        child
    }

    fn file(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Counts the processes of a trial, including those that left their group.
    fn alive(&self, fence: u64) -> usize {
        let ours = |pid: &u32| {
            let marks = procfs::marks_of(*pid);
            marks.fence == Some(fence)
                && marks.supervisor.as_deref() == Some(self.mark.0.as_bytes())
        };
        let lives = |pid: &u32| procfs::stat(*pid).is_some_and(|shown| !shown.zombie);
        procfs::all_pids().filter(ours).filter(lives).count()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        kill_marked(&self.mark, Duration::from_secs(5));
    }
}

pub fn daemon(arguments: &[String]) -> ExitCode {
    let [root, mark, wait] = arguments else { return ExitCode::FAILURE };
    let wait = Duration::from_millis(wait.parse().unwrap());
    let place =
        Place { root: Path::new(root).to_owned(), mark: Mark(mark.clone()), wait, _dir: None };
    let daemon = Daemon::start(&place);
    daemon.asks(&[Request::Deadline { at_us: clock::boot_us() + 3_600 * SECOND_US }]);
    daemon.spawns(&place, 1, true, "(setsid sleep 1000 &); sleep 1000 & exec sleep 1000");
    daemon.spawns(&place, 2, false, "while [ ! -e go ]; do sleep 0.01; done; echo went; exit 7");
    daemon.spawns(&place, 3, false, "exec sleep 1000");
    for _ in 0..3 {
        assert!(daemon.heard.recv_timeout(PATIENCE).unwrap().starts_with("started "));
    }
    std::fs::File::create(place.file("up")).unwrap().flush().unwrap();
    std::thread::sleep(Duration::from_secs(1_000));
    std::mem::forget(place);
    ExitCode::SUCCESS
}

fn end(mut daemon: Child) {
    daemon.kill().unwrap();
    daemon.wait().unwrap();
}

pub fn a_killed_daemon_is_followed_by_another() {
    let place = Place::new(PATIENCE);
    end(place.daemon());
    // Task 2 ends while no daemon is connected.
    std::fs::write(place.file("go"), "").unwrap();
    eventually("the second task has ended", || place.alive(2) == 0);
    let mut first = Daemon::adopt(&place);
    first.held.retain(|held| held.fence != 2);
    assert_eq!(first.listed(), [1, 3]);
    assert!(first.held.iter().all(|held| {
        held.began.is_some_and(|began| procfs::stat(began.pid).is_some_and(|shown| !shown.zombie))
    }));
    assert_eq!(first.hears("2 Code(7) Itself"), ["2 says went"]);
    first.spawns(&place, 3, false, "touch twice");
    first.hears("3 refused true");
    drop(first);
    // The exit was not acknowledged, so the next daemon gets it again, once. The output comes again
    // too, for the first daemon may not have stored it.
    let second = Daemon::adopt(&place);
    assert_eq!(second.listed(), [1, 3]);
    assert_eq!(second.hears("2 Code(7) Itself"), ["2 says went"]);
    second.asks(&[Request::Acknowledge { fence: 2 }, Request::Kill { fence: 1 }]);
    second.hears("1 Signal(9) Killed");
    drop(second);
    let third = Daemon::adopt(&place);
    assert_eq!(third.listed(), [3]);
    assert_eq!(third.hears("1 Signal(9) Killed"), ["2 says went"]);
    third.supervisor.shut_down(Duration::from_secs(20));
    third.hears("3 Signal(15) Shutdown");
    assert_eq!(place.alive(3), 0);
    assert!(!place.file("twice").exists());
}

pub fn a_second_daemon_takes_over_from_the_first() {
    let place = Place::new(PATIENCE);
    let first = Daemon::start(&place);
    first.spawns(&place, 1, false, "exec sleep 1000");
    first.hears("started 1");
    let second = Daemon::adopt(&place);
    assert_eq!(second.listed(), [1]);
    first.hears("parted");
    // The old daemon's requests are ignored.
    let mut batch = RequestBatch::default();
    batch.push(&Request::Kill { fence: 1 });
    let _ = first.supervisor.send(&batch);
    second.asks(&[Request::Stop { fence: 1, grace_us: SECOND_US }]);
    second.hears("1 Signal(15) Stopped");
    second.supervisor.shut_down(Duration::from_secs(1));
}

/// The next daemon starts with a request of its own, not with the rest of that one.
pub fn half_a_request_dies_with_its_daemon() {
    let place = Place::new(PATIENCE);
    let first = Daemon::start(&place);
    first.spawns(&place, 1, false, "exec sleep 1000");
    first.hears("started 1");
    let mut batch = RequestBatch::default();
    batch.push(&Request::Hello {
        on_close: OnClose::Keep { for_us: 60 * SECOND_US },
        cpu_millis: CPUS,
        mark: place.mark.0.as_bytes(),
    });
    batch.push(&Request::List);
    let whole = batch.bytes().len();
    batch.push(&Request::Shutdown { grace_us: 0 });
    let mut second = UnixStream::connect(place.file("socket")).unwrap();
    second.write_all(&batch.bytes()[..whole + 5]).unwrap();
    // The answer shows that all of it was read.
    assert!(second.read(&mut [0; 1]).unwrap() > 0);
    drop(second);
    let third = Daemon::adopt(&place);
    assert_eq!(third.listed(), [1]);
    third.supervisor.shut_down(Duration::from_secs(20));
    third.hears("1 Signal(15) Shutdown");
}

pub fn without_any_daemon_all_ends_in_time() {
    let place = Place::new(Duration::from_millis(300));
    end(place.daemon());
    eventually("the supervisor gave up", || (1..=3).all(|fence| place.alive(fence) == 0));
    let socket = place.file("socket");
    eventually("it is gone itself", || UnixStream::connect(&socket).is_err());
}

pub fn an_exclusive_task_lives_under_its_deadline() {
    let place = Place::new(PATIENCE);
    let daemon = Daemon::start(&place);
    daemon.spawns(&place, 1, true, "touch began");
    daemon.hears("1 never began");
    daemon.asks(&[Request::Deadline { at_us: clock::boot_us() + SECOND_US - 1 }]);
    daemon.spawns(&place, 2, true, "touch began");
    daemon.hears("2 never began");
    daemon.asks(&[Request::Deadline { at_us: clock::boot_us() + 60 * SECOND_US }]);
    // An earlier deadline is ignored.
    daemon.asks(&[Request::Deadline { at_us: 1 }]);
    daemon.spawns(&place, 3, true, "trap '' TERM; touch up; while true; do sleep 0.1; done");
    daemon.spawns(&place, 4, false, "exec sleep 1000");
    daemon.hears("started 3");
    drop(daemon);
    let up = place.file("up");
    eventually("it is up", || up.exists());
    // The first daemon acknowledged nothing, and its deadline still holds.
    let place_of_next =
        Place { root: place.root.clone(), mark: place.mark.clone(), _dir: None, ..place };
    let next = Daemon::adopt(&place_of_next);
    assert_eq!(next.listed(), [3, 4]);
    assert!(!place_of_next.file("began").exists());
    drop(next);
    assert!(place_of_next.alive(3) > 0, "its deadline lies ahead");
    let short = Place::new(PATIENCE);
    let daemon = Daemon::start(&short);
    daemon.asks(&[Request::Deadline { at_us: clock::boot_us() + 5 * SECOND_US }]);
    daemon.spawns(&short, 3, true, "trap '' TERM; touch up; while true; do sleep 0.1; done");
    daemon.spawns(&short, 4, false, "exec sleep 1000");
    daemon.hears("started 3");
    drop(daemon);
    eventually("it is killed although it ignores TERM", || short.alive(3) == 0);
    let mut next = Daemon::adopt(&short);
    next.held.retain(|held| held.fence != 3);
    assert_eq!(next.listed(), [4], "what is not exclusive goes on");
    next.hears("3 Signal(9) Deadline");
    next.supervisor.shut_down(Duration::from_secs(1));
}

/// Queued tasks are listed without a start, and check their deadline when their CPUs are free.
pub fn queued_tasks_are_listed_too() {
    let place = Place::new(PATIENCE);
    let first = Daemon::start(&place);
    let deadline = clock::boot_us() + 3 * SECOND_US;
    first.asks(&[Request::Deadline { at_us: deadline }]);
    for fence in 1..=4 {
        first.spawns(&place, fence, false, "exec sleep 1000");
        first.hears(&format!("started {fence}"));
    }
    first.spawns(&place, 5, true, "touch began");
    first.spawns(&place, 6, false, "exec sleep 1000");
    // The refusal shows that the requests before it were read.
    first.spawns(&place, 6, false, "exec sleep 1000");
    first.hears("6 refused true");
    drop(first);
    let second = Daemon::adopt(&place);
    assert_eq!(second.listed(), [1, 2, 3, 4, 5, 6]);
    let waits = |held: &&ListedTask| held.began.is_none();
    let waiting: Vec<u64> = second.held.iter().filter(waits).map(|held| held.fence).collect();
    assert!(waiting.contains(&5) && waiting.contains(&6) && waiting.len() == 2, "{waiting:?}");
    eventually("its deadline is over", || clock::boot_us() > deadline);
    second.asks(&[Request::Stop { fence: 1, grace_us: SECOND_US }]);
    second.hears("5 never began");
    second.hears("started 6");
    drop(second);
    let third = Daemon::adopt(&place);
    third.hears("5 never began");
    assert!(!place.file("began").exists());
    third.supervisor.shut_down(Duration::from_secs(20));
}

/// The same through the executor: the trial is returned without an outcome, because we stopped it.
pub fn an_exclusive_trial_is_returned_at_its_deadline() {
    let place = Place::new(PATIENCE);
    let mut world = World::with(|config| config.on_disconnect = place.on_disconnect());
    world.run(&[exclusive(script(1, "touch began"))]);
    assert!(!world.returned(1), "nobody was heard yet");
    let until = |seconds| BootTime(clock::boot_us() + seconds * SECOND_US);
    world.executor().set_deadline(until(5));
    world.run(&[exclusive(script(2, "exec sleep 1000")), script(3, "exec sleep 1000")]);
    world.begun(2);
    world.begun(3);
    assert!(world.returned(2));
    assert_eq!(world.alive().len(), 1);
    assert!(!world.file("began").exists());
    world.executor().shut_down();
    assert!(world.returned(3));
}

fn exclusive(mut start: Start) -> Start {
    let care = ExecutionGuarantees { exclusive: true, once: false };
    start.task = Arc::new(Task { care, ..(*start.task).clone() });
    start
}

/// If daemon and supervisor die together, the guard ends the exclusive task.
pub fn an_exclusive_task_does_not_outlive_both() {
    let place = Place::new(PATIENCE);
    let daemon = place.daemon();
    let supervisor = supervisor_in(procfs::tree(daemon.id()));
    eventually("the tree has grown", || place.alive(1) >= 3);
    // Stopped first, so that the supervisor cannot kill its tasks.
    signal(supervisor, Signal::STOP);
    end(daemon);
    procfs::kill(supervisor);
    eventually("no process of the exclusive task is left", || place.alive(1) == 0);
    assert_eq!(place.alive(3), 1, "the others wait to be swept");
    assert!(kill_marked(&place.mark, Duration::from_secs(5)) >= 2);
}
