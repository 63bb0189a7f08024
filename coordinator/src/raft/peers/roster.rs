//! The roster: the coordinators of this cluster, their addresses, and which of them leads.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dagmar_client::connection::Address;
use dagmar_common::ids::{ClusterId, LogIndex, ReplicaId};
use dagmar_common::level::LEVEL_MIN;
use dagmar_common::time::WallTime;
use dagmar_member::{Check, Levels};
use dagmar_replica::{Membership, Role};
use tokio::sync::watch;
use tokio::time::timeout;

/// The status that a coordinator reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Where clients and workers reach it, if other coordinators use another address.
    pub public: Option<Address>,
    /// Whether its disk is nearly full.
    pub is_short_of_room: bool,
    /// Why it cannot use the shared store.
    pub store_fault: Option<String>,
    /// The time on its clock.
    pub clock: Option<WallTime>,
    /// The highest rule level that its binary supports.
    pub level: u32,
    pub checks: Vec<Check>,
}

/// The answer of one coordinator to a greeting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// A random id of its process.
    pub process: u128,
    pub replica: ReplicaId,
    /// None if it belongs to no cluster yet.
    pub cluster: Option<ClusterId>,
    /// The members that it knows, with the addresses that it knows.
    pub members: Vec<(ReplicaId, Option<Address>)>,
    pub report: Report,
}

/// What this process knows about its peers. The log has only ids: addresses change, so each member
/// discovers them itself.
pub struct Roster {
    process: u128,
    own: ReplicaId,
    /// The highest rule level that this binary supports.
    level: u32,
    known: Mutex<Known>,
    /// Whether this member knows a leader.
    is_led: watch::Sender<bool>,
}

#[derive(Clone, Debug, Default)]
struct Known {
    cluster: Option<ClusterId>,
    membership: Membership,
    /// Whether this process was ever a member.
    was_member: bool,
    leader: Option<ReplicaId>,
    /// Since when this member leads.
    leads_since: Option<Instant>,
    /// The last response or error from each coordinator address.
    heard: BTreeMap<Address, Result<Greeting, String>>,
    addresses: BTreeMap<ReplicaId, Address>,
    /// The highest rule level that each member has reported.
    levels: BTreeMap<ReplicaId, u32>,
    /// This member's recent state checksums.
    checks: Vec<Check>,
    /// Why this member cannot use the shared store.
    store_fault: Option<String>,
}

impl Known {
    fn learn(&mut self, replica: ReplicaId, address: &Address) {
        self.addresses.entry(replica).or_insert_with(|| address.clone());
        let silent = || Err("not asked yet".to_owned());
        self.heard.entry(address.clone()).or_insert_with(silent);
    }
}

/// The result of comparing states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Equal,
    /// The voters' states differ at or before this index, and there is no majority.
    Differ(LogIndex),
    /// Most voters agree with each other, and not with this member.
    WrongHere(LogIndex),
}

/// Where leader-only calls must go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Leader {
    Local,
    At(Address),
    Unknown,
}

/// The status of a member, as seen from this coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    pub replica: ReplicaId,
    pub address: Option<Address>,
    pub is_leader: bool,
    pub is_voter: bool,
    /// Whether this member answered the last greeting sent to its address.
    pub is_reachable: bool,
    /// From its last response.
    pub report: Report,
}

impl Roster {
    pub fn new(process: u128, own: ReplicaId, level: u32, places: Vec<Address>) -> Roster {
        let silent = |place| (place, Err("not asked yet".to_owned()));
        let heard = places.into_iter().map(silent).collect();
        let known = Mutex::new(Known { heard, ..Known::default() });
        Roster { process, own, level, known, is_led: watch::Sender::new(false) }
    }

    pub fn own(&self) -> ReplicaId {
        self.own
    }

    pub fn cluster(&self) -> Option<ClusterId> {
        self.lock().cluster
    }

    /// Records the cluster that this member now belongs to.
    pub fn belongs_to(&self, cluster: ClusterId) {
        self.lock().cluster = Some(cluster);
    }

    /// Records the membership and this member's role.
    pub fn stands(&self, role: Role, membership: &Membership) {
        let mut known = self.lock();
        known.membership = membership.clone();
        known.was_member |= membership.contains(self.own);
        known.leader = match role {
            Role::Leader => Some(self.own),
            Role::Follower { leader } => leader,
            Role::Candidate => None,
        };
        known.leads_since = match role {
            Role::Leader => known.leads_since.or_else(|| Some(Instant::now())),
            _ => None,
        };
        let is_led = known.leader.is_some();
        self.is_led.send_if_modified(|before| std::mem::replace(before, is_led) != is_led);
    }

    /// Returns once this member has been without a leader for `most`.
    pub async fn wait_until_leaderless(&self, most: Duration) {
        let mut is_led = self.is_led.subscribe();
        // The sender lives as long as this roster, so waiting cannot fail.
        while is_led.wait_for(|is_led| !is_led).await.is_ok()
            && timeout(most, is_led.wait_for(|is_led| *is_led)).await.is_ok()
        {}
    }

