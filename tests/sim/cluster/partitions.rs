//! Pipelines with partitions in the simulated cluster, compared with the model in `partitions/`.
//!
//! Each replica that believes it leads runs the real reconciler. Its proposals arrive late, twice, or
//! at another leader. While there are faults, all wall clocks run fast, so that a week passes.

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::reconciler::Reconciler;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_types::collections::SortedMap;
use dagmar_types::time::{BootTime, Span};

use super::environment::SimEnvironment;
use super::node::Node;
use super::simulation::Simulation;
use crate::partitions::calendar::{DAY, MINUTE, Time};
use crate::partitions::comparison::assert_backfills_have_ended;
use crate::partitions::judge::Judge;
use crate::partitions::translation::{model_time, wall_time};
use crate::partitions::users::{Users, resume_all};
use crate::random::Random;
use crate::seeds::{check_seeds, workload_seed_count};

const POLL_INTERVAL: Span = Span::from_millis(500);
const CLOCK_STEP: Time = 40 * MINUTE;
const PROPOSAL_DELAYS_MILLIS: [u64; 6] = [0, 0, 0, 20, 700, 5_000];
/// Without faults, a proposal is applied or lost within this time.
const SETTLE_TIME: Span = Span::from_secs(20);

pub struct PartitionWorkload {
    random: Random,
    users: Users,
    /// By the index of the leader's machine.
    reconcilers: SortedMap<usize, Reconciler>,
    next_poll: BootTime,
    in_flight: Vec<(BootTime, Command)>,
    /// The latest time that a leader's clock has shown. It stops with the faults.
    latest_time: Time,
    idle_since: Option<BootTime>,
}

impl PartitionWorkload {
    pub fn new(seed: u64) -> Self {
        let users = Users::new(seed);
        PartitionWorkload {
            random: Random::new(seed.rotate_left(32) ^ 4),
            latest_time: users.start,
            users,
            reconcilers: SortedMap::new(),
            next_poll: BootTime(0),
            in_flight: Vec::new(),
            idle_since: None,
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

    pub fn step(&mut self, nodes: &mut [Node], env: &mut SimEnvironment, faults_stopped: bool) {
        let now = env.now;
        if self.wakes_at() > now {
            return;
        }
        let is_poll_due = self.next_poll <= now;
        if is_poll_due {
            self.next_poll = now + POLL_INTERVAL;
            self.advance_clocks(nodes, now, faults_stopped);
        }

        // A deposed leader may not know it yet.
        let mut leaders: Vec<_> = nodes
            .iter_mut()
            .filter(|node| node.is_up() && !node.is_paused(now))
            .collect();
        self.reconcilers
            .retain(|index, _| leaders.iter().any(|node| node.machine.index == *index));
        let chosen = self.random.below(leaders.len());
        let Some(leader) = leaders.get_mut(chosen) else {
            self.in_flight.retain(|(at, _)| *at > now);
            return;
        };
        if is_poll_due {
            self.poll(leader, env, faults_stopped);
        }

        for (_, command) in self.in_flight.extract_if(.., |(at, _)| *at <= now) {
            leader.process.as_mut().expect("it leads").propose(command);
            leader.next_wake = now;
        }
    }

    fn advance_clocks(&self, nodes: &mut [Node], now: BootTime, faults_stopped: bool) {
        for node in nodes {
            let clock = &mut node.machine.clock;
            let behind = self.latest_time - model_time(clock.read(now).wall);
            // A machine that has just been set up does not know the simulated date.
            if faults_stopped || behind > 2 * DAY {
                clock.advance(behind.max(0));
            } else {
                clock.advance(CLOCK_STEP);
            }
        }
    }

    fn poll(&mut self, leader: &Node, env: &mut SimEnvironment, faults_stopped: bool) {
        let state = leader.process.as_ref().expect("it leads").state();
        let time = if faults_stopped {
            self.latest_time
        } else {
            model_time(leader.machine.clock.read(env.now).wall)
        };
        self.latest_time = self.latest_time.max(time);
        let reconciler = self.reconcilers.entry(leader.machine.index).or_default();
        reconciler.update(
            state
                .within_default()
                .automation()
                .changes_since(reconciler.seen()),
            wall_time(time),
        );

        let judge = env
            .partition_judge
            .as_mut()
            .expect("it comes with this workload");
        let mut commands = judge.requests.leader_round(state, reconciler);
        if state.last_applied() == env.replication_checker.state.last_applied() {
            judge.compare(reconciler);
            if commands.is_empty() {
                judge.check_at_rest(reconciler);
            }
        }
        if faults_stopped {
            commands.extend(resume_all(state));
        } else if self.random.chance(2, 3) {
            commands.extend(self.users.act(&mut judge.requests, state, reconciler, time));
        }
        commands.extend(deliver_alerts(state));

        for command in commands {
            for _ in 0..self.random.pick(&[1, 1, 1, 2]) {
                let delay = Span::from_millis(self.random.pick(&PROPOSAL_DELAYS_MILLIS));
                self.in_flight.push((env.now + delay, command.clone()));
            }
        }
        let is_idle = faults_stopped && self.in_flight.is_empty() && state.runs().next().is_none();
        self.idle_since = is_idle.then(|| self.idle_since.unwrap_or(env.now));
    }
}

fn deliver_alerts(state: &State) -> Vec<Command> {
    let alerts = state.alerts().pending_after(0).into_iter();
    alerts
        .map(|alert| {
            Command::Automation(AutomationCommand::AlertDone {
                number: alert.number,
            })
        })
        .collect()
}

#[test]
fn partitions_agree_with_the_model_under_faults() {
    let cases = [
        "alerts",
        "automatic builds",
        "refused launches",
        "stale partitions",
    ];
    check_seeds(workload_seed_count(), &cases, |seed, is_verbose| {
        let sim = Simulation::new(seed);
        let mut sim = if is_verbose { sim.verbose() } else { sim };
        sim.partitioned = Some(PartitionWorkload::new(seed));
        sim.env.partition_judge = Some(Judge::default());
        sim.run(Span::from_secs(120));

        assert_backfills_have_ended(&sim.env.replication_checker.state);
        sim.env.partition_judge.expect("it was set above").coverage
    });
}
