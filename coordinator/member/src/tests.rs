//! Tests of a single member, and of three with a network that loses nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dagmar_common::ids::{Digest, LogIndex, ReplicaId, RequestId, RunId, Term};
use dagmar_common::level::{LEVEL, TEST_LEVEL};
use dagmar_common::limits::STAGE_CHUNK_BYTES;
use dagmar_common::time::{BootTime, LogTime, Now, Span, WallTime};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::{Batch, Command, Position, StagedPart};
use dagmar_coordinator_core::effect::{Applied, Refusal, Reply};
use dagmar_coordinator_core::stored;
use dagmar_replica::{
    ELECTION_TIMEOUT, EntryKind, HardState, LogEntry, MembershipChange, Outgoing, Recovered,
    ReplicaConfig, SnapshotMeta, TICK, announced_snapshot,
};

use crate::pending_reads::Reader;
use crate::{Check, Halt, Levels, Member, MemberConfig, MemberOutput, SnapshotPolicy};

const A: ReplicaId = ReplicaId(1);
const B: ReplicaId = ReplicaId(2);
const C: ReplicaId = ReplicaId(3);

type Chunks = Vec<Vec<u8>>;

fn at(millis: u64) -> Now {
    Now { boot: BootTime(0) + Span::from_millis(millis), ..Now::default() }
}

fn member(id: ReplicaId, recovered: Recovered) -> Member<u64, u64> {
    let config = MemberConfig {
        replica: ReplicaConfig { id, seed: id.0, boot_nonce: 1 },
        elect_after: ELECTION_TIMEOUT,
        lost_after: None,
        local_worker: None,
        snapshots: SnapshotPolicy::default(),
    };
    Member::new(config, recovered, State::new(), at(0)).unwrap()
}

/// A command that the state machine refuses, since there is no such run.
fn cancel(request: u128) -> Command {
    let (request, run) = (RequestId(request), RunId::new("none"));
    Command::Cancel { request, run, reason: String::new() }
}

fn chunk(number: u64) -> Command {
    let bytes = vec![number as u8; STAGE_CHUNK_BYTES];
    let (digest, total) = (Digest::of(&bytes), bytes.len() as u64);
    Command::Stage { part: StagedPart::Graph, digest, offset: 0, total, bytes }
}

/// The names of all outputs.
fn names(member: &mut Member<u64, u64>, now: Now) -> Vec<String> {
    std::iter::from_fn(|| member.next_output(now))
        .map(|output| {
            let text = format!("{output:?}");
            text.split([' ', '(']).next().unwrap_or_default().to_owned()
        })
        .collect()
}

fn token(member: &mut Member<u64, u64>, now: Now) -> dagmar_replica::Token {
    let outputs = std::iter::from_fn(|| member.next_output(now));
    let tokens = outputs.filter_map(|output| match output {
        MemberOutput::Persist(persist) => Some(persist.token),
        _ => None,
    });
    tokens.last().unwrap()
}

/// If the same replica asked the old round again in a later term, the answer would pass for a
/// confirmation of that term.
#[test]
fn a_round_ends_with_the_leadership_that_asked_for_it() {
    let mut member = member(A, Recovered::bootstrap(&[A]));
    member.pending_reads.ask(&mut member.replica, Reader::Round(1));
    member.read(7);
    let _ = names(&mut member, at(1));
    assert_eq!(
        member.pending_reads.rounds(),
        [true, false],
        "nobody leads: they are to be asked again"
    );
    member.campaign();
    member.next_output(at(2));
    assert!(!member.pending_reads.rounds().contains(&true));
}

#[test]
fn a_single_replica_writes_vote_mark_and_first_entry_in_one_transaction() {
    let mut member = member(A, Recovered::bootstrap(&[A]));
    member.propose(cancel(1), Some(7));
    member.campaign();
    let mut persists = Vec::new();
    while let Some(output) = member.next_output(at(1)) {
        if let MemberOutput::Persist(persist) = output {
            persists.push(persist);
        }
    }
    let [persist] = &persists[..] else { panic!("{persists:?}") };
    assert_eq!((persist.entries.len(), persist.hard_state.vote), (2, Some(A)));
    member.persisted(at(2), persist.token);
    let outputs = names(&mut member, at(3));
    assert_eq!(outputs, ["PollWorkers", "Applied", "Applied", "Reply", "PollWorkers"]);
}

