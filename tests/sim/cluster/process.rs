//! The process of one replica: the same member as in the daemon, with a driver that can crash.

use dagmar_raft::member::{
    AppliedEntry, HaltReason, Member, MemberConfig, MemberOutput, RuleLevels,
};
use dagmar_raft::replica::{
    Membership, MembershipChange, MembershipChangeError, OutgoingMessage, PersistRequest,
    ProposalId, RaftRole, ReplicaConfig, RoleState, SnapshotMeta,
};
use dagmar_runs::engine::background::condition_evaluator;
use dagmar_runs::evaluator::Evaluator;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_machine::leader::Leader;
use dagmar_state_machine::stored::{self, FrozenState};
use dagmar_state_types::effect::Effect;
use dagmar_types::ids::{ReplicaId, RunNo, WorkerNo};
use dagmar_types::rule_level::{LEVEL, TEST_LEVEL};
use dagmar_types::time::{BootTime, Now, Span};

use super::clients::{StatusQuery, Ticket, query_status};
use super::crash_points::{CrashPoint, Crashed};
use super::environment::SimEnvironment;
use super::machine::ReplicaMachine;
use super::network::{ClientRequest, ClientResponse, Endpoint, NetworkMessage, ProcessId};
use super::replication_checker::check_invariants;
use crate::disk::{Chunks, Crash, DiskEvent};
use crate::leader_checker::LeaderChecker;
use crate::lease_checker::{Entry, LeaseChecker};

/// A worker that is silent for this long is declared lost.
pub const LOST_AFTER: Span = Span::from_secs(60);
/// Far more outputs than any one input causes; the disk responds only between turns.
const OUTPUTS_MAX: u32 = 100_000;

type Output = MemberOutput<Ticket, (Ticket, StatusQuery)>;

pub struct ReplicaProcess {
    member: Member<Ticket, (Ticket, StatusQuery)>,
    pub id: ProcessId,
    /// True once this leader's first entry is applied.
    is_up: bool,
    /// CPU time used in this turn.
    cpu_time: Span,
    /// Runs whose record is being written to the archive.
    archiving: Vec<(BootTime, RunNo)>,
    /// A snapshot that is being written to this disk, and the message that carried it.
    incoming_snapshot: Option<(ProcessId, Vec<u8>)>,
    /// Checks this replica's behaviour as a leader.
    leader_checker: LeaderChecker,
}

impl ReplicaProcess {
    /// Starts a process from the contents of the disk. A single replica campaigns immediately.
    pub fn start(
        id: ProcessId,
        machine: &mut ReplicaMachine,
        env: &mut SimEnvironment,
    ) -> ReplicaProcess {
        let (recovered, chunks) = machine.disk.recover();
        let base = recovered.base.index;
        let last = recovered.last_index();
        env.replication_checker
            .check_recovery(machine.max_applied, last);
        env.log(|| format!("n{} starts from snapshot {base} and log {last}", id.node));
        let state = chunks.map_or_else(State::new, |chunks| decode_snapshot(&chunks));
        if id.incarnation > 1 {
            env.levels[machine.index] = TEST_LEVEL;
        }

        let seed = env.random.next();
        let config = MemberConfig {
            replica: ReplicaConfig {
                id: id.replica,
                seed,
                boot_nonce: id.incarnation,
            },
            election_timeout: machine.election_timeout,
            lost_after: Some(LOST_AFTER),
            local_worker: machine
                .local_worker
                .as_ref()
                .map(|local_worker| local_worker.hello(LOST_AFTER)),
            snapshots: machine.snapshot_policy,
        };
        let member = Member::new(config, recovered, state, machine.clock.read(env.now));
        let mut member = member.expect("a durable log is consistent");
        if machine.is_single_replica {
            member.campaign();
        }

        ReplicaProcess {
            member,
            id,
            is_up: false,
            cpu_time: Span(0),
            archiving: Vec::new(),
            incoming_snapshot: None,
            leader_checker: LeaderChecker::default(),
        }
    }

