//! Pipelines without partitions: what their users do, and a model of the leader's launcher.
//!
//! The launcher runs the real planner on a leader's state. It forgets what it has proposed, and its
//! proposals reach any leader after a delay, so many of them are stale or duplicates.

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{
    Activation, DueEvent, DueRun, Launch, LaunchTarget, NewVersion, PipelineChange,
    PipelineVersion, parameters_digest,
};
use dagmar_run_log::Submission;
use dagmar_scheduler::command::SubmitRun;
use dagmar_scheduler::namespaces::{NamespaceChange, NamespaceSetting};
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{RunContext, TriggerKind};
use dagmar_types::graph::{self, Graph, PipelineSettings, ScheduleTrigger};
use dagmar_types::ids::{RequestId, RunId};
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::Dependency;
use dagmar_types::time::{BootTime, Span, WallTime};

use super::deliveries::DestinationModel;
use super::node::Node;
use super::simulation::Simulation;
use crate::random::Random;
use crate::seeds::{check_seeds, workload_seed_count};

const POLL_INTERVAL: Span = Span::from_millis(500);
const PROPOSAL_DELAYS_MILLIS: [u64; 6] = [0, 0, 0, 20, 700, 5_000];
/// Without faults, a proposal is applied or lost within this time.
const SETTLE_TIME: Span = Span::from_secs(60);
/// Longer than most outages, and shorter than most jumps of a clock.
const CATCH_UP: Span = Span::from_secs(600);
const POOL: &str = "database";
/// `State::check` verifies that the pool is not exceeded.
const POOLED: &str = "steps:
  delay: {type: wait, for: 300ms}
  work: {needs: [delay], command: [work], pool: database}";
/// Above the request ids of all clients.
const FIRST_REQUEST: u128 = 1 << 100;

pub struct DeployedWorkload {
    /// Its own, so that the draws of the cluster do not depend on those of this workload.
    random: Random,
    graphs: SortedMap<&'static str, Graph>,
    next_poll: BootTime,
    in_flight: Vec<(BootTime, Command)>,
    last_request: u128,
    /// The launcher's clock stops with the faults, or the schedules would never let the cluster rest.
    final_time: Option<WallTime>,
    /// Since when the leader has had nothing to launch in the fault-free phase.
    idle_since: Option<BootTime>,
    pub destination: DestinationModel,
}

fn pipelines() -> SortedMap<&'static str, Graph> {
    let compile = |text| {
        dagmar_compiler::compile("deployed.yaml", text)
            .graph
            .expect("it is valid")
    };

    let mut clock = compile("steps: {work: {command: [work]}}");
    clock.settings.triggers.schedule = Some(ScheduleTrigger {
        cron: "* * * * *".into(),
        time_zone: None,
    });
    clock.settings.triggers.catch_up = Some(CATCH_UP);
    clock.settings.max_runs = Some(2);
    clock.settings.deadline = Some(Span::from_secs(20));

    let follower = |max_runs| {
        let mut graph = compile(POOLED);
        graph.settings.triggers.success = vec![Dependency::on("clock")];
        graph.settings.max_runs = max_runs;
        graph
    };
    SortedMap::from([
        ("clock", clock),
        ("serial", follower(Some(1))),
        ("parallel", follower(None)),
    ])
}

impl DeployedWorkload {
    pub fn new(seed: u64) -> Self {
        DeployedWorkload {
            random: Random::new(seed.rotate_left(32) ^ 1),
            graphs: pipelines(),
            next_poll: BootTime(0),
            in_flight: Vec::new(),
            last_request: FIRST_REQUEST,
            final_time: None,
            idle_since: None,
            destination: DestinationModel::new(seed),
        }
    }

    pub fn wakes_at(&self) -> BootTime {
        self.in_flight
            .iter()
            .map(|(at, _)| *at)
            .fold(self.next_poll, BootTime::min)
    }

    pub fn is_idle(&self, now: BootTime) -> bool {
        self.idle_since
            .is_some_and(|since| now >= since + SETTLE_TIME)
    }

    pub fn final_time(&self) -> WallTime {
        self.final_time.expect("the faults have stopped")
    }

    pub fn step(&mut self, nodes: &mut [Node], now: BootTime, faults_stopped: bool) {
        if self.wakes_at() > now {
            return;
        }

        // A deposed leader may not know it yet.
        let mut leaders: Vec<_> = nodes
            .iter_mut()
            .filter(|node| node.is_up() && !node.is_paused(now))
            .collect();
        let index = self.random.below(leaders.len());
        let mut leader = leaders.get_mut(index);
        if self.next_poll <= now {
            self.next_poll = now + POLL_INTERVAL;
            if let Some(node) = &leader
                && let Some(process) = &node.process
            {
                let clock = node.machine.clock.read(now).wall;
                self.poll(process.state(), (now, clock), faults_stopped);
            }
        }

        for (_, command) in self.in_flight.extract_if(.., |(at, _)| *at <= now) {
            if let Some(node) = &mut leader
                && let Some(process) = &mut node.process
            {
                process.propose(command);
                node.next_wake = now;
            }
        }
    }