#[test]
fn commands_that_arrive_during_a_write_form_the_next_entry() {
    let mut member = member(A, Recovered::bootstrap(&[A]));
    member.campaign();
    let first = token(&mut member, at(1));
    for ticket in 0..3 {
        member.propose(cancel(u128::from(ticket)), Some(ticket));
    }
    assert_eq!(names(&mut member, at(2)), ["PollWorkers"]);
    member.persisted(at(3), first);
    let outputs = names(&mut member, at(3));
    assert_eq!(outputs, ["PollWorkers", "Persist", "Applied", "Applied", "PollWorkers"]);
}

#[test]
fn a_hung_disk_halts_the_member_but_a_suspended_machine_does_not() {
    let mut member = member(A, Recovered::bootstrap(&[A]));
    member.campaign();
    token(&mut member, at(1));
    let mut now = 3_600_000;
    assert!(!names(&mut member, at(now)).contains(&"Halt".to_owned()));
    let halted = loop {
        now += TICK.0 / 1_000;
        let outputs = std::iter::from_fn(|| member.next_output(at(now)));
        let mut halts = outputs.filter(|output| matches!(output, MemberOutput::Halt(_)));
        if let Some(halt) = halts.next() {
            break halt;
        }
        assert!(now < 3_640_000, "nobody noticed");
    };
    assert!(matches!(halted, MemberOutput::Halt(Halt::Hung)) && now > 3_629_000, "after {now}");
    assert!(member.next_output(at(now + 1_000)).is_none(), "that was its last word");
}

/// If the leader began before the old entries are applied, log time would go back.
#[test]
fn a_new_leader_applies_all_older_entries_before_its_first_command() {
    let (term, at_base) = (Term(2), LogIndex(2));
    let before = LogTime(10_000_000);
    let commands = vec![Command::leader_up()];
    let batch = Batch { term, at: before, wall: WallTime(0), commands };
    let mut data = Vec::new();
    stored::encode_batch(&batch, &mut data);
    let last = LogEntry { index: LogIndex(3), term, kind: EntryKind::Data, data: data.into() };
    let mut recovered = Recovered::bootstrap(&[A]);
    recovered.base = SnapshotMeta { index: at_base, term, ..recovered.base };
    recovered.hard_state = HardState { term, vote: Some(A), commit: at_base };
    recovered.entries = vec![last];
    let mut member = member(A, recovered);
    member.campaign();
    let mut led_at = None;
    while let Some(output) = member.next_output(at(1)) {
        let MemberOutput::Persist(persist) = output else { continue };
        let batches = persist.entries.iter().filter(|entry| !entry.data.is_empty());
        led_at = batches.map(|entry| stored::decode_batch(&entry.data).unwrap().at).next_back();
        member.persisted(at(1), persist.token);
    }
    assert_eq!(led_at, Some(before));
}

/// Members, their disks (every write is durable at once), and messages in flight.
struct Cluster {
    now: u64,
    members: BTreeMap<ReplicaId, Member<u64, u64>>,
    saved: BTreeMap<LogIndex, Chunks>,
    network: VecDeque<(ReplicaId, Outgoing)>,
    silent: BTreeSet<ReplicaId>,
    /// Members whose writes never become durable.
    hung: BTreeSet<ReplicaId>,
    replies: BTreeMap<u64, Reply>,
    /// The last applied index that each read saw.
    timers_due: BTreeMap<u64, LogIndex>,
    installs: usize,
}

impl Cluster {
    fn new(ids: &[ReplicaId]) -> Cluster {
        let add = |id: &ReplicaId| (*id, member(*id, Recovered::bootstrap(ids)));
        let mut cluster = Cluster {
            now: 0,
            members: ids.iter().map(add).collect(),
            saved: BTreeMap::new(),
            network: VecDeque::new(),
            silent: BTreeSet::new(),
            hung: BTreeSet::new(),
            replies: BTreeMap::new(),
            timers_due: BTreeMap::new(),
            installs: 0,
        };
        cluster.of(A).campaign();
        cluster.flow();
        assert!(cluster.of(A).leads());
        cluster
    }

    fn of(&mut self, id: ReplicaId) -> &mut Member<u64, u64> {
        self.members.get_mut(&id).unwrap()
    }

    /// Runs until no member has an output and no message is in flight.
    fn flow(&mut self) {
        loop {
            for id in self.members.keys().copied().collect::<Vec<_>>() {
                while let Some(output) =
                    self.members.get_mut(&id).unwrap().next_output(at(self.now))
                {
                    self.perform(id, output);
                }
            }
            let Some((from, message)) = self.network.pop_front() else { return };
            self.deliver(from, message);
        }
    }

