//! Lease rule L31: a queue of runs on three workers, one of which fails steps at once.
//!
//! This drives one state machine. The name of a step selects its program.

use dagmar_run_log::RunStatus;
use dagmar_scheduler::command::{SubmitRun, WorkerHello};
use dagmar_scheduler::namespaces::NamespaceChange;
use dagmar_state_machine::command::Command;
use dagmar_state_types::effect::{Effect, RunEvent};
use dagmar_state_types::payload::Payload;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::RunContext;
use dagmar_types::ids::{Fence, Session, WorkerId, WorkerNo};
use dagmar_types::lease::{ExitReason, Outcome, TrialStatus};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span, WallTime};

use crate::added_work::pipelines::compile;
use crate::random::Random;
use crate::scenario::state_fixture::{StateFixture, submission};
use crate::seeds::{Coverage, check_seeds, seed_count};

const TEAM: &str = "team";
const HOSTILE: &str = "hostile";
const WORKERS: u32 = 3;
const RUNS: usize = 30;
const FAILED: TrialStatus = TrialStatus::Failed(ExitReason::Code(1));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    FailsEveryStep,
    /// Only `train` fails, as if it needed a mount that the worker lacks.
    FailsOneTask,
    LacksInterpreter,
    None,
}

struct Process {
    worker: WorkerNo,
    status: TrialStatus,
    duration: Span,
    ends_at: LogTime,
}

struct World {
    fixture: StateFixture,
    random: Random,
    fault: Fault,
    broken: WorkerNo,
    processes: SortedMap<Fence, Process>,
    submitted_runs: u64,
    live_runs: usize,
    failed_runs: usize,
    /// How many steps of the team have started on the broken worker.
    starts_on_broken: usize,
}

impl World {
    fn new(seed: u64, fault: Fault) -> World {
        let mut random = Random::new(seed);
        let mut world = World {
            fixture: StateFixture::new(),
            broken: WorkerNo(random.below(WORKERS as usize) as u32),
            random,
            fault,
            processes: SortedMap::new(),
            submitted_runs: 0,
            live_runs: 0,
            failed_runs: 0,
            starts_on_broken: 0,
        };
        for name in [TEAM, HOSTILE] {
            world.apply(Command::Namespace {
                namespace: namespace(name),
                change: NamespaceChange::Create(Vec::new()),
            });
        }
        for number in 1..=WORKERS {
            world.apply(Command::Hello(WorkerHello {
                worker: WorkerId(number.into()),
                cpu_millis: 2_000,
                local_session: Some(Session(1)),
                ..WorkerHello::default()
            }));
        }
        world
    }

    fn submit(&mut self, owner: &str, step: &str, options: &str) {
        // With this fault, a step that succeeds everywhere comes between the failures.
        let first = match self.fault {
            Fault::FailsOneTask => "prepare: {command: ./prepare},",
            _ => "",
        };
        let pipeline = format!("steps: {{{first} {step}: {{command: ./{step}, {options}}}}}");
        let context = RunContext {
            namespace: namespace(owner).to_field(),
            ..RunContext::default()
        };
        self.submitted_runs += 1;
        self.live_runs += 1;
        self.apply(Command::Submit(SubmitRun {
            graph: Payload::Inline(compile(&pipeline)),
            context: context.to_bytes().to_vec(),
            ..submission(self.submitted_runs, 1, Default::default(), 1_000)
        }));
    }

    fn apply(&mut self, command: Command) {
        self.fixture.apply(vec![command]);
        self.fixture.state.check().expect("the state is consistent");
        for effect in std::mem::take(&mut self.fixture.applied.effects) {
            match effect {
                Effect::Start { worker, fence } => self.start(worker, fence),
                Effect::Event(RunEvent::RunEnded { status, .. }) => {
                    self.live_runs -= 1;
                    self.failed_runs += usize::from(status != RunStatus::Succeeded);
                }
                _ => {}
            }
        }
        if self.fixture.state.has_agenda() {
            self.apply(Command::Continue);
        }
    }