    /// The highest rule levels supported by this binary and by all members. A member that has
    /// reported none is assumed to run the previous version.
    pub fn levels(&self) -> Levels {
        let known = self.lock();
        let members = known.membership.voters.iter().chain(&known.membership.learners);
        let others = members.filter(|member| **member != self.own);
        let levels = others.map(|it| known.levels.get(it).copied().unwrap_or(LEVEL_MIN));
        Levels { own: self.level, common: levels.fold(self.level, u32::min) }
    }

    /// Records this member's recent state checksums.
    pub fn made(&self, checks: Vec<Check>) {
        self.lock().checks = checks;
    }

    /// Compares the voters' checksums at the same indexes.
    pub fn comparison(&self) -> Comparison {
        let known = self.lock();
        let voters = &known.membership.voters;
        let others: Vec<&Greeting> = known.heard.values().flatten().collect();
        let others = || others.iter().filter(|it| it.replica != self.own);
        let theirs = |index| {
            let checks = others().filter(|it| voters.contains(&it.replica));
            checks.filter_map(move |it| it.report.checks.iter().find(|it| it.index == index))
        };
        let mut found = Comparison::Equal;
        for own in &known.checks {
            let differ = theirs(own.index).filter(|it| it.hash != own.hash);
            let hashes: Vec<u64> = differ.map(|it| it.hash).collect();
            let most = |hash| hashes.iter().filter(|it| *it == hash).count() > voters.len() / 2;
            if hashes.iter().any(most) {
                return Comparison::WrongHere(own.index);
            }
            if !hashes.is_empty() && found == Comparison::Equal {
                found = Comparison::Differ(own.index);
            }
        }
        found
    }

    pub fn store_fault(&self) -> Option<String> {
        self.lock().store_fault.clone()
    }

    pub fn note_store_fault(&self, why: Option<String>) {
        self.lock().store_fault = why;
    }

    /// The latest time that a majority of voters' clocks has reached; `None` if too few responded.
    pub fn agreed_time(&self) -> Option<WallTime> {
        let voters = self.members().into_iter().filter(|member| member.is_voter);
        let mut clocks: Vec<_> = voters.map(|voter| voter.report.clock).collect();
        clocks.sort_unstable();
        *clocks.iter().rev().nth(clocks.len() / 2)?
    }

    pub fn leads_since(&self) -> Option<Instant> {
        self.lock().leads_since
    }

    /// Records the response from one address.
    pub fn hears(&self, place: &Address, answer: Result<Greeting, String>) {
        let mut known = self.lock();
        if let Ok(greeting) = &answer {
            known.addresses.insert(greeting.replica, place.clone());
            known.levels.insert(greeting.replica, greeting.report.level);
            for (replica, address) in &greeting.members {
                if let Some(address) = address {
                    known.learn(*replica, address);
                }
            }
        }
        known.heard.insert(place.clone(), answer);
    }

    /// Records the address of a member that has not responded there yet.
    pub fn learn(&self, replica: ReplicaId, address: Address) {
        let mut known = self.lock();
        known.learn(replica, &address);
        // The member's own claim overrides any known address.
        known.addresses.insert(replica, address);
    }

    /// The addresses of all members, as far as they are known.
    pub fn addresses(&self) -> BTreeMap<ReplicaId, Address> {
        let known = self.lock();
        let members = known.addresses.iter().filter(|(id, _)| known.membership.contains(**id));
        members.map(|(replica, address)| (*replica, address.clone())).collect()
    }

    /// Adds the addresses saved by an earlier process. Newer information takes precedence.
    pub fn recall(&self, addresses: impl IntoIterator<Item = (ReplicaId, Address)>) {
        let mut known = self.lock();
        addresses.into_iter().for_each(|(replica, address)| known.learn(replica, &address));
    }

    /// The address at which this process has found itself.
    pub fn own_address(&self) -> Option<Address> {
        let known = self.lock();
        let is_own = |answer: &Result<Greeting, String>| {
            answer.as_ref().is_ok_and(|it| it.process == self.process)
        };
        known.heard.iter().find(|(_, answer)| is_own(answer)).map(|(place, _)| place.clone())
    }

    /// The last response from each address.
    pub fn heard(&self) -> Vec<(Address, Result<Greeting, String>)> {
        self.lock().heard.clone().into_iter().collect()
    }

    pub fn address(&self, replica: ReplicaId) -> Option<Address> {
        self.lock().addresses.get(&replica).cloned()
    }

    pub fn leader(&self) -> Leader {
        let known = self.lock();
        match known.leader {
            Some(leader) if leader == self.own => Leader::Local,
            Some(leader) => known
                .addresses
                .get(&leader)
                .map_or(Leader::Unknown, |address| Leader::At(address.clone())),
            None => Leader::Unknown,
        }
    }