    fn perform(&mut self, id: ReplicaId, output: MemberOutput<u64, u64>) {
        let (now, member) = (at(self.now), self.members.get_mut(&id).unwrap());
        match output {
            MemberOutput::ToPeer(message) => self.network.push_back((id, message)),
            MemberOutput::Persist(_) if self.hung.contains(&id) => {}
            MemberOutput::Persist(persist) => member.persisted(now, persist.token),
            MemberOutput::Reply { ticket, reply } => {
                assert_eq!(self.replies.insert(ticket, reply), None, "{ticket} is answered twice");
            }
            MemberOutput::Look(ticket) => {
                self.timers_due.insert(ticket, member.state().last_applied());
            }
            MemberOutput::SnapshotDue(meta) => {
                self.saved.insert(meta.index, chunks(member));
                member.snapshot_saved(meta, 1);
            }
            MemberOutput::Installed(_) => self.installs += 1,
            MemberOutput::Halt(_) | MemberOutput::Refused(_) => panic!("{output:?}"),
            _ => {}
        }
    }

    fn deliver(&mut self, from: ReplicaId, message: Outgoing) {
        let Outgoing { to, bytes, snapshot } = message;
        let arrives = !self.silent.contains(&from) && !self.silent.contains(&to);
        let there = arrives && self.members.contains_key(&to);
        if there && let Some(meta) = announced_snapshot(&bytes) {
            let state = State::restore(&self.saved[&meta.index]).unwrap();
            self.of(to).snapshot_from_peer(from, &bytes, meta, state);
        } else if there {
            self.of(to).from_peer(from, &bytes);
        }
        if snapshot.is_some() {
            self.of(from).report_snapshot(to, there);
        }
    }

    fn ticks(&mut self, count: u64) {
        for _ in 0..count {
            self.now += TICK.0 / 1_000;
            self.flow();
        }
    }

    /// Checks that all members have applied the same index and hold the same state.
    #[track_caller]
    fn agrees(&mut self) {
        let mut all = self.members.values_mut().map(|it| (it.applied_to(), chunks(it)));
        let first = all.next().unwrap();
        assert!(all.all(|one| one == first), "they differ");
    }

    fn last_check(&mut self, id: ReplicaId) -> Option<Check> {
        self.of(id).checks().back().copied()
    }

    /// Lets the leader form many entries.
    fn work(&mut self, from: u128) {
        for request in from..from + 512 {
            self.of(A).propose(cancel(request), None);
            self.flow();
        }
        self.ticks(3);
    }
}

fn chunks(member: &mut Member<u64, u64>) -> Chunks {
    let mut chunks = Vec::new();
    let written = member.freeze().write(&mut |chunk| {
        chunks.push(chunk.to_vec());
        Ok(())
    });
    written.unwrap();
    chunks
}

#[test]
fn an_acknowledged_command_is_on_every_member_and_a_follower_refuses_at_once() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.of(A).propose(cancel(1), Some(1));
    cluster.of(B).propose(cancel(2), Some(2));
    cluster.flow();
    assert!(matches!(cluster.replies[&1], Reply::Refused(_)));
    assert_eq!(cluster.replies[&2], Reply::Dropped);
    cluster.of(C).read(3);
    let leader = cluster.of(A).state().last_applied();
    cluster.ticks(3);
    assert!(cluster.timers_due[&3] >= leader);
    cluster.agrees();
}

#[test]
fn clients_are_notified_of_a_lost_leadership_and_the_next_leader_continues() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.silent.insert(A);
    cluster.of(A).propose(cancel(1), Some(1));
    cluster.ticks(60);
    assert!(!cluster.of(A).leads(), "a leader that hears nobody steps down");
    assert_eq!(cluster.replies[&1], Reply::Dropped, "it is not known what became of it");
    let next = if cluster.of(B).leads() { B } else { C };
    cluster.of(next).propose(cancel(1), Some(2));
    cluster.flow();
    assert!(matches!(cluster.replies[&2], Reply::Refused(_)));
    cluster.silent.clear();
    cluster.ticks(10);
    cluster.agrees();
}

#[test]
fn a_leader_with_a_hung_disk_falls_silent_and_another_is_elected() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.hung.insert(A);
    cluster.of(A).propose(cancel(1), Some(1));
    cluster.ticks(60);
    assert!(cluster.of(B).leads() || cluster.of(C).leads());
}

#[test]
fn commands_survive_a_failed_transfer_of_the_leadership() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.silent.insert(B);
    cluster.of(A).transfer(B);
    cluster.of(A).propose(cancel(1), None);
    cluster.of(A).propose(cancel(2), Some(2));
    cluster.flow();
    assert!(cluster.of(A).leads() && cluster.replies.is_empty(), "nobody else leads yet");
    cluster.ticks(30);
    assert!(cluster.of(A).leads(), "B never answered");
    assert!(matches!(cluster.replies[&2], Reply::Refused(_)), "{:?}", cluster.replies);
}