    fn poll(&mut self, state: &State, (now, clock): (BootTime, WallTime), faults_stopped: bool) {
        let clock = if faults_stopped {
            *self.final_time.get_or_insert(clock)
        } else {
            clock
        };

        let mut commands = self.set_up(state, clock);
        if faults_stopped {
            commands.extend(resume_all(state));
        } else if self.random.chance(1, 4) {
            commands.extend(self.draw_user_command(state, clock));
        }

        let size = if faults_stopped {
            3
        } else {
            self.random.below(4) as u32
        };

        let is_resized = if faults_stopped {
            state
                .within_default()
                .pools()
                .iter()
                .all(|pool| pool.occupancy.size != Some(size))
        } else {
            self.random.chance(1, 8)
        };

        commands.extend(is_resized.then(|| Command::SetPool {
            namespace: Namespace::DEFAULT,
            name: POOL.into(),
            size: Some(size),
            rate: None,
        }));
        if !faults_stopped && self.random.chance(1, 6) {
            commands.push(self.draw_team_command(state));
        }

        commands.extend(checkpoint_commands(state));
        commands.extend(self.destination.poll(state, faults_stopped));
        let alerts = state.alerts().pending_after(0).into_iter();
        commands.extend(alerts.map(|alert| {
            Command::Automation(AutomationCommand::AlertDone {
                number: alert.number,
            })
        }));
        for work in state
            .within_default()
            .automation()
            .trigger_work(clock, true)
        {
            let ticks = work.commands(clock).expect("UTC exists");
            commands.extend(ticks.into_iter().map(Command::from));
        }

        for launch in state.within_default().automation().launches() {
            commands.push(self.submit(&launch, clock));
        }
        let has_proposals = !commands.is_empty() || !self.in_flight.is_empty();

        // The end of a run may trigger another one.
        let is_idle = faults_stopped && !has_proposals && state.runs().next().is_none();
        self.idle_since = is_idle.then(|| self.idle_since.unwrap_or(now));
        for command in commands {
            for _ in 0..self.random.pick(&[1, 1, 1, 2]) {
                let delay = Span::from_millis(self.random.pick(&PROPOSAL_DELAYS_MILLIS));
                self.in_flight.push((now + delay, command.clone()));
            }
        }
    }

    fn request(&mut self) -> RequestId {
        self.last_request += 1;
        RequestId(self.last_request)
    }

    /// Deploys the pipelines that are missing.
    fn set_up(&mut self, state: &State, clock: WallTime) -> Vec<Command> {
        let all = state.within_default().deployments();
        let missing: Vec<_> = self
            .graphs
            .keys()
            .copied()
            .filter(|name| all.get(name).is_none())
            .collect();
        missing
            .into_iter()
            .map(|name| self.deploy(name, None, clock))
            .collect()
    }

    fn deploy(&mut self, name: &str, replaces: Option<u32>, clock: WallTime) -> Command {
        let settings = self.graphs[name].settings.clone();
        let schedule = settings.cluster_schedule().expect("the schedule is valid");
        let activation = Activation {
            objects: None,
            reset: false,
            first_expected: None,
            request: self.request(),
            replaces,
            version: NewVersion::Deployed(PipelineVersion {
                parameters: parameters_digest(&settings, &[]),
                ..PipelineVersion::default()
            }),
            description: String::new(),
            settings,
            children: Vec::new(),
            // In the past, so that even a short simulation has several scheduled times.
            next_time: schedule
                .and_then(|schedule| schedule.next_time(clock.minus(Span::from_secs(300)))),
        };
        PipelineChange::Activate(activation)
            .into_command(Namespace::DEFAULT, name)
            .into()
    }

    fn draw_user_command(&mut self, state: &State, clock: WallTime) -> Option<Command> {
        let (name, pipeline) = state
            .within_default()
            .deployments()
            .iter()
            .nth(self.random.below(self.graphs.len()))?;
        let change = match self.random.below(8) {
            0 => return Some(self.deploy(name, Some(pipeline.current), clock)),
            1 => PipelineChange::Pause {
                by: self.random.chance(1, 3).then(|| "anna".into()),
            },
            2 => {
                let runs: Vec<_> = pipeline
                    .active_runs()
                    .chain(pipeline.queued_runs())
                    .collect();
                let run = (*runs.get(self.random.below(runs.len()))?).clone();
                return Some(Command::Cancel {
                    namespace: Namespace::DEFAULT,
                    request: self.request(),
                    run,
                    reason: "no".into(),
                });
            }
            3..6 => {
                let due = DueRun {
                    ticket: 0,
                    trigger: TriggerKind::Manual,
                    event: DueEvent::Successes(Vec::new()),
                    inputs: Vec::new(),
                };
                let launch = Launch {
                    name: name.clone(),
                    version: pipeline.current,
                    template: pipeline.current_version().template,
                    target: LaunchTarget::Due(due),
                };
                return Some(self.submit(&launch, clock));
            }
            _ => return None,
        };
        Some(change.into_command(Namespace::DEFAULT, name.clone()).into())
    }