    pub fn state(&self) -> &State {
        self.member.state()
    }

    pub fn freeze(&mut self) -> FrozenState {
        self.member.freeze()
    }

    pub fn applied_index(&self) -> dagmar_types::ids::LogIndex {
        self.member.applied_index()
    }

    pub fn is_leader(&self) -> bool {
        self.member.is_leader()
    }

    /// True if this replica leads and has applied its first entry.
    pub fn is_up(&self) -> bool {
        self.is_leader() && self.is_up
    }

    pub fn membership(&self) -> &Membership {
        self.member.membership()
    }

    pub fn change_membership(
        &mut self,
        change: MembershipChange,
    ) -> Result<ProposalId, MembershipChangeError> {
        self.member.change_membership(change)
    }

    pub fn transfer_leadership(&mut self, to: ReplicaId) {
        self.member.transfer_leadership(to);
    }

    /// Proposes a command without waiting for the answer.
    pub fn propose(&mut self, command: Command) {
        self.member.propose(command, None);
    }

    /// The next wake-up, in global time.
    pub fn wakes_at(&self, machine: &ReplicaMachine, now: BootTime) -> BootTime {
        let member = machine
            .clock
            .to_global(self.member.next_wakeup(machine.clock.to_local(now)));
        self.archiving
            .iter()
            .map(|(due, _)| *due)
            .fold(member, BootTime::min)
    }

    /// Handles a message from outside.
    pub fn on_message(
        &mut self,
        payload: NetworkMessage,
        machine: &mut ReplicaMachine,
        env: &mut SimEnvironment,
    ) {
        match payload {
            NetworkMessage::Peer { from, bytes, .. } => {
                self.member.on_peer_message(from.replica, &bytes)
            }
            NetworkMessage::Snapshot {
                from,
                bytes,
                meta,
                chunks,
                ..
            } => {
                if machine.disk.receive(meta, chunks, env.now, &mut env.random) {
                    self.incoming_snapshot = Some((from, bytes))
                } else {
                    self.report_snapshot(from, false, env)
                }
            }
            NetworkMessage::SnapshotStatus {
                to,
                peer: about,
                durable,
            } if to == self.id => {
                self.member.report_snapshot(about, durable);
            }
            NetworkMessage::Unreachable { to, peer: about } if to == self.id => {
                self.member.report_unreachable(about);
            }
            NetworkMessage::Request {
                ticket,
                request: message,
            } => self.on_request(ticket, message, env),
            NetworkMessage::SnapshotStatus { .. }
            | NetworkMessage::Unreachable { .. }
            | NetworkMessage::Response { .. } => {}
        }
    }

    fn report_snapshot(&self, to: ProcessId, durable: bool, env: &mut SimEnvironment) {
        let payload = NetworkMessage::SnapshotStatus {
            to,
            peer: self.id.replica,
            durable,
        };
        env.send(
            Endpoint::Node(self.id.node),
            Endpoint::Node(to.node),
            payload,
        );
    }

    /// Handles a request. A follower redirects to the leader if it knows one, or sometimes lets the
    /// log reject the request.
    fn on_request(&mut self, ticket: Ticket, message: ClientRequest, env: &mut SimEnvironment) {
        let RoleState { role, .. } = self.member.role_state();
        match (message, role) {
            (ClientRequest::Query(query), _) => self.member.read((ticket, query)),
            (
                ClientRequest::Command(_),
                RaftRole::Follower {
                    leader: Some(leader),
                },
            ) if env.random.chance(3, 4) => {
                self.respond(ticket, ClientResponse::NotLeader(Some(leader)), env);
            }
            (ClientRequest::Command(command), _) => self.member.propose(*command, Some(ticket)),
        }
    }