#[test]
fn commands_wait_while_the_log_is_full() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.silent.extend([B, C]);
    for ticket in 0..100 {
        cluster.of(A).propose(chunk(ticket), Some(ticket));
        cluster.flow();
    }
    assert!(cluster.of(A).has_proposals(), "the log takes 4 MiB that nobody else has");
    assert!(cluster.replies.is_empty());
    cluster.silent.clear();
    cluster.ticks(5);
    assert!((0..100).all(|ticket| cluster.replies.get(&ticket) == Some(&Reply::Done)));
    cluster.agrees();
}

#[test]
fn a_new_member_starts_from_a_snapshot_that_contains_it() {
    let mut cluster = Cluster::new(&[A]);
    cluster.of(A).propose(cancel(1), Some(1));
    cluster.flow();
    cluster.of(A).change(MembershipChange::AddLearner(B)).unwrap();
    cluster.flow();
    cluster.members.insert(B, member(B, Recovered::joining()));
    cluster.ticks(10);
    assert_eq!((cluster.installs, cluster.of(B).membership().learners.clone()), (1, vec![B]));
    cluster.of(A).change(MembershipChange::Promote(B)).unwrap();
    cluster.ticks(3);
    cluster.of(A).transfer(B);
    cluster.ticks(3);
    assert!(cluster.of(B).leads());
    cluster.of(B).propose(cancel(2), Some(2));
    cluster.ticks(3);
    assert!(matches!(cluster.replies[&2], Reply::Refused(_)));
    cluster.agrees();
}

#[test]
fn state_hashes_detect_divergence() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.work(0);
    let first = cluster.last_check(A);
    assert!(first.is_some() && first == cluster.last_check(B) && first == cluster.last_check(C));
    // The state of B has diverged: its time is an hour ahead.
    let (index, term) = (LogIndex(2), Term(1));
    let ahead = Batch { term, at: LogTime(3_600_000_000), wall: WallTime(0), commands: vec![] };
    let mut other = State::new();
    other.apply(Position { index, term }, ahead, &mut Applied::default());
    cluster.of(B).replace_state(other);
    cluster.work(512);
    let second = cluster.last_check(A);
    assert!(second != first && second == cluster.last_check(C));
    assert!(second.map(|it| it.index) == cluster.last_check(B).map(|it| it.index));
    assert_ne!(second, cluster.last_check(B));
}

#[test]
fn a_leader_uses_the_level_of_the_oldest_member_until_it_is_gone() {
    let mut cluster = Cluster::new(&[A, B, C]);
    // A new log has no rules yet, so B runs the previous version from the start.
    let ids = [A, B, C];
    cluster.members = ids.map(|id| (id, member(id, Recovered::bootstrap(&ids)))).into();
    let own = |id| if id == B { LEVEL } else { TEST_LEVEL };
    for id in ids {
        cluster.of(id).knows(Levels { own: own(id), common: LEVEL });
    }
    cluster.of(A).campaign();
    cluster.flow();
    cluster.of(A).propose(Command::TestOnly, Some(1));
    cluster.of(A).propose(cancel(1), Some(2));
    cluster.flow();
    assert_eq!(cluster.replies[&1], Reply::Refused(Refusal::UnsupportedByReplicas));
    assert!(matches!(cluster.replies[&2], Reply::Refused(Refusal::NoSuchRun { .. })));
    assert_eq!(cluster.of(B).state().level(), LEVEL);
    for id in ids {
        cluster.of(id).knows(Levels { own: TEST_LEVEL, common: TEST_LEVEL });
    }
    cluster.of(A).transfer(C);
    cluster.ticks(3);
    cluster.of(C).propose(Command::TestOnly, Some(3));
    cluster.ticks(3);
    assert_eq!(cluster.replies[&3], Reply::Done);
    assert_eq!(cluster.of(B).state().level(), TEST_LEVEL);
    cluster.agrees();
}

#[test]
fn a_member_halts_at_an_unsupported_level() {
    let mut member = member(A, Recovered::bootstrap(&[A]));
    member.knows(Levels { own: LEVEL, common: TEST_LEVEL });
    member.campaign();
    let halted = loop {
        match member.next_output(at(1)) {
            Some(MemberOutput::Persist(persist)) => member.persisted(at(1), persist.token),
            Some(MemberOutput::Halt(why)) => break why.to_string(),
            output => assert!(output.is_some(), "it goes on"),
        }
    };
    assert!(halted.contains("needs rules of level"), "{halted}");
}