    fn start(&mut self, worker: WorkerNo, fence: Fence) {
        let start = self.fixture.state.start_message(worker, fence);
        let name = start.expect("the lease is live").name;
        let is_on_broken = worker == self.broken;
        self.starts_on_broken += usize::from(is_on_broken && name.namespace == namespace(TEAM));

        let status = match (&*name.path, self.fault) {
            ("buggy", _) => FAILED,
            _ if !is_on_broken => TrialStatus::Succeeded,
            (_, Fault::FailsEveryStep) | ("train", Fault::FailsOneTask) | ("attack", _) => FAILED,
            (_, Fault::LacksInterpreter) => TrialStatus::Failed(ExitReason::NotStarted(2)),
            _ => TrialStatus::Succeeded,
        };
        let millis = match status {
            TrialStatus::Succeeded => 1_000 + self.random.below(3_000),
            _ => 1 + self.random.below(50),
        };
        let duration = Span::from_millis(millis as u64);
        let process = Process {
            worker,
            status,
            duration,
            ends_at: self.fixture.now + duration,
        };
        self.processes.insert(fence, process);
    }

    fn finish_runs(&mut self) {
        while self.live_runs > 0 {
            let next_exit = self.processes.values().map(|process| process.ends_at).min();
            let next = next_exit
                .into_iter()
                .chain(self.fixture.state.next_deadline())
                .min();
            self.fixture.now = next.expect("some run waits for nothing");
            self.apply(Command::Continue);
            for fence in Vec::from_iter(self.processes.keys().copied()) {
                if self.processes[&fence].ends_at <= self.fixture.now {
                    self.exit(fence);
                }
            }
        }
    }

    fn exit(&mut self, fence: Fence) {
        let process = self.processes.remove(&fence).expect("the step is running");
        let outcome = Outcome {
            fence,
            status: process.status,
            started_at: WallTime(0),
            duration: process.duration,
            outputs: Vec::new(),
            artifacts: Vec::new(),
            metadata: Default::default(),
            log: None,
            last_lines: "".into(),
            usage: None,
        };
        self.apply(Command::Outcomes {
            worker: self.fixture.state.workers.id(process.worker),
            outcomes: vec![outcome],
        });
    }

    /// Runs a queue of equal runs, and returns how many of them have failed.
    fn run_queue(&mut self, owner: &str, step: &str, options: &str) -> usize {
        self.failed_runs = 0;
        for _ in 0..RUNS {
            self.submit(owner, step, options);
        }
        self.finish_runs();
        self.failed_runs
    }

    fn exclusions(&self) -> Vec<(Namespace, WorkerNo)> {
        let exclusions = self.fixture.state.exclusions();
        exclusions
            .map(|exclusion| (exclusion.namespace.clone(), exclusion.worker))
            .collect()
    }
}

fn namespace(name: &str) -> Namespace {
    Namespace::parse(name).expect("the name is valid")
}

fn check(simulate: fn(u64)) {
    check_seeds(seed_count(), &[], |seed, _| {
        simulate(seed);
        Coverage::new()
    });
}

#[test]
fn a_broken_worker_fails_few_runs_and_none_that_may_retry() {
    check(|seed| {
        for fault in [Fault::FailsEveryStep, Fault::FailsOneTask] {
            let mut world = World::new(seed, fault);
            let failed = world.run_queue(TEAM, "train", "");
            assert!((3..=5).contains(&failed), "{failed} with {fault:?}");
            assert_eq!(world.exclusions(), [(namespace(TEAM), world.broken)]);

            let failed = World::new(seed, fault).run_queue(TEAM, "train", "retry: 2");
            assert_eq!(failed, 0, "{fault:?}");
        }
    });
}

#[test]
fn a_missing_interpreter_fails_no_run() {
    check(|seed| {
        let mut world = World::new(seed, Fault::LacksInterpreter);
        assert_eq!(world.run_queue(TEAM, "train", "idempotent: false"), 0);
        assert_eq!(world.exclusions(), [(namespace(TEAM), world.broken)]);
    });
}

#[test]
fn a_task_that_fails_everywhere_excludes_no_worker() {
    check(|seed| {
        let mut world = World::new(seed, Fault::None);
        assert_eq!(world.run_queue(TEAM, "buggy", ""), RUNS);
        assert_eq!(world.exclusions(), []);
    });
}

#[test]
fn a_namespace_cannot_exclude_a_worker_for_another() {
    check(|seed| {
        let mut world = World::new(seed, Fault::None);
        world.run_queue(HOSTILE, "attack", "");
        assert_eq!(world.run_queue(TEAM, "train", ""), 0);
        assert_eq!(world.exclusions(), [(namespace(HOSTILE), world.broken)]);
        assert!(world.starts_on_broken >= RUNS / 5);
    });
}