    /// The answer of this member to a greeting.
    pub fn greeting(&self) -> Greeting {
        let known = self.lock();
        let all = known.membership.voters.iter().chain(&known.membership.learners);
        let members = all.map(|id| (*id, known.addresses.get(id).cloned())).collect();
        let (process, replica, cluster) = (self.process, self.own, known.cluster);
        let (checks, store_fault) = (known.checks.clone(), known.store_fault.clone());
        let report = Report { level: self.level, checks, store_fault, ..<_>::default() };
        Greeting { process, replica, cluster, members, report }
    }

    /// Whether this member was removed, according to its own log or to all peers that respond.
    pub fn is_removed(&self) -> bool {
        let known = self.lock();
        if !known.membership.contains(self.own) {
            return known.was_member;
        }
        let others = known.heard.values().flatten().filter(|it| it.replica != self.own);
        let mut others = others.filter(|it| !it.members.is_empty()).peekable();
        let is_missing = |it: &Greeting| it.members.iter().all(|(replica, _)| *replica != self.own);
        others.peek().is_some() && others.all(is_missing)
    }

    pub fn members(&self) -> Vec<Seen> {
        let known = self.lock();
        let all = known.membership.voters.iter().chain(&known.membership.learners);
        let seen = all.map(|id| {
            let address = known.addresses.get(id).cloned();
            let heard =
                address.as_ref().and_then(|address| known.heard.get(address)?.as_ref().ok());
            let own_answer = heard.filter(|greeting| greeting.replica == *id);
            Seen {
                replica: *id,
                address,
                is_leader: known.leader == Some(*id),
                is_voter: known.membership.voters.contains(id),
                is_reachable: *id == self.own || own_answer.is_some(),
                report: own_answer.map_or_else(Report::default, |greeting| greeting.report.clone()),
            }
        });
        seen.collect()
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the hashes of three members, of which the first is this one; None did not answer.
    #[track_caller]
    fn check(hashes: [Option<u64>; 3], expected: Comparison) {
        let ids = [1, 2, 3].map(ReplicaId);
        let roster = Roster::new(1, ids[0], 5, Vec::new());
        let membership = Membership { voters: ids.to_vec(), ..Membership::default() };
        roster.stands(Role::Candidate, &membership);
        for (replica, hash) in ids.into_iter().zip(hashes) {
            let checks = hash.map(|hash| Check { index: LogIndex(256), hash });
            let checks: Vec<Check> = checks.into_iter().collect();
            if replica == ids[0] {
                roster.made(checks);
                continue;
            }
            let greeting = Greeting {
                process: replica.0.into(),
                replica,
                cluster: None,
                members: Vec::new(),
                report: Report { checks, ..Report::default() },
            };
            roster.hears(&Address::parse(&format!("c{replica}")).unwrap(), Ok(greeting));
        }
        assert_eq!(roster.comparison(), expected);
    }

    #[test]
    fn the_member_that_differs_from_the_majority_has_diverged() {
        check([Some(7), Some(7), Some(7)], Comparison::Equal);
        check([Some(7), None, None], Comparison::Equal);
        check([Some(8), Some(7), Some(7)], Comparison::WrongHere(LogIndex(256)));
        check([Some(7), Some(8), Some(7)], Comparison::Differ(LogIndex(256)));
        check([Some(7), Some(8), None], Comparison::Differ(LogIndex(256)));
        check([Some(7), Some(8), Some(9)], Comparison::Differ(LogIndex(256)));
    }

    #[test]
    fn a_member_that_reported_no_level_counts_as_the_previous_version() {
        let roster = Roster::new(1, ReplicaId(1), LEVEL_MIN + 1, Vec::new());
        let members = |voters: &[u64]| {
            let voters = voters.iter().copied().map(ReplicaId).collect();
            roster.stands(Role::Candidate, &Membership { voters, ..Membership::default() });
            roster.levels().common
        };
        assert_eq!((members(&[1]), members(&[1, 2])), (LEVEL_MIN + 1, LEVEL_MIN));
    }

    #[test]
    fn one_clock_that_is_ahead_does_not_move_the_agreed_time() {
        let roster = Roster::new(1, ReplicaId(1), 5, Vec::new());
        let voters = [1, 2, 3].map(ReplicaId).to_vec();
        roster.stands(Role::Candidate, &Membership { voters, ..Membership::default() });
        for (id, time, agreed) in [(1, 900, None), (2, 10, Some(10)), (3, 11, Some(11))] {
            let report = Report { clock: Some(WallTime(time)), ..Report::default() };
            let greeting = Greeting { replica: ReplicaId(id), report, ..roster.greeting() };
            roster.hears(&Address::parse(&format!("c{id}")).unwrap(), Ok(greeting));
            assert_eq!(roster.agreed_time(), agreed.map(WallTime));
        }
    }
}
