//! Tests of a supervisor that outlives its daemon: tasks keep running and are found again,
//! exclusive ones end at their deadline.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use dagmar_environment::host::supervisor::{
    OnDisconnect, SupervisorClient, SupervisorMark, SupervisorMessage, current_exe, kill_marked,
};
use dagmar_supervisor::packed::PackedStrings;
use dagmar_supervisor::protocol::{
    Event, Limits, ListedTask, OnClose, Request, RequestBatch, Spawn,
};
use dagmar_supervisor::{clock, procfs};
use dagmar_types::graph::{ExecutionGuarantees, Task};
use dagmar_types::lease::StartTrial;
use dagmar_types::time::BootTime;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::fixture::{Fixture, TIMEOUT, eventually, script, signal, supervisor_in};

/// First argument of a daemon that will be killed: `__daemon ROOT MARK WAIT_MS`.
pub const DAEMON: &str = "__daemon";

const SECOND_US: u64 = 1_000_000;
/// CPUs of each supervisor, in thousandths; every task here needs one CPU.
const CPU_MILLIS: u32 = 4_000;

/// A daemon that forwards requests and records events as text.
struct Daemon {
    supervisor: SupervisorClient,
    events: Receiver<String>,
    tasks: Vec<ListedTask>,
}

impl Daemon {
    fn start(fixture: &SupervisorFixture) -> Self {
        let (sender, events) = channel();
        let supervisor = SupervisorClient::start(
            &current_exe(),
            fixture.mark.clone(),
            CPU_MILLIS,
            &fixture.on_disconnect(),
            move |message| {
                describe(message).map(|event| sender.send(event));
            },
        );
        Daemon {
            supervisor: supervisor.unwrap(),
            events,
            tasks: Vec::new(),
        }
    }

    fn adopt(fixture: &SupervisorFixture) -> Self {
        let (sender, events) = channel();
        let mut adoptable =
            SupervisorClient::connect(fixture.mark.clone(), CPU_MILLIS, &fixture.on_disconnect())
                .unwrap();
        let tasks = std::mem::take(&mut adoptable.tasks);
        let supervisor = adoptable.adopt(move |message| {
            describe(message).map(|event| sender.send(event));
        });
        let supervisor = supervisor.unwrap();
        Daemon {
            supervisor,
            events,
            tasks,
        }
    }