    fn respond(&self, ticket: Ticket, response: ClientResponse, env: &mut SimEnvironment) {
        let payload = NetworkMessage::Response { ticket, response };
        env.send(
            Endpoint::Node(self.id.node),
            Endpoint::Client(ticket.client),
            payload,
        );
    }

    /// Handles the progress of the disk.
    pub fn poll_disk(
        &mut self,
        machine: &mut ReplicaMachine,
        env: &mut SimEnvironment,
    ) -> Result<(), Crashed> {
        while let Some(progress) = machine.disk.step(env.now, &mut env.random) {
            match progress {
                DiskEvent::Reached(point) => machine.crash_plan.reach(CrashPoint::OnDisk(point))?,
                DiskEvent::Persisted(token) => {
                    self.member.on_persisted(self.now(machine, env), token)
                }
                DiskEvent::Saved(meta, bytes) => self.member.on_snapshot_saved(meta, bytes),
                DiskEvent::Received(meta, chunks) => {
                    machine.crash_plan.reach(CrashPoint::BeforeInstall)?;
                    self.install_snapshot(meta, &chunks, env);
                }
            }
        }
        Ok(())
    }

    fn install_snapshot(&mut self, meta: SnapshotMeta, chunks: &Chunks, env: &mut SimEnvironment) {
        let Some((from, bytes)) = self.incoming_snapshot.take() else {
            return;
        };
        self.member
            .on_peer_snapshot(from.replica, &bytes, meta, decode_snapshot(chunks));
        self.report_snapshot(from, true, env);
    }

    fn now(&self, machine: &ReplicaMachine, env: &SimEnvironment) -> Now {
        machine.clock.read(env.now + self.cpu_time)
    }

    /// Executes all outputs of the member that are due now.
    pub fn step(
        &mut self,
        machine: &mut ReplicaMachine,
        env: &mut SimEnvironment,
    ) -> Result<(), Crashed> {
        self.cpu_time = Span(0);
        let common = env.levels.iter().copied().min().unwrap_or(TEST_LEVEL);
        self.member.set_levels(RuleLevels {
            own: env.levels[machine.index],
            common,
        });
        self.archive_due_runs(env);
        self.observe_proposals();
        for _ in 0..OUTPUTS_MAX {
            let now = self.now(machine, env);
            let Some(output) = self.member.next_output(now) else {
                self.leader_checker.on_turn_end(self.member.state());
                machine.paused_until = machine.paused_until.max(env.now + self.cpu_time);
                return Ok(());
            };
            self.perform(output, machine, env)?;
        }
        panic!("one input causes endless outputs");
    }

