//! The roster: the coordinators of this cluster, their addresses, and which of them leads.
//!
//! The driver publishes the Raft membership and the leader here, and periodic handshakes add each
//! peer's address, clock, health and state checksums. Other threads read it without asking the
//! driver, so it can be slightly stale.

use std::time::{Duration, Instant};

use dagmar_api::client::connection::Address;
use dagmar_raft::member::{RuleLevels, StateHash};
use dagmar_raft::replica::{Membership, RaftRole};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{ClusterId, LogIndex, ReplicaId};
use dagmar_types::rule_level::LEVEL_MIN;
use dagmar_types::time::WallTime;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::FailureCause;

/// How long a member's fatal error is reported although the member is back, so that alerts see it.
const FAILURE_MEMORY: Duration = Duration::from_secs(300);

/// The reason why there is no handshake from an address.
#[derive(Clone, Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("not contacted yet")]
    NotContacted,
    #[error(
        "{0}; all coordinators must share one certificate authority: copy authority.pem and \
         authority.key from that coordinator into --data and restart"
    )]
    Forbidden(Error),
    #[error("{0}")]
    Failed(Error),
}

impl From<Error> for HandshakeError {
    fn from(error: Error) -> Self {
        match error.code {
            Code::Forbidden => HandshakeError::Forbidden(error),
            _ => HandshakeError::Failed(error),
        }
    }
}

/// The status that a coordinator reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberReport {
    /// Where clients and workers reach it, if other coordinators use another address.
    pub advertised: Option<Address>,
    /// Whether its disk is nearly full.
    pub(crate) is_disk_low: bool,
    /// Why it cannot use the shared store.
    pub store_error: Option<String>,
    /// The time on its clock.
    pub(crate) clock: Option<WallTime>,
    /// The highest rule level that its binary supports.
    pub rule_level: u32,
    pub checksums: Vec<StateHash>,
}

impl MemberReport {
    fn checksum_at(&self, index: LogIndex) -> Option<&StateHash> {
        self.checksums
            .iter()
            .find(|checksum| checksum.index == index)
    }
}

/// A coordinator's response to a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHandshake {
    /// A random id of its process.
    pub instance_id: u128,
    pub replica: ReplicaId,
    /// None if it belongs to no cluster yet.
    pub cluster: Option<ClusterId>,
    /// The members that it knows, with the addresses that it knows.
    pub members: Vec<(ReplicaId, Option<Address>)>,
    pub report: MemberReport,
}

impl PeerHandshake {
    pub(super) fn lists_member(&self, replica: ReplicaId) -> bool {
        self.members.iter().any(|(member, _)| *member == replica)
    }
}

/// What this process knows about its peers. The log has only ids: addresses change, so each member
/// discovers them itself.
pub struct Roster {
    instance_id: u128,
    local_id: ReplicaId,
    /// The highest rule level that this binary supports.
    rule_level: u32,
    state: Mutex<RosterState>,
    /// Whether this member knows a leader.
    has_leader: watch::Sender<bool>,
}

#[derive(Clone, Debug, Default)]
struct RosterState {
    cluster: Option<ClusterId>,
    membership: Membership,
    /// Whether this process was ever a member.
    was_member: bool,
    leader: Option<ReplicaId>,
    /// The last response or error from each coordinator address.
    handshakes: SortedMap<Address, Result<PeerHandshake, HandshakeError>>,
    addresses: SortedMap<ReplicaId, Address>,
    /// The highest rule level that each member has reported.
    levels: SortedMap<ReplicaId, u32>,
    /// This member's recent state checksums.
    checksums: Vec<StateHash>,
    /// Why this member cannot use the shared store.
    store_error: Option<String>,
    /// The backup that keeps this member from starting a new cluster.
    unrestored_backup: Option<Error>,
    /// The last fatal error of each member, and when it was reported.
    failures: SortedMap<ReplicaId, (FailureCause, Instant)>,
}