    fn send(&self, requests: &[Request<'_>]) {
        let mut batch = RequestBatch::default();
        for request in requests.iter() {
            batch.push(request);
        }
        self.supervisor.send(&batch).unwrap();
    }

    fn spawn(&self, fixture: &SupervisorFixture, fence: u64, exclusive: bool, text: &str) {
        let mut environment = PackedStrings::new();
        let mut argv = PackedStrings::new();
        let mut additions = PackedStrings::new();
        let mut directory = PackedStrings::new();
        environment.push(b"PATH=/usr/bin:/bin");
        additions.push(format!("DAGMAR_FENCE={fence}").as_bytes());
        for argument in ["/bin/sh", "-c", text].iter() {
            assert!(argv.push(argument.as_bytes()));
        }

        directory.push(fixture.root.as_os_str().as_encoded_bytes());
        self.send(&[
            Request::DefineEnvironment {
                id: 1,
                base_id: None,
                entries: environment.view(),
            },
            Request::Spawn(Spawn {
                fence,
                environment: 1,
                additions: additions.view(),
                directory: directory.view(),
                argv: argv.view(),
                time_limit_us: None,
                grace_us: SECOND_US,
                output_max: 1 << 20,
                exclusive,
                cpu_millis: 1_000,
                limits: Limits::default(),
            }),
        ]);
    }

    /// Waits for an event and returns those that came before it.
    #[track_caller]
    fn expect_event(&self, expected: &str) -> Vec<String> {
        let mut earlier = Vec::new();
        loop {
            match self.events.recv_timeout(TIMEOUT) {
                Ok(event) if event == expected => return earlier,
                Ok(event) => earlier.push(event),
                Err(error) => panic!("{expected}: {error}; received {earlier:?}"),
            }
        }
    }

    /// Fences of the listed tasks. A task that has just ended may still be among them.
    fn listed_fences(&self) -> Vec<u64> {
        let mut fences: Vec<u64> = self.tasks.iter().map(|task| task.fence).collect();
        fences.sort();
        fences
    }
}

fn describe(message: SupervisorMessage<'_>) -> Option<String> {
    Some(match message {
        SupervisorMessage::Event(Event::Started(started)) => format!("started {}", started.fence),
        SupervisorMessage::Event(Event::Exited(exited)) => {
            format!("{} {:?} {:?}", exited.fence, exited.exit, exited.cause)
        }
        SupervisorMessage::Event(Event::Output { header, bytes }) => {
            format!(
                "{} output {}",
                header.fence,
                String::from_utf8_lossy(bytes).trim()
            )
        }
        SupervisorMessage::Event(Event::ForkUnavailable { reason }) => {
            format!("starts cold: {reason}")
        }
        SupervisorMessage::Event(Event::Dequeued { fence }) => format!("{fence} dequeued"),
        SupervisorMessage::Event(Event::Rejected { fence, started }) => {
            format!("{fence} refused {started}")
        }
        SupervisorMessage::Event(Event::SpawnFailed { fence, .. }) => {
            format!("{fence} not started")
        }
        SupervisorMessage::Event(
            Event::Welcome { .. }
            | Event::TaskList(_)
            | Event::ProcessSetReleased { .. }
            | Event::Usage { .. }
            | Event::Stacks { .. }
            | Event::AwaitsTurn { .. },
        )
        | SupervisorMessage::EndOfBatch => return None,
        SupervisorMessage::Closed { .. } => "closed".into(),
        SupervisorMessage::Detached => "detached".into(),
    })
}

/// Directory, mark and socket of one supervisor, shared by all of its daemons.
struct SupervisorFixture {
    root: PathBuf,
    mark: SupervisorMark,
    wait: Duration,
    /// None if another fixture owns the directory.
    _dir: Option<TempDir>,
}

impl SupervisorFixture {
    fn new(wait: Duration) -> Self {
        let dir = TempDir::new().unwrap();
        SupervisorFixture {
            root: dir.path().to_owned(),
            mark: SupervisorMark::random().unwrap(),
            wait,
            _dir: Some(dir),
        }
    }

    fn on_disconnect(&self) -> OnDisconnect {
        OnDisconnect::Keep {
            socket: self.root.join("socket"),
            wait: self.wait,
        }
    }