    fn perform(
        &mut self,
        output: Output,
        machine: &mut ReplicaMachine,
        env: &mut SimEnvironment,
    ) -> Result<(), Crashed> {
        let reach = |machine: &mut ReplicaMachine, point| machine.crash_plan.reach(point);
        match output {
            MemberOutput::RoleChanged(standing) => self.on_role_change(standing, machine, env),
            MemberOutput::ToPeer(message) => {
                reach(machine, CrashPoint::BeforeSend)?;
                self.send_to_peer(message, machine, env);
            }
            MemberOutput::Persist(persist) => {
                reach(machine, CrashPoint::BeforeWrite)?;
                self.observe_write(&persist);
                machine.disk.persist(persist, env.now, &mut env.random);
            }
            MemberOutput::Applied(entry) => {
                reach(machine, CrashPoint::BeforeApply)?;
                self.on_applied(&entry, machine, env);
                reach(machine, CrashPoint::BeforeEffects)?;
            }
            MemberOutput::Reply { ticket, reply } => {
                reach(machine, CrashPoint::BeforeReply)?;
                self.respond(ticket, ClientResponse::Reply(reply), env);
            }
            MemberOutput::ReadReady((ticket, query)) => {
                reach(machine, CrashPoint::BeforeQuery)?;
                let observed = query_status(self.state(), &query);
                self.respond(ticket, ClientResponse::Status(observed), env);
            }
            output @ (MemberOutput::LocalWorkerReady { .. }
            | MemberOutput::ToWorker { .. }
            | MemberOutput::CloseWorker { .. }) => {
                return self.perform_worker_output(output, machine, env);
            }
            MemberOutput::PollWorkers => {
                self.member.check();
                self.leader_checker.on_turn_end(self.member.state());
                self.observe_proposals();
                machine.step_local_worker(env);
                for (stream, message) in machine.stream_events.drain(..) {
                    self.leader_checker.on_stream_event(stream, &message);
                    self.member.on_stream_event(stream, message);
                }
            }
            MemberOutput::Archive { run } => {
                let duration = Span::from_millis(env.random.pick(&[1, 5, 50, 2_000]));
                self.archiving.push((env.now + duration, run));
            }
            // The workload with partitions finds these requests in the state.
            MemberOutput::ResolveReferences { .. } => {}
            MemberOutput::Decide(question) => {
                // No simulated step writes large values or directories.
                let response = condition_evaluator::evaluate(
                    &question,
                    &Evaluator::unlimited_for_tests(),
                    &dagmar_storage::NoBlobs,
                );
                if let Some(response) = response.expect("nothing is transient without a process") {
                    self.member.propose(response, None);
                }
            }
            output @ (MemberOutput::SnapshotDue(_)
            | MemberOutput::TruncateBefore(_)
            | MemberOutput::Installed(_)) => {
                return self.perform_snapshot_output(output, machine, env);
            }
            MemberOutput::Refused(reason) => {
                env.log(|| format!("n{} refuses a message: {reason}", machine.index));
                env.counters.rejected_messages += 1;
            }
            MemberOutput::Halt(HaltReason::DiskHung) => {
                machine.on_hung_disk(env);
                return Err(Crashed(Crash::Process));
            }
            MemberOutput::Halt(reason) => panic!("n{}: {reason}", machine.index),
        }
        Ok(())
    }

