//! Guarantee C25 for the scheduler: beside a namespace that uses every kind of step against it, a
//! victim's runs end as they do alone, and it gets its fair share of the CPUs.
//!
//! This drives one state machine, a second at a time. The name of a step selects its program.

use dagmar_interpreter::query::DecisionKind;
use dagmar_interpreter::rules::NodeDecision;
use dagmar_run_log::RunStatus;
use dagmar_scheduler::command::{SubmitRun, WorkerHello};
use dagmar_scheduler::namespaces::{NamespaceChange, NamespaceSetting};
use dagmar_state_machine::command::Command;
use dagmar_state_types::effect::{Effect, RunEvent};
use dagmar_state_types::payload::Payload;
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::RunContext;
use dagmar_types::ids::{Digest, Fence, Incarnation, RunNo, Session, WorkerId, WorkerNo};
use dagmar_types::lease::{
    Call, CallKey, CallOutcome, ExitReason, Outcome, StepRequest, StepRequests, TrialStatus,
};
use dagmar_types::namespace::Namespace;
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::time::{Span, WallTime};
use dagmar_types::value::Value;

use crate::added_work::pipelines::compile;
use crate::random::Random;
use crate::scenario::state_fixture::{StateFixture, submission};
use crate::seeds::{Coverage, check_seeds, seed_count};

const VICTIM: &str = "victim";
const HOSTILE: &str = "hostile";

const WORKERS: u64 = 2;
const WORKER_CPUS: u64 = 4;
const WORKER_MEMORY: u64 = 8_000_000_000;

const ATTACK_SECONDS: u64 = 600;
const STEP_SECONDS: u64 = 10;
const SLOW_STEP_SECONDS: u64 = 47;
/// Claims beyond the fair share hold for a quarter of the time, and the first windows are longer.
const FAIR_SHARE_PERCENT_MIN: u64 = 70;

/// The only step that functions call.
const CALLEE: &str = "steps: {work: {command: 'true', resources: {memory: 1GB}}}";

/// The pipelines of the hostile namespace, and how many runs of each it submits at once.
fn attacks() -> Vec<(String, usize)> {
    let step = |options| format!("steps: {{work: {{command: 'true', {options}}}}}");
    let blocked_gang = "
steps:
  endless: {command: 'true', resources: {cpus: 0.01}, priority: 1}
  work: {command: 'true', needs: [], resources: {cpus: 4}, nodes: 2}
";
    let stream = "
steps:
  resumer: {command: 'true', returns: [list]}
  each: {type: map, needs: [resumer], stream: true, iterate_on: list, iterate_as: x,
         branch: {steps: {work: {command: 'true', with: {x: $x}}}}}
";
    let shared_process = "
steps:
  work: {command_type: python, command: steps.work, reuse: true, concurrency: 4}
";
    vec![
        (function("resumer", ""), 12),
        (stream.to_owned(), 12),
        (function("late_caller", "resources: {memory: 4GB}"), 4),
        (blocked_gang.to_owned(), 1),
        (step("resources: {cpus: 4}, nodes: 2"), 8),
        (step("resources: {cpus: 4}, priority: 1000000"), 16),
        (step("resources: {cpus: 0.1}, exclusive: true"), 40),
        (step("resources: {memory: 8GB}, mutex: db"), 4),
        (shared_process.to_owned(), 16),
    ]
}

fn function(name: &str, options: &str) -> String {
    format!(
        "
steps:
  {name}: {{command: 'true', returns: [document], {options}}}
  calls: {{type: section, needs: [{name}], from: document, calls: true}}
"
    )
}

/// Enough steps to keep all workers busy during the attack.
fn backlog() -> String {
    let mut pipeline = "steps:\n".to_owned();
    for number in 0..WORKERS * WORKER_CPUS * ATTACK_SECONDS / STEP_SECONDS {
        pipeline += &format!("  s{number}: {{command: 'true', needs: [], priority: -1}}\n");
    }
    pipeline
}

struct Process {
    worker: WorkerNo,
    step: String,
    is_victim: bool,
    age: u64,
    sent_requests: u64,
    is_waiting: bool,
}

enum Action {
    Continue,
    Send(Vec<StepRequest>),
    Exit(TrialStatus),
}

struct World {
    fixture: StateFixture,
    worker_ids: SortedMap<WorkerNo, WorkerId>,
    processes: SortedMap<Fence, Process>,
    submissions: u64,
    live_victim_runs: SortedSet<RunNo>,
    victim_cpu_seconds: u64,
    is_verbose: bool,
}

impl World {
    fn new(hostile_quota: Option<u64>, is_verbose: bool) -> World {
        let mut world = World {
            fixture: StateFixture::new(),
            worker_ids: SortedMap::new(),
            processes: SortedMap::new(),
            submissions: 0,
            live_victim_runs: SortedSet::new(),
            victim_cpu_seconds: 0,
            is_verbose,
        };
        for (name, quota) in [(VICTIM, None), (HOSTILE, hostile_quota)] {
            world.apply(vec![Command::Namespace {
                namespace: namespace(name),
                change: NamespaceChange::Create(vec![NamespaceSetting::CpuMillis(quota)]),
            }]);
        }
        for number in 1..=WORKERS {
            world.add_worker(WorkerId(number.into()));
        }
        world
    }

