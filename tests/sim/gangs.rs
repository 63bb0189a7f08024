//! Random histories of steps with `nodes` among ordinary steps, while ranks fail and workers die.
//!
//! The judge knows only what the workers were told and what they did. It checks that ranks are
//! granted together and start together, and that each run ends as its attempts deserve.

use dagmar_run_log::RunStatus;
use dagmar_state_machine::command::Command;
use dagmar_state_types::effect::Effect;
use dagmar_state_types::payload::Payload;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{self, ExecutionGuarantees, Graph, NodeKind, SectionBuilder, Task};
use dagmar_types::ids::{Fence, RunNo, TaskNo, WorkerId};
use dagmar_types::lease::{Barrier, BarrierNotice, ExitReason, StartTrial, TrialStatus};
use dagmar_types::time::{BootTime, Span};

use crate::executor::outcome;
use crate::random::Random;
use crate::scenario::state_fixture::{StateFixture, submission};

const WORKERS: usize = 4;
const RUNS: u64 = 14;
const ATTEMPTS: u32 = 2;

struct Process {
    worker: WorkerId,
    start: StartTrial,
    has_arrived: bool,
    has_started: bool,
    is_cancelled: bool,
}

/// What has happened to the processes of one attempt.
#[derive(Default)]
struct Attempt {
    has_failure: bool,
    has_loss: bool,
}

struct World {
    fixture: StateFixture,
    random: Random,
    processes: SortedMap<Fence, Process>,
    attempts: SortedMap<RunNo, Vec<Attempt>>,
    worker_count: u128,
    /// Reports that may arrive again at any time, and those of workers that were given up.
    stray_reports: Vec<Command>,
}

impl World {
    fn apply(&mut self, command: Command) {
        self.fixture.apply(vec![command]);
        self.perform_effects();
    }

    fn perform_effects(&mut self) {
        let state = &self.fixture.state;
        state.check().expect("the state is consistent");
        let mut granted: SortedMap<RunNo, Vec<Process>> = SortedMap::new();
        for effect in &self.fixture.applied.effects {
            match *effect {
                Effect::Start { worker, fence } => {
                    let start = state
                        .start_message(worker, fence)
                        .expect("the lease is live");
                    granted.entry(start.name.run).or_default().push(Process {
                        worker: state.worker(worker).expect("it has a lease").id,
                        has_arrived: false,
                        has_started: start.rank.is_none(),
                        is_cancelled: false,
                        start,
                    });
                }
                Effect::Cancel { fence, .. } => {
                    self.processes
                        .get_mut(&fence)
                        .expect("the rank has a process")
                        .is_cancelled = true
                }
                Effect::PassBarrier { notice, .. } => {
                    let run = self.processes[&notice.fence].start.name.run;
                    assert!(self.processes_of(run).all(|peer| peer.has_arrived));
                    self.processes
                        .get_mut(&notice.fence)
                        .expect("the rank has a process")
                        .has_started = true;
                }
                _ => {}
            }
        }
        for (run, ranks) in granted {
            self.begin_attempt(run, ranks);
        }
    }

    fn processes_of(&self, run: RunNo) -> impl Iterator<Item = &Process> {
        self.processes
            .values()
            .filter(move |process| process.start.name.run == run)
    }

    fn begin_attempt(&mut self, run: RunNo, ranks: Vec<Process>) {
        assert_eq!(self.processes_of(run).count(), 0, "two attempts overlap");
        let workers: SortedSet<WorkerId> = ranks.iter().map(|rank| rank.worker).collect();
        assert_eq!(
            workers.len() as u32,
            ranks[0].start.task.placement.rank_count()
        );

        let attempts = self.attempts.entry(run).or_default();
        assert_eq!(ranks[0].start.name.attempt, spent(attempts) + 1);
        attempts.push(Attempt::default());
        self.processes
            .extend(ranks.into_iter().map(|rank| (rank.start.fence, rank)));
    }

    fn add_worker(&mut self) {
        self.worker_count += 1;
        self.fixture
            .register_with_cpus(WorkerId(self.worker_count), 1, Vec::new(), 2_000);
        self.perform_effects();
    }

    fn submit(&mut self, number: u64) {
        let mut task = Task {
            max_attempts: ATTEMPTS,
            ..Task::default()
        };
        task.resources.cpu_millis = [500, 1_000, 2_000][self.random.below(3)];
        task.placement.priority = [0, 0, 1][self.random.below(3)];
        task.placement.nodes =
            [None, None, Some(1), Some(2), Some(2), Some(4)][self.random.below(6)];
        if self.random.below(4) == 0 {
            task.mutex = Some("shared".to_owned());
            task.guarantees.exclusive = true;
        }

        let mut section = SectionBuilder::default();
        section.node("step", NodeKind::Task(TaskNo(0)), true);
        let mut graph = Graph::default();
        graph.tasks.push(task);
        graph.sections.push(section.finish());
        let mut submit = submission(number, 1, ExecutionGuarantees::default(), 1_000);
        submit.graph = Payload::Inline(graph::encode(&graph.finish()));
        self.apply(Command::Submit(submit));
    }