    /// Executes outputs about snapshots.
    fn perform_snapshot_output(
        &mut self,
        output: Output,
        machine: &mut ReplicaMachine,
        env: &mut SimEnvironment,
    ) -> Result<(), Crashed> {
        match output {
            MemberOutput::SnapshotDue(meta) => {
                let chunks = encode_snapshot(&self.member.freeze());
                machine.disk.save(meta, chunks, env.now, &mut env.random);
            }
            MemberOutput::TruncateBefore(index) => {
                machine.crash_plan.reach(CrashPoint::BeforeTruncate)?;
                machine
                    .disk
                    .truncate_before(index, env.now, &mut env.random);
            }
            MemberOutput::Installed(meta) => {
                env.log(|| format!("n{} has the snapshot at {}", machine.index, meta.index));
                env.counters.snapshots_installed += 1;
                machine.max_applied = machine.max_applied.max(meta.index);
                check_invariants(self.member.state());
                machine.crash_plan.reach(CrashPoint::Installed)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// A change of role ends all worker streams.
    fn on_role_change(
        &mut self,
        standing: RoleState,
        machine: &mut ReplicaMachine,
        env: &mut SimEnvironment,
    ) {
        env.log(|| format!("n{} {standing:?}", machine.index));
        env.counters.elections += u64::from(standing.role == RaftRole::Leader);
        self.is_up = false;
        self.leader_checker = LeaderChecker::default();
        machine.close_all_streams(Span(0), env);
    }

    /// Reports this leader's in-flight proposals to the checker.
    fn observe_proposals(&mut self) {
        let Some(leader) = self.member.leader() else {
            return;
        };
        self.leader_checker.rounds = leader.round_counts();
        self.leader_checker
            .observe_proposals(self.member.proposals());
    }

    fn observe_write(&mut self, persist: &PersistRequest) {
        if !self.is_leader() {
            return;
        }
        let term = self.member.role_state().term;
        for entry in persist.entries.iter().filter(|entry| entry.term == term) {
            if let Ok(batch) = stored::decode_batch(&entry.data) {
                self.leader_checker.on_write(entry.index, &batch);
            }
        }
        self.observe_proposals();
    }

    /// Executes outputs about workers.
    fn perform_worker_output(
        &mut self,
        output: Output,
        machine: &mut ReplicaMachine,
        env: &mut SimEnvironment,
    ) -> Result<(), Crashed> {
        self.leader_checker.rounds = self.member.leader().map_or((0, 0), Leader::round_counts);
        match output {
            MemberOutput::LocalWorkerReady { stream, session } => {
                if let Some(local_worker) = &machine.local_worker {
                    self.leader_checker
                        .on_local_worker_ready(stream, local_worker.id, session);
                }
                machine.connect_local_worker(stream, Some(session), env);
            }
            MemberOutput::ToWorker { stream, message } => {
                self.leader_checker
                    .on_send(stream, &message.message, self.member.state());
                machine.crash_plan.reach(CrashPoint::BeforeMessage)?;
                machine.send(stream, message, env);
            }
            MemberOutput::CloseWorker { stream, reason } => {
                env.log(|| format!("n{} closes stream {stream}: {reason:?}", machine.index));
                self.leader_checker.on_close(stream);
                env.lease_checker.check_leader_close(reason);
                env.counters.closed_streams += 1;
                machine.close(stream, env);
            }
            _ => {}
        }
        Ok(())
    }

    fn send_to_peer(
        &mut self,
        message: OutgoingMessage,
        machine: &ReplicaMachine,
        env: &mut SimEnvironment,
    ) {
        let OutgoingMessage {
            to,
            bytes,
            snapshot,
        } = message;
        let from = self.id;
        let index = env.members.iter().position(|member| *member == to);
        let payload = match snapshot {
            None => NetworkMessage::Peer { from, to, bytes },
            Some(meta) => match machine.disk.snapshot(&meta) {
                Some(chunks) => NetworkMessage::Snapshot {
                    from,
                    to,
                    bytes,
                    meta,
                    chunks,
                },
                // A newer snapshot has replaced it.
                None => return self.member.report_snapshot(to, false),
            },
        };

        if let Some(index) = index {
            env.send(Endpoint::Node(from.node), Endpoint::Node(index), payload);
        }
    }

    /// The checkers see an entry before any of its effects.
    fn on_applied(
        &mut self,
        entry: &AppliedEntry,
        machine: &mut ReplicaMachine,
        env: &mut SimEnvironment,
    ) {
        let index = entry.position.index;
        self.cpu_time.0 += machine.apply_time.0;
        machine.max_applied = machine.max_applied.max(index);
        self.is_up |= self.is_leader()
            && entry.bytes.is_some()
            && entry.position.term == self.member.role_state().term;
        self.leader_checker.is_up = self.is_up;
        self.leader_checker.on_applied(index);
        self.observe_proposals();
        if let Some(check) = self
            .member
            .state_hashes()
            .back()
            .filter(|check| check.index == index)
        {
            env.replication_checker.compare_checksum(*check);
        }

        let replies = self.member.replies();
        let effects = self.member.effects();
        if let Some(batch) = env.replication_checker.on_applied(entry, replies, effects) {
            env.replication_checker
                .check_log_time(self.member.state().log_time(), env.now);
            let is_old = self.member.state().level() == LEVEL;
            env.counters.downlevel_entries +=
                u64::from(is_old && env.levels[machine.index] == TEST_LEVEL);
            env.lease_checker.on_replies(&batch, replies);
            if let Some(checker) = &mut env.intrusion_checker {
                let state = self.member.state();
                let (batch, effects) = checker.on_applied(entry.position, &batch, effects, state);
                env.lease_checker.on_applied(&Entry {
                    batch: &batch,
                    effects: &effects,
                });
            } else {
                env.lease_checker.on_applied(&Entry {
                    batch: &batch,
                    effects,
                });
            }

            if let Some(judge) = &mut env.added_work_judge {
                judge.on_applied(&batch, effects, self.member.state());
            }
            match &mut env.partition_judge {
                Some(judge) => judge.on_applied(&batch, replies, &env.replication_checker.state),
                None => env.event_checker.on_applied(&batch, replies, effects),
            }
            for effect in effects {
                if let Effect::Start { worker, fence } = effect
                    && let Some(start) = self.member.state().start_message(*worker, *fence)
                {
                    env.lease_checker.on_grant(&start);
                    let state = self.member.state();
                    let unhealthy = state.worker(*worker).and_then(|view| view.unhealthy_reason);
                    assert_eq!(unhealthy, None, "worker {worker} is granted a lease");
                    let lease = state.lease(*fence);
                    if !start.task.placement.amounts.is_empty()
                        || lease.is_some_and(|lease| lease.is_isolated)
                    {
                        check_placement(state, *worker, &env.lease_checker);
                    }
                }
            }

            if let Some(bytes) = &entry.bytes {
                env.trace.record(env.now, bytes);
            }
            env.trace.log(env.now, || {
                format!(
                    "entry {index}: {:?} -> {replies:?} {effects:?}",
                    batch.commands
                )
            });
        }

        if env.replication_checker.compares_state_at(index) {
            check_invariants(self.member.state());
            let state = self.member.freeze();
            env.replication_checker.compare_state(index, &state);
        }
    }

    /// A run may leave the state only after its record is durable in the archive.
    fn archive_due_runs(&mut self, env: &mut SimEnvironment) {
        let archiving = std::mem::take(&mut self.archiving);
        let (due, later): (Vec<_>, Vec<_>) =
            archiving.into_iter().partition(|(at, _)| *at <= env.now);
        self.archiving = later;
        for (_, run) in due {
            let Some(view) = self.member.state().run(run) else {
                continue;
            };
            let namespace = view.namespace().clone();
            env.guarantee_checker
                .check_record(self.member.state(), run, &env.lease_checker);
            self.member.propose(
                Command::Archived {
                    namespace,
                    runs: vec![run],
                },
                None,
            );
        }
    }

    /// Replaces the state with one restored from its own snapshot.
    pub fn restore_from_own_snapshot(&mut self) {
        let before = encode_snapshot(&self.member.freeze());
        let state = State::restore(&before).expect("a snapshot can be restored");
        check_invariants(&state);
        self.member.replace_state(state);
        let after = encode_snapshot(&self.member.freeze());
        assert!(
            before == after,
            "the restored state writes a different snapshot"
        );
    }

    /// Ends the process. The sender of an unfinished snapshot sees the connection break.
    pub fn terminate(self, env: &mut SimEnvironment) {
        if let Some((from, _)) = self.incoming_snapshot {
            self.report_snapshot(from, false, env);
        }
    }
}

fn decode_snapshot(chunks: &Chunks) -> State {
    State::restore(chunks.as_slice()).expect("a durable snapshot can be read")
}

/// Encodes a snapshot as on a disk.
pub fn encode_snapshot(frozen: &FrozenState) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    let written = frozen.write(&mut |chunk| {
        chunks.push(chunk.to_vec());
        Ok(())
    });
    written.expect("writing to memory cannot fail");
    chunks
}

/// Reports all leases of one worker to the checker.
fn check_placement(state: &State, worker: WorkerNo, lease_checker: &LeaseChecker) {
    let leases = state.leases_of(worker).filter_map(|fence| {
        let is_alone = state.lease(fence)?.is_isolated;
        Some((state.start_message(worker, fence)?, is_alone))
    });
    if let Some(view) = state.worker(worker) {
        lease_checker.check_placement(&view, &leases.collect::<Vec<_>>());
    }
}