    /// Starts a daemon in a process of its own, with tasks 1 (exclusive) to 3 running.
    fn spawn_daemon(&self) -> Child {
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
    fn process_count(&self, fence: u64) -> usize {
        let has_marks = |pid: &u32| {
            let marks = procfs::marks_of(*pid);
            marks.fence == Some(fence)
                && marks.supervisor.as_deref() == Some(self.mark.0.as_bytes())
        };
        let is_alive = |pid: &u32| procfs::stat(*pid).is_some_and(|stat| !stat.is_zombie());
        procfs::all_pids()
            .filter(has_marks)
            .filter(is_alive)
            .count()
    }
}

impl Drop for SupervisorFixture {
    fn drop(&mut self) {
        kill_marked(&self.mark, Duration::from_secs(5));
    }
}

pub fn daemon(arguments: &[String]) -> ExitCode {
    let [root, mark, wait] = arguments else {
        return ExitCode::FAILURE;
    };
    let wait = Duration::from_millis(wait.parse().unwrap());
    let fixture = SupervisorFixture {
        root: Path::new(root).to_owned(),
        mark: SupervisorMark(mark.clone()),
        wait,
        _dir: None,
    };
    let daemon = Daemon::start(&fixture);
    daemon.send(&[Request::Deadline {
        at_us: clock::boot_us() + 3_600 * SECOND_US,
    }]);
    daemon.spawn(
        &fixture,
        1,
        true,
        "(setsid sleep 1000 &); sleep 1000 & exec sleep 1000",
    );
    daemon.spawn(
        &fixture,
        2,
        false,
        "while [ ! -e go ]; do sleep 0.01; done; echo went; exit 7",
    );
    daemon.spawn(&fixture, 3, false, "exec sleep 1000");
    for _ in 0..3 {
        assert!(
            daemon
                .events
                .recv_timeout(TIMEOUT)
                .unwrap()
                .starts_with("started ")
        );
    }

    std::fs::File::create(fixture.file("up"))
        .unwrap()
        .flush()
        .unwrap();
    std::thread::sleep(Duration::from_secs(1_000));
    std::mem::forget(fixture);
    ExitCode::SUCCESS
}

fn kill_daemon(mut daemon: Child) {
    daemon.kill().unwrap();
    daemon.wait().unwrap();
}

pub fn a_new_daemon_adopts_the_tasks_of_a_killed_one() {
    let fixture = SupervisorFixture::new(TIMEOUT);
    kill_daemon(fixture.spawn_daemon());
    // Task 2 ends while no daemon is connected.
    std::fs::write(fixture.file("go"), "").unwrap();
    eventually("the second task has ended", || {
        fixture.process_count(2) == 0
    });
    let mut first = Daemon::adopt(&fixture);
    first.tasks.retain(|task| task.fence != 2);
    assert_eq!(first.listed_fences(), [1, 3]);
    assert!(first.tasks.iter().all(|task| {
        task.started
            .is_some_and(|started| procfs::stat(started.pid).is_some_and(|stat| !stat.is_zombie()))
    }));
    assert_eq!(first.expect_event("2 Code(7) Natural"), ["2 output went"]);

    first.spawn(&fixture, 3, false, "touch twice");
    first.expect_event("3 refused true");
    drop(first);

    // The exit was not acknowledged, so the next daemon gets it again, once. The output comes again
    // too, for the first daemon may not have stored it.
    let second = Daemon::adopt(&fixture);
    assert_eq!(second.listed_fences(), [1, 3]);
    assert_eq!(second.expect_event("2 Code(7) Natural"), ["2 output went"]);

    second.send(&[
        Request::Acknowledge { fence: 2 },
        Request::Kill { fence: 1 },
    ]);
    second.expect_event("1 Signal(9) Killed");
    drop(second);
    let third = Daemon::adopt(&fixture);
    assert_eq!(third.listed_fences(), [3]);
    assert_eq!(third.expect_event("1 Signal(9) Killed"), ["2 output went"]);

    third.supervisor.shut_down(Duration::from_secs(20));
    third.expect_event("3 Signal(15) Shutdown");
    assert_eq!(fixture.process_count(3), 0);
    assert!(!fixture.file("twice").exists());
}

pub fn a_second_daemon_takes_over_from_the_first() {
    let fixture = SupervisorFixture::new(TIMEOUT);
    let first = Daemon::start(&fixture);
    first.spawn(&fixture, 1, false, "exec sleep 1000");
    first.expect_event("started 1");
    let second = Daemon::adopt(&fixture);
    assert_eq!(second.listed_fences(), [1]);

    first.expect_event("detached");
    // The old daemon's requests are ignored.
    let mut batch = RequestBatch::default();
    batch.push(&Request::Kill { fence: 1 });
    let _ = first.supervisor.send(&batch);
    second.send(&[Request::Stop {
        fence: 1,
        grace_us: SECOND_US,
    }]);
    second.expect_event("1 Signal(15) Stopped");
    second.supervisor.shut_down(Duration::from_secs(1));
}

/// The next daemon starts with a request of its own, not with the rest of that one.
pub fn a_partial_request_is_discarded_on_disconnect() {
    let fixture = SupervisorFixture::new(TIMEOUT);
    let first = Daemon::start(&fixture);
    first.spawn(&fixture, 1, false, "exec sleep 1000");
    first.expect_event("started 1");
    let mut batch = RequestBatch::default();
    batch.push(&Request::Hello {
        on_close: OnClose::Keep {
            for_us: 60 * SECOND_US,
        },
        cpu_millis: CPU_MILLIS,
        mark: fixture.mark.0.as_bytes(),
    });
    batch.push(&Request::List);
    let complete_length = batch.bytes().len();
    batch.push(&Request::Shutdown { grace_us: 0 });
    let mut second = UnixStream::connect(fixture.file("socket")).unwrap();
    second
        .write_all(&batch.bytes()[..complete_length + 5])
        .unwrap();

    // The response shows that all of it was read.
    assert!(second.read(&mut [0; 1]).unwrap() > 0);
    drop(second);
    let third = Daemon::adopt(&fixture);
    assert_eq!(third.listed_fences(), [1]);

    third.supervisor.shut_down(Duration::from_secs(20));
    third.expect_event("1 Signal(15) Shutdown");
}

pub fn the_supervisor_exits_if_no_daemon_reconnects() {
    let fixture = SupervisorFixture::new(Duration::from_millis(300));
    kill_daemon(fixture.spawn_daemon());
    eventually("all tasks are killed", || {
        (1..=3).all(|fence| fixture.process_count(fence) == 0)
    });
    let socket = fixture.file("socket");
    eventually("the supervisor has exited", || {
        UnixStream::connect(&socket).is_err()
    });
}

pub fn an_exclusive_task_runs_only_before_its_deadline() {
    let fixture = SupervisorFixture::new(TIMEOUT);
    let daemon = Daemon::start(&fixture);
    daemon.spawn(&fixture, 1, true, "touch began");
    daemon.expect_event("1 dequeued");
    daemon.send(&[Request::Deadline {
        at_us: clock::boot_us() + SECOND_US - 1,
    }]);
    daemon.spawn(&fixture, 2, true, "touch began");
    daemon.expect_event("2 dequeued");
    daemon.send(&[Request::Deadline {
        at_us: clock::boot_us() + 60 * SECOND_US,
    }]);

    // An earlier deadline is ignored.
    daemon.send(&[Request::Deadline { at_us: 1 }]);
    daemon.spawn(
        &fixture,
        3,
        true,
        "trap '' TERM; touch up; while true; do sleep 0.1; done",
    );
    daemon.spawn(&fixture, 4, false, "exec sleep 1000");
    daemon.expect_event("started 3");
    drop(daemon);
    let up = fixture.file("up");
    eventually("it is up", || up.exists());

    // The first daemon acknowledged nothing, and its deadline still holds.
    let shared = SupervisorFixture {
        root: fixture.root.clone(),
        mark: fixture.mark.clone(),
        _dir: None,
        ..fixture
    };
    let next = Daemon::adopt(&shared);
    assert_eq!(next.listed_fences(), [3, 4]);
    assert!(!shared.file("began").exists());

    drop(next);
    assert!(shared.process_count(3) > 0, "its deadline lies ahead");
    let short = SupervisorFixture::new(TIMEOUT);
    let daemon = Daemon::start(&short);
    daemon.send(&[Request::Deadline {
        at_us: clock::boot_us() + 5 * SECOND_US,
    }]);
    daemon.spawn(
        &short,
        3,
        true,
        "trap '' TERM; touch up; while true; do sleep 0.1; done",
    );
    daemon.spawn(&short, 4, false, "exec sleep 1000");
    daemon.expect_event("started 3");
    drop(daemon);
    eventually("it is killed although it ignores TERM", || {
        short.process_count(3) == 0
    });
    let mut next = Daemon::adopt(&short);
    next.tasks.retain(|task| task.fence != 3);
    assert_eq!(next.listed_fences(), [4], "other tasks keep running");

    next.expect_event("3 Signal(9) Deadline");
    next.supervisor.shut_down(Duration::from_secs(1));
}

/// Queued tasks are listed without a start, and check their deadline when their CPUs are free.
pub fn queued_tasks_are_listed_too() {
    let fixture = SupervisorFixture::new(TIMEOUT);
    let first = Daemon::start(&fixture);
    let deadline = clock::boot_us() + 3 * SECOND_US;
    first.send(&[Request::Deadline { at_us: deadline }]);
    for fence in 1..=4 {
        first.spawn(&fixture, fence, false, "exec sleep 1000");
        first.expect_event(&format!("started {fence}"));
    }

    first.spawn(&fixture, 5, true, "touch began");
    first.spawn(&fixture, 6, false, "exec sleep 1000");
    // The refusal shows that the requests before it were read.
    first.spawn(&fixture, 6, false, "exec sleep 1000");
    first.expect_event("6 refused true");
    drop(first);
    let second = Daemon::adopt(&fixture);
    assert_eq!(second.listed_fences(), [1, 2, 3, 4, 5, 6]);

    let is_queued = |task: &&ListedTask| task.started.is_none();
    let waiting: Vec<u64> = second
        .tasks
        .iter()
        .filter(is_queued)
        .map(|task| task.fence)
        .collect();
    assert!(
        waiting.contains(&5) && waiting.contains(&6) && waiting.len() == 2,
        "{waiting:?}"
    );

    eventually("its deadline has passed", || clock::boot_us() > deadline);
    second.send(&[Request::Stop {
        fence: 1,
        grace_us: SECOND_US,
    }]);
    second.expect_event("5 dequeued");
    second.expect_event("started 6");
    drop(second);
    let third = Daemon::adopt(&fixture);
    third.expect_event("5 dequeued");
    assert!(!fixture.file("began").exists());
    third.supervisor.shut_down(Duration::from_secs(20));
}

/// The same through the executor: the trial is returned without an outcome, because we stopped it.
pub fn an_exclusive_trial_is_returned_at_its_deadline() {
    let fixture = SupervisorFixture::new(TIMEOUT);
    let mut fixture = Fixture::with(|config| config.on_disconnect = fixture.on_disconnect());
    fixture.run(&[exclusive(script(1, "touch began"))]);
    assert!(!fixture.returned(1), "there is no deadline yet");

    let until = |seconds| BootTime(clock::boot_us() + seconds * SECOND_US);
    fixture.executor().set_deadline(until(5));
    fixture.run(&[
        exclusive(script(2, "exec sleep 1000")),
        script(3, "exec sleep 1000"),
    ]);
    fixture.wait_until_started(2);
    fixture.wait_until_started(3);
    assert!(fixture.returned(2));
    assert_eq!(fixture.live_pids().len(), 1);
    assert!(!fixture.file("began").exists());

    fixture.executor().shut_down();
    assert!(fixture.returned(3));
}

pub fn a_new_supervisor_inherits_the_deadline() {
    let replaced = Fixture::new();
    let deadline = BootTime(clock::boot_us() + 600 * SECOND_US);
    replaced.executor().set_deadline(deadline);

    let supervisor = SupervisorFixture::new(TIMEOUT);
    let mut fixture = Fixture::with(|config| config.on_disconnect = supervisor.on_disconnect());
    fixture.executor().inherit_deadline(replaced.executor());
    fixture.run(&[exclusive(script(1, "touch began"))]);
    fixture.outcome(1);
    assert!(fixture.file("began").exists());
    fixture.executor().shut_down();
}

pub fn a_short_exclusive_task_leaves_no_guard() {
    let supervisor = SupervisorFixture::new(TIMEOUT);
    let mut fixture = Fixture::with(|config| config.on_disconnect = supervisor.on_disconnect());
    let deadline = BootTime(clock::boot_us() + 600 * SECOND_US);
    fixture.executor().set_deadline(deadline);
    let outcome = fixture.script(1, "echo $PPID");
    let pid: u32 = fixture.log(&outcome)[0].trim().parse().unwrap();

    // Several, because only some exit while their spawn thread still waits.
    for fence in 2..20 {
        fixture.run(&[exclusive(script(fence, "true"))]);
        fixture.outcome(fence);
    }
    let mut processes = procfs::all_pids().filter_map(procfs::stat);
    assert!(processes.all(|stat| stat.parent != pid));
    fixture.executor().shut_down();
}

pub fn the_journal_keeps_a_trial_until_it_is_acknowledged() {
    let mut fixture = Fixture::new();
    let outcome = fixture.script(1, "true");
    let compacted_journal = || {
        fixture.executor().compact(false).unwrap();
        std::fs::read(fixture.root.join("running")).unwrap()
    };

    assert!(!compacted_journal().is_empty());
    fixture.executor().acknowledge(&[outcome.fence]);
    assert!(compacted_journal().is_empty());
}

fn exclusive(mut start: StartTrial) -> StartTrial {
    let care = ExecutionGuarantees {
        exclusive: true,
        at_most_once: false,
    };
    start.task = Arc::new(Task {
        guarantees: care,
        ..(*start.task).clone()
    });
    start
}

/// If daemon and supervisor die together, the guard ends the exclusive task.
pub fn the_guard_kills_an_exclusive_task_if_daemon_and_supervisor_die() {
    let fixture = SupervisorFixture::new(TIMEOUT);
    let daemon = fixture.spawn_daemon();
    let supervisor = supervisor_in(procfs::tree(daemon.id()));
    eventually("the tree has grown", || fixture.process_count(1) >= 3);

    // Stopped first, so that the supervisor cannot kill its tasks.
    signal(supervisor, Signal::STOP);
    kill_daemon(daemon);
    procfs::kill(supervisor);
    eventually("no process of the exclusive task is left", || {
        fixture.process_count(1) == 0
    });
    assert_eq!(fixture.process_count(3), 1, "the others wait to be swept");
    assert!(kill_marked(&fixture.mark, Duration::from_secs(5)) >= 2);
}