impl RosterState {
    fn member_ids(&self) -> impl Iterator<Item = &ReplicaId> {
        self.membership
            .voters
            .iter()
            .chain(&self.membership.learners)
    }

    /// The successful handshakes. A coordinator also calls itself, so its own may be among them.
    fn responses(&self) -> impl Iterator<Item = &PeerHandshake> {
        self.handshakes.values().flatten()
    }

    /// Makes `address` a target of handshakes, and assigns it to the member unless that has one.
    fn add_address(&mut self, replica: ReplicaId, address: &Address) {
        self.addresses
            .entry(replica)
            .or_insert_with(|| address.clone());
        self.handshakes
            .entry(address.clone())
            .or_insert(Err(HandshakeError::NotContacted));
    }
}

/// The result of comparing states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateComparison {
    Equal,
    /// A voter's state differs from this member's at or before this index, but no majority agrees
    /// on another state than this member's.
    Undecided(LogIndex),
    /// Most voters agree with each other, and not with this member.
    LocalDiverged(LogIndex),
}

/// Where leader-only calls must go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderLocation {
    Local,
    Remote(Address),
    Unknown,
}

/// The status of a member, as seen from this coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub replica: ReplicaId,
    pub address: Option<Address>,
    pub is_leader: bool,
    pub is_voter: bool,
    /// Whether this member responded to the last handshake sent to its address.
    pub is_reachable: bool,
    /// From its last response.
    pub report: MemberReport,
}

impl MemberStatus {
    /// The member as logs and metrics name it.
    pub fn name(&self) -> String {
        member_name(self.replica, self.address.as_ref())
    }
}

fn member_name(replica: ReplicaId, address: Option<&Address>) -> String {
    address.map_or_else(|| format!("{:016x}", replica.0), Address::to_string)
}

impl Roster {
    pub fn new(
        instance_id: u128,
        local_id: ReplicaId,
        level: u32,
        addresses: Vec<Address>,
    ) -> Roster {
        let pending = |address| (address, Err(HandshakeError::NotContacted));
        let handshakes = addresses.into_iter().map(pending).collect();
        let state = Mutex::new(RosterState {
            handshakes,
            ..RosterState::default()
        });
        Roster {
            instance_id,
            local_id,
            rule_level: level,
            state,
            has_leader: watch::Sender::new(false),
        }
    }

    pub fn local_id(&self) -> ReplicaId {
        self.local_id
    }

    pub fn cluster(&self) -> Option<ClusterId> {
        self.state.lock().cluster
    }