    fn add_worker(&mut self, worker: WorkerId) {
        self.apply(vec![Command::Hello(WorkerHello {
            worker,
            incarnation: Incarnation::default(),
            cpu_millis: WORKER_CPUS as u32 * 1_000,
            resources: vec![("memory".to_owned(), WORKER_MEMORY)],
            local_session: Some(Session(1)),
            ..WorkerHello::default()
        })]);
        let number = self
            .fixture
            .state
            .worker_no(worker)
            .expect("the worker is registered");
        self.worker_ids.insert(number, worker);
    }

    fn submit(&mut self, owner: &str, pipeline: &str) {
        self.submissions += 1;
        let context = RunContext {
            namespace: namespace(owner).to_field(),
            ..RunContext::default()
        };
        let replies = self.apply(vec![Command::Submit(SubmitRun {
            graph: Payload::Inline(compile(pipeline)),
            context: context.to_bytes().to_vec(),
            ..submission(self.submissions, 1, Default::default(), 1_000)
        })]);
        let [Reply::Submitted { number, .. }] = replies[..] else {
            panic!("{replies:?}");
        };
        if owner == VICTIM {
            self.live_victim_runs.insert(number);
        }
    }

    /// Applies an entry, and whatever the leader would propose as a result.
    fn apply(&mut self, commands: Vec<Command>) -> Vec<Reply> {
        self.fixture.apply(commands);
        let replies = self.fixture.applied.replies.clone();
        loop {
            let mut next = self.perform_effects();
            if self.fixture.state.has_agenda() {
                next.push(Command::Continue);
            }
            if next.is_empty() {
                return replies;
            }
            self.fixture.apply(next);
        }
    }

    fn perform_effects(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        for effect in std::mem::take(&mut self.fixture.applied.effects) {
            match effect {
                Effect::Start { worker, fence } => self.start(worker, fence),
                Effect::Cancel { fence, .. } => {
                    commands.extend(self.exit(fence, TrialStatus::Cancelled));
                }
                Effect::Decide { run, node } => commands.extend(self.compile_callee(run, node)),
                Effect::Event(RunEvent::RunEnded { run, status, .. }) => {
                    let is_victim = self.live_victim_runs.remove(&run);
                    assert!(!is_victim || status == RunStatus::Succeeded, "run {run}");
                }
                _ => {}
            }
        }
        commands
    }

    fn start(&mut self, worker: WorkerNo, fence: Fence) {
        let start = self
            .fixture
            .state
            .start_message(worker, fence)
            .expect("the lease is live");
        let name = start.name;
        if self.is_verbose {
            let second = self.fixture.now.0 / 1_000_000;
            println!("{second}: {}/{} on {worker}", name.namespace, name.path);
        }
        let process = Process {
            worker,
            step: name
                .path
                .rsplit('.')
                .next()
                .expect("a path has a part")
                .to_owned(),
            is_victim: name.namespace == namespace(VICTIM),
            age: 0,
            sent_requests: 0,
            is_waiting: false,
        };
        self.processes.insert(fence, process);
    }

    fn compile_callee(&self, run: RunNo, node: u32) -> Option<Command> {
        let request = self.fixture.state.decision_request(run, node)?;
        assert!(matches!(request.kind, DecisionKind::Section { .. }));
        Some(Command::Decided {
            run,
            node: request.node,
            ticket: request.ticket,
            decision: NodeDecision::Section(Payload::Inline(compile(CALLEE))),
        })
    }

    fn pass_second(&mut self) {
        self.fixture.now = self.fixture.now + Span::from_secs(1);
        let mut commands = vec![Command::Continue];
        for fence in Vec::from_iter(self.processes.keys().copied()) {
            let process = self.processes.get_mut(&fence).expect("the step is running");
            process.age += 1;
            self.victim_cpu_seconds += u64::from(process.is_victim && !process.is_waiting);
            match self.next_action(fence) {
                Action::Continue => {}
                Action::Send(requests) => commands.push(self.send(fence, requests)),
                Action::Exit(status) => commands.extend(self.exit(fence, status)),
            }
        }
        self.apply(commands);
    }

    fn next_action(&self, fence: Fence) -> Action {
        let process = &self.processes[&fence];
        match (process.step.as_str(), process.age) {
            ("resumer", 1) => Action::Send(vec![StepRequest::Wait]),
            ("resumer", 120) => Action::Send(vec![StepRequest::Resume]),
            ("resumer" | "endless", _) => Action::Continue,
            ("caller", 1) | ("late_caller", 40) => Action::Send(await_call()),
            ("caller" | "late_caller", _) => self.exit_after_call(fence),
            ("slow", ..SLOW_STEP_SECONDS) => Action::Continue,
            (_, STEP_SECONDS..) => Action::Exit(TrialStatus::Succeeded),
            _ => Action::Continue,
        }
    }