    fn step(&mut self) {
        self.fixture.now = self.fixture.now + Span::from_secs(self.random.below(20) as u64);
        let index = self.random.below(self.processes.len().max(1));
        let Some(&fence) = self.processes.keys().nth(index) else {
            return self.apply(Command::Continue);
        };
        match self.random.below(25) {
            0 => self.replace_worker(self.processes[&fence].worker),
            1..=4 if !self.stray_reports.is_empty() => {
                let index = self.random.below(self.stray_reports.len());
                self.apply(self.stray_reports[index].clone());
            }
            _ => self.advance(fence),
        }
    }

    fn advance(&mut self, fence: Fence) {
        let process = self
            .processes
            .get_mut(&fence)
            .expect("the rank has a process");
        let worker = process.worker;
        let command = if !process.has_started && !process.is_cancelled {
            process.has_arrived = true;
            let notice = BarrierNotice {
                fence,
                barrier: Barrier::Start,
                address: None,
                checkpoint: None,
            };
            Command::AtBarrier { worker, notice }
        } else {
            let is_failure = self.random.below(6) == 0;
            let status = if is_failure {
                TrialStatus::Failed(ExitReason::Code(1))
            } else if process.is_cancelled {
                TrialStatus::Cancelled
            } else {
                TrialStatus::Succeeded
            };
            self.end_process(fence).has_failure |= is_failure;
            report(worker, fence, status)
        };
        self.stray_reports.push(command.clone());
        self.apply(command);
    }

    fn end_process(&mut self, fence: Fence) -> &mut Attempt {
        let run = self
            .processes
            .remove(&fence)
            .expect("the rank has a process")
            .start
            .name
            .run;
        self.attempts
            .get_mut(&run)
            .expect("the run has an attempt")
            .last_mut()
            .expect("the run has an attempt")
    }

    fn replace_worker(&mut self, worker: WorkerId) {
        let lost = self
            .processes
            .values()
            .filter(|process| process.worker == worker);
        let fences: Vec<Fence> = lost.map(|process| process.start.fence).collect();
        for fence in fences {
            self.end_process(fence).has_loss = true;
            self.stray_reports
                .push(report(worker, fence, TrialStatus::Succeeded));
        }
        self.apply(Command::RemoveWorker { worker });
        self.add_worker();
    }

    fn status(&self, run: u64) -> RunStatus {
        self.fixture
            .state
            .run(RunNo(run))
            .expect("no run is archived")
            .status()
    }
}

fn report(worker: WorkerId, fence: Fence, status: TrialStatus) -> Command {
    let mut outcome = outcome(fence, status, BootTime(0));
    // Long steps are not prefetched, so these workers need not answer recalls.
    outcome.duration = Span::from_secs(60);
    Command::Outcomes {
        worker,
        outcomes: vec![outcome],
    }
}

/// The attempts that count towards the step's `retry`.
fn spent(attempts: &[Attempt]) -> u32 {
    attempts
        .iter()
        .filter(|attempt| attempt.has_failure && !attempt.has_loss)
        .count() as u32
}

#[test]
fn ranks_start_and_end_together_and_every_run_ends() {
    for seed in 0..20 {
        let mut world = World {
            fixture: StateFixture::new(),
            random: Random::new(seed),
            processes: SortedMap::new(),
            attempts: SortedMap::new(),
            worker_count: 0,
            stray_reports: Vec::new(),
        };
        for _ in 0..WORKERS {
            world.add_worker();
        }
        for run in 1..=RUNS {
            world.submit(run);
            world.step();
        }

        let mut steps = 0..2_000;
        for run in 1..=RUNS {
            while world.status(run) == RunStatus::Running {
                assert!(steps.next().is_some(), "seed {seed}: run {run} never ends");
                world.step();
            }
            let attempts = &world.attempts[&RunNo(run)];
            let last = attempts.last().unwrap();
            if world.status(run) == RunStatus::Succeeded {
                assert!(!last.has_failure && !last.has_loss, "seed {seed}");
            } else {
                assert_eq!(spent(attempts), ATTEMPTS, "seed {seed}");
            }
            assert_eq!(world.processes_of(RunNo(run)).count(), 0);
        }
    }
}