    /// Another team competes for the workers, and the quotas of both change. `State::check` verifies
    /// them. Every step fits every quota, so all runs still end.
    fn draw_team_command(&mut self, state: &State) -> Command {
        let team = Namespace::parse("team").expect("the name is valid");
        if state.namespaces().get(&team).is_none() {
            return Command::Namespace {
                namespace: team,
                change: NamespaceChange::Create(vec![]),
            };
        }

        if self.random.chance(1, 3) {
            let namespace = if self.random.chance(1, 2) {
                team
            } else {
                Namespace::DEFAULT
            };
            let change = NamespaceChange::Update(vec![
                NamespaceSetting::Weight(self.random.pick(&[1, 3])),
                NamespaceSetting::CpuMillis(self.random.pick(&[None, Some(2_000), Some(5_000)])),
                NamespaceSetting::LiveRuns(self.random.pick(&[None, Some(3), Some(10)])),
            ]);
            return Command::Namespace { namespace, change };
        }

        let request = self.request();
        let graph = Graph {
            settings: PipelineSettings::default(),
            ..self.graphs["clock"].clone()
        };
        let context = RunContext {
            namespace: team.to_field(),
            ..DestinationModel::context()
        };
        Command::Submit(SubmitRun {
            request,
            run: RunId::new(&format!("team-{:08x}", request.0 - FIRST_REQUEST)),
            is_generated_id: true,
            tag: String::new(),
            graph: Payload::Inline(graph::encode(&graph)),
            parameters: Payload::Inline(encode_parameters(&[])),
            context: context.to_bytes().to_vec(),
            history: Default::default(),
        })
    }

    fn submit(&mut self, launch: &Launch, clock: WallTime) -> Command {
        let request = self.request();
        let graph = &self.graphs[&*launch.name];
        let mut submission = Submission {
            request,
            run: RunId::new(&format!(
                "{}-{:08x}",
                launch.name,
                request.0 - FIRST_REQUEST
            )),
            is_id_generated: true,
            tag: String::new(),
            graph: Default::default(),
            parameters: Vec::new(),
            context: DestinationModel::context(),
        };
        launch
            .prepare(&mut submission, graph, clock)
            .expect("the launch is valid");
        let deployment = submission
            .context
            .deployment
            .as_mut()
            .expect("it was prepared");
        if deployment.trigger() == TriggerKind::Manual {
            deployment.ticket = None;
        }

        Command::Submit(SubmitRun {
            request,
            run: submission.run,
            is_generated_id: submission.is_id_generated,
            tag: submission.tag,
            graph: Payload::Inline(graph::encode(graph)),
            parameters: Payload::Inline(encode_parameters(&submission.parameters)),
            context: submission.context.to_bytes().to_vec(),
            history: Default::default(),
        })
    }
}

fn resume_all(state: &State) -> Vec<Command> {
    let mut commands = Vec::new();
    for (name, pipeline) in state.within_default().deployments().iter() {
        if pipeline.paused_by.is_some() {
            let resume = PipelineChange::Pause { by: None };
            commands.push(resume.into_command(Namespace::DEFAULT, name.clone()).into());
        }
    }
    commands
}

#[test]
fn each_event_starts_one_run() {
    let cases = [
        "scheduled times",
        "successes",
        "stale launches",
        "stale ticks",
    ];
    check_seeds(workload_seed_count(), &cases, |seed, is_verbose| {
        let sim = Simulation::new(seed);
        let mut sim = if is_verbose { sim.verbose() } else { sim };
        sim.deployed = Some(DeployedWorkload::new(seed));
        sim.run(Span::from_secs(if seed % 4 == 3 { 480 } else { 120 }));
        sim.env.event_checker.counts
    });
}

/// Makes every fourth lease save a checkpoint. The lease may have ended when its command is applied.
fn checkpoint_commands(state: &State) -> Vec<Command> {
    state
        .workers()
        .flat_map(|worker| state.leases_of(worker.number))
        .filter(|fence| fence.0 % 4 == 0)
        .filter(|fence| {
            state
                .step_of_lease(*fence)
                .is_some_and(|step| !step.has_checkpoint)
        })
        .map(|fence| Command::Checkpointed { fence })
        .collect()
}