    fn exit_after_call(&self, fence: Fence) -> Action {
        let worker = self.processes[&fence].worker;
        let progress = self
            .fixture
            .state
            .step_progress(worker, fence, 0, usize::MAX);
        let delivery = progress.and_then(|mut progress| progress.deliveries.pop());
        match delivery.map(|delivery| delivery.outcome) {
            None => Action::Continue,
            Some(CallOutcome::Succeeded(_)) => Action::Exit(TrialStatus::Succeeded),
            Some(_) => Action::Exit(TrialStatus::Failed(ExitReason::Code(1))),
        }
    }

    fn send(&mut self, fence: Fence, requests: Vec<StepRequest>) -> Command {
        let process = self.processes.get_mut(&fence).expect("the step is running");
        let requests = StepRequests {
            fence,
            first: process.sent_requests,
            requests,
        };
        process.sent_requests = requests.end();
        process.is_waiting = requests.leaves_waiting() == Some(true);
        let worker = self.worker_ids[&process.worker];
        Command::StepRequests { worker, requests }
    }

    fn exit(&mut self, fence: Fence, status: TrialStatus) -> Option<Command> {
        let process = self.processes.remove(&fence)?;
        let no_section = OutputValue {
            name: "document".into(),
            value: Value::from_raw_json("null"),
            source: OutputSource::File,
        };
        let outcome = Outcome {
            fence,
            status,
            started_at: WallTime(0),
            duration: Span::from_secs(process.age),
            outputs: vec![no_section],
            artifacts: Vec::new(),
            metadata: Default::default(),
            log: None,
            last_lines: "".into(),
            usage: None,
        };
        Some(Command::Outcomes {
            worker: self.worker_ids[&process.worker],
            outcomes: vec![outcome],
        })
    }
}

fn namespace(name: &str) -> Namespace {
    Namespace::parse(name).expect("the name is valid")
}

fn await_call() -> Vec<StepRequest> {
    let definition = Digest::of(b"callee");
    let call = Call {
        key: CallKey(definition),
        definition,
        arguments: Vec::new(),
        producers: Vec::new(),
        has_explicit_key: false,
        repeats: None,
        ends_seen: 0,
        is_unwinding: false,
    };
    let document = Value::text("callee");
    vec![
        StepRequest::Define {
            definition,
            document,
        },
        StepRequest::Call(call),
        StepRequest::Wait,
    ]
}

/// `attack_at` gives the pipelines that the hostile namespace submits in each second.
fn simulate(mut world: World, mut attack_at: impl FnMut(u64) -> Option<(String, usize)>) {
    let callers = ["", "resources: {memory: 100MB}"].map(|options| function("caller", options));
    for second in 0..ATTACK_SECONDS {
        if let Some((pipeline, runs)) = attack_at(second) {
            for _ in 0..runs {
                world.submit(HOSTILE, &pipeline);
            }
        }
        // The hostile namespace starts on an idle cluster.
        if second == STEP_SECONDS {
            world.submit(VICTIM, &backlog());
        }
        if second % 30 == STEP_SECONDS {
            world.submit(VICTIM, &callers[(second / 30 % 2) as usize]);
            world
                .fixture
                .state
                .check()
                .expect("the state is consistent");
        }
        world.pass_second();
    }

    let fair_share = WORKERS * WORKER_CPUS * ATTACK_SECONDS / 2;
    let percent = 100 * world.victim_cpu_seconds / fair_share;
    assert!(
        percent >= FAIR_SHARE_PERCENT_MIN,
        "{percent} % of its share"
    );

    for _ in 0..10 * ATTACK_SECONDS {
        if world.live_victim_runs.is_empty() {
            return;
        }
        world.pass_second();
    }
    panic!("the runs {:?} never end", world.live_victim_runs);
}

#[test]
fn no_kind_of_step_harms_another_namespace() {
    for attack in attacks() {
        println!("{}", attack.0);
        let every_minute = |second| (second % 60 == 0).then(|| attack.clone());
        simulate(World::new(None, false), every_minute);
    }
}

#[test]
fn no_mix_of_steps_harms_another_namespace() {
    let attacks = attacks();
    check_seeds(seed_count(), &[], |seed, is_verbose| {
        let mut random = Random::new(seed);
        let quota = random.pick(&[None, Some(1_000), Some(4_000), Some(8_000)]);
        simulate(World::new(quota, is_verbose), |_| {
            let attack = &attacks[random.below(attacks.len())];
            random.chance(1, 20).then(|| attack.clone())
        });
        Coverage::new()
    });
}

/// The gang needs the whole cluster, which is more than the victim's share.
#[test]
fn a_waiting_gang_costs_its_namespace_no_share() {
    let mut world = World::new(None, false);
    let slow_steps = "steps: {slow: {command: 'true'}}";
    for second in 0..WORKERS * WORKER_CPUS {
        world.submit(HOSTILE, slow_steps);
        for _ in 0..second {
            world.pass_second();
        }
    }
    let gang = "steps: {work: {command: 'true', resources: {cpus: 4}, nodes: 2, priority: -1}}";
    world.submit(VICTIM, gang);
    simulate(world, |second| {
        (second % 60 == 0).then(|| (slow_steps.to_owned(), 16))
    });
}