    /// Records the cluster that this member now belongs to.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.state.lock().cluster = Some(cluster);
    }

    /// Records the membership and this member's role.
    pub fn set_role(&self, role: RaftRole, membership: &Membership) {
        let mut state = self.state.lock();
        state.membership = membership.clone();
        state.was_member |= membership.contains(self.local_id);
        state.leader = match role {
            RaftRole::Leader => Some(self.local_id),
            RaftRole::Follower { leader } => leader,
            RaftRole::Candidate => None,
        };
        let has_leader = state.leader.is_some();
        self.has_leader
            .send_if_modified(|previous| std::mem::replace(previous, has_leader) != has_leader);
    }

    /// Returns once this member has been without a leader for `duration`.
    pub async fn wait_until_leaderless(&self, duration: Duration) {
        let mut has_leader = self.has_leader.subscribe();
        // The sender lives as long as this roster, so waiting cannot fail.
        while has_leader.wait_for(|has_leader| !has_leader).await.is_ok() {
            let next_leader = has_leader.wait_for(|has_leader| *has_leader);
            if timeout(duration, next_leader).await.is_err() {
                return;
            }
        }
    }

    /// The highest rule levels supported by this binary and by all members. A member that has
    /// reported none is assumed to run the previous version.
    pub fn levels(&self) -> RuleLevels {
        let state = self.state.lock();
        let members = state.member_ids();
        let others = members.filter(|member| **member != self.local_id);
        let levels = others.map(|member| state.levels.get(member).copied().unwrap_or(LEVEL_MIN));
        RuleLevels {
            own: self.rule_level,
            common: levels.fold(self.rule_level, u32::min),
        }
    }

    /// Records this member's recent state checksums.
    pub fn set_checksums(&self, checksums: Vec<StateHash>) {
        self.state.lock().checksums = checksums;
    }

    /// Compares the voters' checksums at the same indexes.
    pub fn compare_states(&self) -> StateComparison {
        let state = self.state.lock();
        let voters = &state.membership.voters;
        let other_voters: Vec<&PeerHandshake> = state
            .responses()
            .filter(|peer| peer.replica != self.local_id && voters.contains(&peer.replica))
            .collect();

        let mut result = StateComparison::Equal;
        for local in &state.checksums {
            let differing = other_voters
                .iter()
                .filter_map(|peer| peer.report.checksum_at(local.index))
                .filter(|other| other.hash != local.hash);
            let rival_hashes: Vec<u64> = differing.map(|other| other.hash).collect();
            let has_majority = |hash| {
                rival_hashes.iter().filter(|other| *other == hash).count() > voters.len() / 2
            };
            if rival_hashes.iter().any(has_majority) {
                return StateComparison::LocalDiverged(local.index);
            }
            if !rival_hashes.is_empty() && result == StateComparison::Equal {
                result = StateComparison::Undecided(local.index);
            }
        }
        result
    }

    pub fn store_error(&self) -> Option<String> {
        self.state.lock().store_error.clone()
    }

    pub fn set_store_error(&self, reason: Option<String>) {
        self.state.lock().store_error = reason;
    }

    pub fn set_unrestored_backup(&self, error: Option<Error>) {
        self.state.lock().unrestored_backup = error;
    }

    pub fn unrestored_backup(&self) -> Option<Error> {
        self.state.lock().unrestored_backup.clone()
    }

    pub fn name_of(&self, replica: ReplicaId) -> String {
        member_name(replica, self.state.lock().addresses.get(&replica))
    }

    /// Records a member's fatal error, and returns whether the cause is new. A member reports the
    /// same failure again after each restart.
    pub fn record_failure(&self, replica: ReplicaId, cause: FailureCause) -> bool {
        let mut state = self.state.lock();
        if replica == self.local_id || !state.membership.contains(replica) {
            return false;
        }
        let previous = state.failures.insert(replica, (cause, Instant::now()));
        previous.is_none_or(|(previous, _)| previous != cause)
    }

    /// The fatal errors of the members that are not back, or have only just come back.
    pub fn recent_failures(&self) -> SortedMap<ReplicaId, FailureCause> {
        self.state
            .lock()
            .failures
            .iter()
            .map(|(replica, (cause, _))| (*replica, *cause))
            .collect()
    }

    /// The latest time that a majority of voters' clocks has reached; `None` if too few responded.
    pub fn quorum_time(&self) -> Option<WallTime> {
        let voters = self.members().into_iter().filter(|member| member.is_voter);
        let mut clocks: Vec<_> = voters.map(|voter| voter.report.clock).collect();
        // Take the median, with silent voters (`None`) as the earliest. For 10:00, 10:01 and a
        // wrong 23:00, that is 10:01.
        clocks.sort_unstable();
        *clocks.iter().rev().nth(clocks.len() / 2)?
    }

    /// Records the response from one address.
    pub fn record_handshake(
        &self,
        peer: &Address,
        response: Result<PeerHandshake, HandshakeError>,
    ) {
        let mut state = self.state.lock();
        if let Ok(handshake) = &response {
            state.addresses.insert(handshake.replica, peer.clone());
            state
                .levels
                .insert(handshake.replica, handshake.report.rule_level);
            // The member is back, so its failure is forgotten once alerts have had time to see it.
            let failure = state.failures.get(&handshake.replica);
            if failure.is_some_and(|(_, reported_at)| reported_at.elapsed() >= FAILURE_MEMORY) {
                state.failures.remove(&handshake.replica);
            }
            for (replica, address) in &handshake.members {
                if let Some(address) = address {
                    state.add_address(*replica, address);
                }
            }
        }
        state.handshakes.insert(peer.clone(), response);
    }

    /// Records the address of a member that has not responded there yet.
    pub fn set_address(&self, replica: ReplicaId, address: Address) {
        let mut state = self.state.lock();
        state.add_address(replica, &address);
        // The member's own claim overrides any known address.
        state.addresses.insert(replica, address);
    }

    /// The addresses of all members, as far as they are known.
    pub fn addresses(&self) -> SortedMap<ReplicaId, Address> {
        let state = self.state.lock();
        let members = state
            .addresses
            .iter()
            .filter(|(id, _)| state.membership.contains(**id));
        members
            .map(|(replica, address)| (*replica, address.clone()))
            .collect()
    }

    /// Adds the addresses saved by an earlier process. Newer information takes precedence.
    pub fn restore_addresses(&self, addresses: impl IntoIterator<Item = (ReplicaId, Address)>) {
        let mut state = self.state.lock();
        for (replica, address) in addresses {
            state.add_address(replica, &address);
        }
    }

    /// The address at which this process has found itself.
    pub fn local_address(&self) -> Option<Address> {
        let state = self.state.lock();
        let is_local = |response: &Result<PeerHandshake, HandshakeError>| {
            response
                .as_ref()
                .is_ok_and(|peer| peer.instance_id == self.instance_id)
        };
        state
            .handshakes
            .iter()
            .find(|(_, response)| is_local(response))
            .map(|(peer, _)| peer.clone())
    }

    /// The last response from each address.
    pub fn handshakes(&self) -> Vec<(Address, Result<PeerHandshake, HandshakeError>)> {
        self.state.lock().handshakes.clone().into_iter().collect()
    }

    pub fn address(&self, replica: ReplicaId) -> Option<Address> {
        self.state.lock().addresses.get(&replica).cloned()
    }

    pub fn leader(&self) -> LeaderLocation {
        let state = self.state.lock();
        match state.leader {
            Some(leader) if leader == self.local_id => LeaderLocation::Local,
            Some(leader) => state
                .addresses
                .get(&leader)
                .map_or(LeaderLocation::Unknown, |address| {
                    LeaderLocation::Remote(address.clone())
                }),
            None => LeaderLocation::Unknown,
        }
    }

    /// This member's response to a handshake. The gRPC handler adds the clock, the state of the
    /// disk and the advertised address, which the roster does not know.
    pub fn local_handshake(&self) -> PeerHandshake {
        let state = self.state.lock();
        let ids = state.member_ids();
        let members = ids
            .map(|id| (*id, state.addresses.get(id).cloned()))
            .collect();
        let report = MemberReport {
            rule_level: self.rule_level,
            checksums: state.checksums.clone(),
            store_error: state.store_error.clone(),
            ..MemberReport::default()
        };
        PeerHandshake {
            instance_id: self.instance_id,
            replica: self.local_id,
            cluster: state.cluster,
            members,
            report,
        }
    }

    /// Whether this member was removed, according to its own log or to all peers that respond.
    pub fn is_removed(&self) -> bool {
        let state = self.state.lock();
        if !state.membership.contains(self.local_id) {
            return state.was_member;
        }
        // The leader stops replicating to a removed member, which may thus never see its removal.
        let mut others = state
            .responses()
            .filter(|peer| peer.replica != self.local_id)
            .filter(|peer| !peer.members.is_empty())
            .peekable();
        others.peek().is_some() && others.all(|peer| !peer.lists_member(self.local_id))
    }

    pub fn members(&self) -> Vec<MemberStatus> {
        let state = self.state.lock();
        let ids = state.member_ids();
        let statuses = ids.map(|id| {
            let address = state.addresses.get(id).cloned();
            let response = address
                .as_ref()
                .and_then(|address| state.handshakes.get(address)?.as_ref().ok());
            // After a disk was replaced, a new member responds at the address of the old one.
            let member_handshake = response.filter(|handshake| handshake.replica == *id);
            MemberStatus {
                replica: *id,
                address,
                is_leader: state.leader == Some(*id),
                is_voter: state.membership.voters.contains(id),
                is_reachable: *id == self.local_id || member_handshake.is_some(),
                report: member_handshake
                    .map_or_else(MemberReport::default, |handshake| handshake.report.clone()),
            }
        });
        statuses.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the hashes of three members, of which the first is this one; None is unreachable.
    #[track_caller]
    fn check(hashes: [Option<u64>; 3], expected: StateComparison) {
        let ids = [1, 2, 3].map(ReplicaId);
        let roster = Roster::new(1, ids[0], 5, Vec::new());
        let membership = Membership {
            voters: ids.to_vec(),
            ..Membership::default()
        };
        roster.set_role(RaftRole::Candidate, &membership);
        for (replica, hash) in ids.into_iter().zip(hashes) {
            let checksums = hash.map(|hash| StateHash {
                index: LogIndex(256),
                hash,
            });
            let checksums: Vec<StateHash> = checksums.into_iter().collect();
            if replica == ids[0] {
                roster.set_checksums(checksums);
                continue;
            }

            let handshake = PeerHandshake {
                instance_id: replica.0.into(),
                replica,
                cluster: None,
                members: Vec::new(),
                report: MemberReport {
                    checksums,
                    ..MemberReport::default()
                },
            };
            roster.record_handshake(
                &Address::parse(&format!("c{replica}")).unwrap(),
                Ok(handshake),
            );
        }
        assert_eq!(roster.compare_states(), expected);
    }

    #[test]
    fn the_member_that_differs_from_the_majority_has_diverged() {
        check([Some(7), Some(7), Some(7)], StateComparison::Equal);
        check([Some(7), None, None], StateComparison::Equal);
        check(
            [Some(8), Some(7), Some(7)],
            StateComparison::LocalDiverged(LogIndex(256)),
        );
        check(
            [Some(7), Some(8), Some(7)],
            StateComparison::Undecided(LogIndex(256)),
        );
        check(
            [Some(7), Some(8), None],
            StateComparison::Undecided(LogIndex(256)),
        );
        check(
            [Some(7), Some(8), Some(9)],
            StateComparison::Undecided(LogIndex(256)),
        );
    }

    #[test]
    fn a_member_that_reported_no_level_counts_as_the_previous_version() {
        let roster = Roster::new(1, ReplicaId(1), LEVEL_MIN + 1, Vec::new());
        let members = |voters: &[u64]| {
            let voters = voters.iter().copied().map(ReplicaId).collect();
            roster.set_role(
                RaftRole::Candidate,
                &Membership {
                    voters,
                    ..Membership::default()
                },
            );
            roster.levels().common
        };

        assert_eq!(
            (members(&[1]), members(&[1, 2])),
            (LEVEL_MIN + 1, LEVEL_MIN)
        );
    }

    #[test]
    fn one_clock_that_is_ahead_does_not_move_the_quorum_time() {
        let roster = Roster::new(1, ReplicaId(1), 5, Vec::new());
        let voters = [1, 2, 3].map(ReplicaId).to_vec();
        roster.set_role(
            RaftRole::Candidate,
            &Membership {
                voters,
                ..Membership::default()
            },
        );
        for (id, time, agreed) in [(1, 900, None), (2, 10, Some(10)), (3, 11, Some(11))] {
            let report = MemberReport {
                clock: Some(WallTime(time)),
                ..MemberReport::default()
            };
            let handshake = PeerHandshake {
                replica: ReplicaId(id),
                report,
                ..roster.local_handshake()
            };
            roster.record_handshake(&Address::parse(&format!("c{id}")).unwrap(), Ok(handshake));
            assert_eq!(roster.quorum_time(), agreed.map(WallTime));
        }
    }
}
