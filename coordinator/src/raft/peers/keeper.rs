//! Membership maintenance by the leader: promotes new members, and removes those whose disk was
//! replaced.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::bounded;
use dagmar_client::connection::Address;
use dagmar_common::ids::ReplicaId;
use dagmar_replica::{ChangeError, MembershipChange};
use dagmar_storage::SharedStore;

use super::roster::{Comparison, Leader, Roster, Seen};
use super::{PeerInput, Peers};
use crate::raft::handle::{DriverInput, Handle};
use dagmar_storage::files;

const LOOK_EVERY: Duration = Duration::from_secs(1);
const STORE_TRIED_EVERY: Duration = Duration::from_secs(2);
/// The file with the addresses of all members, beside the log.
const MEMBERS: &str = "members";

/// Maintains the membership for as long as the driver lives.
pub async fn keep(roster: Arc<Roster>, driver: Handle, log: PathBuf) {
    let (mut was_removed, mut compared, mut is_current) = (false, Comparison::Equal, false);
    let places = log.with_file_name(MEMBERS);
    let mut noted = recall(&places);
    roster.recall(noted.clone());
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let addresses = roster.addresses();
        if addresses != noted && note(&places, &addresses) {
            noted = addresses;
        }
        if !log.exists() {
            // A driver that has stopped needs no report.
            let _ = driver.send(DriverInput::Broken(format!(
                "{} was deleted while the coordinator ran; start the coordinator again, and it \
                 joins the others with an empty log",
                log.display()
            )));
            return;
        }
        let found = roster.comparison();
        if found != std::mem::replace(&mut compared, found) {
            tell(found, &driver);
        }
        if roster.is_removed() && !was_removed {
            tracing::warn!(
                "the other coordinators have removed this one; stop it, or start it with an empty \
                 --data to join again"
            );
        }
        was_removed = roster.is_removed();
        if roster.leader() != Leader::Local {
            continue;
        }
        let members = roster.members();
        if let Some((next, why)) = fitter(&members) {
            let to = next.address.as_ref().map(tracing::field::display);
            tracing::warn!(to, "hands the leadership over, since {why}");
            // A stopped driver has no leadership to transfer.
            let _ = driver.send(DriverInput::Peer(PeerInput::Transfer(next.replica)));
            continue;
        }
        let levels = roster.levels();
        is_current = is_current || is_at(levels.own, &driver).await;
        if !is_current && levels.common == levels.own {
            let next = members.iter().find(|it| !it.is_leader && it.is_voter && it.is_reachable);
            if let Some(next) = next {
                tracing::info!(
                    "all coordinators have this version; the next leader uses its rules"
                );
                let _ = driver.send(DriverInput::Peer(PeerInput::Transfer(next.replica)));
                continue;
            }
        }
        // Whatever remains is retried in the next iteration.
        for change in due(&members) {
            match Peers::change(&driver, change).await {
                Some(Ok(())) => tracing::info!(?change, "the membership changes"),
                Some(Err(refused)) => tracing::debug!(?change, %refused, "not yet"),
                None => return,
            }
        }
    }
}

/// Loads the members' addresses. An unreadable file counts as empty, since members also exchange
/// their addresses.
fn recall(places: &Path) -> BTreeMap<ReplicaId, Address> {
    let text = files::read_if_exists(places).ok().flatten().unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let place = |line: &str| {
        let (replica, address) = line.split_once(' ')?;
        Some((ReplicaId(replica.parse().ok()?), Address::parse(address).ok()?))
    };
    text.lines().filter_map(place).collect()
}

/// Saves the addresses for the next start. After all coordinators restart, nothing else identifies
/// a member whose disk is gone.
fn note(places: &Path, addresses: &BTreeMap<ReplicaId, Address>) -> bool {
    let lines = addresses.iter().map(|(replica, address)| format!("{} {address}\n", replica.0));
    let written = files::replace(places, lines.collect::<String>().as_bytes());
    written.inspect_err(|error| tracing::debug!("{error}")).is_ok()
}

/// Reports a state divergence, and stops this member if it is the one that diverged.
fn tell(found: Comparison, driver: &Handle) {
    match found {
        Comparison::Equal => {}
        Comparison::Differ(index) => tracing::error!(
            "the states of two coordinators differ at or before entry {index}; a third one decides \
             which of them stops"
        ),
        Comparison::WrongHere(index) => {
            // A driver that has stopped needs no report.
            let _ = driver.send(DriverInput::Peer(PeerInput::Differs(index)));
        }
    }
}

/// Whether the replicated state is at this rule level.
async fn is_at(level: u32, driver: &Handle) -> bool {
    let driver = driver.clone();
    let look = move || driver.read(|state| state.level());
    tokio::task::spawn_blocking(look).await.is_ok_and(|found| found.is_ok_and(|it| it == level))
}

/// A member that should take over because the leader cannot accept runs, and the reason.
fn fitter(members: &[Seen]) -> Option<(&Seen, &str)> {
    let why = members.iter().find(|member| member.is_leader).and_then(handicap)?;
    let may_lead = |it: &&Seen| it.is_voter && it.is_reachable && handicap(it).is_none();
    Some((members.iter().find(may_lead)?, why))
}

fn handicap(member: &Seen) -> Option<&str> {
    let is_full = member.report.is_short_of_room.then_some("its disk is nearly full");
    is_full.or(member.report.store_fault.as_deref())
}

/// Monitors whether this coordinator can use the store, for as long as the process lives.
pub async fn watch_store(store: SharedStore, roster: Arc<Roster>) {
    loop {
        // One request that fails is no reason to move the leadership.
        let fault = match store.check().await {
            Ok(()) => None,
            Err(_) => store.check().await.err(),
        };
        match (&fault, roster.store_fault()) {
            (Some(error), None) => tracing::error!("{}", error.report()),
            (None, Some(_)) => tracing::info!("can use the store again"),
            _ => {}
        }
        roster.note_store_fault(fault.map(|error| error.message));
        tokio::time::sleep(STORE_TRIED_EVERY).await;
    }
}

/// The next change for each learner: remove the old member at its address, then promote it. A
/// learner that has not responded at its address waits: as a voter, it would be indistinguishable
/// from the old member.
fn due(members: &[Seen]) -> Vec<MembershipChange> {
    let newcomers = members.iter().filter(|member| !member.is_voter && member.is_reachable);
    let next = |newcomer: &Seen| {
        let is_old = |member: &&Seen| member.address == newcomer.address && !member.is_reachable;
        match members.iter().find(is_old) {
            Some(old) => MembershipChange::Remove(old.replica),
            None => MembershipChange::Promote(newcomer.replica),
        }
    };
    newcomers.map(next).collect()
}

impl Peers {
    /// Asks the driver of a leader for a change; None if the driver has stopped.
    pub async fn change(
        driver: &Handle,
        change: MembershipChange,
    ) -> Option<Result<(), ChangeError>> {
        let (answer, changed) = bounded(1);
        driver.send(DriverInput::Peer(PeerInput::Change(change, answer))).ok()?;
        let changed = tokio::task::spawn_blocking(move || changed.recv()).await;
        Some(changed.ok()?.ok()?.map(|_| ()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::peers::Report;

    /// A member: its id, its address, whether it votes, and whether it answers.
    type Member = (u64, &'static str, bool, bool);

    fn check(members: &[Member], expected: &[MembershipChange]) {
        let seen = members.iter().map(|(replica, address, is_voter, is_reachable)| Seen {
            replica: ReplicaId(*replica),
            address: Address::parse(address).ok(),
            is_leader: false,
            is_voter: *is_voter,
            is_reachable: *is_reachable,
            report: Report::default(),
        });
        assert_eq!(due(&seen.collect::<Vec<_>>()), expected);
    }

    #[test]
    fn a_new_disk_replaces_the_old_member_of_its_address_and_then_votes() {
        let (one, two) = ((1, "c1", true, true), (2, "c2", true, true));
        check(&[one, two, (3, "c3", true, true)], &[]);
        let (old, new) = ((3, "c3", true, false), (4, "c3", false, true));
        check(&[one, two, old, new], &[MembershipChange::Remove(ReplicaId(3))]);
        check(&[one, two, new], &[MembershipChange::Promote(ReplicaId(4))]);
        // The disk was wiped twice, and the first new member was never promoted.
        let newest = (5, "c3", false, true);
        check(
            &[one, two, (4, "c3", false, false), newest],
            &[MembershipChange::Remove(ReplicaId(4))],
        );
    }

    #[test]
    fn a_new_member_waits_for_its_vote_until_its_address_is_known() {
        let (one, two, old) =
            ((1, "c1", true, true), (2, "c2", true, true), (3, "c3", true, false));
        check(&[one, two, old, (4, "", false, false)], &[]);
        check(&[one, two, old, (4, "c3", false, false)], &[]);
        // An unreachable learner blocks no other.
        let (dead, new) = ((4, "c4", false, false), (5, "c5", false, true));
        check(&[one, two, dead, new], &[MembershipChange::Promote(ReplicaId(5))]);
    }

    #[test]
    fn a_leader_with_a_full_disk_transfers_leadership() {
        let check = |short: [bool; 3], expected: Option<u64>| {
            let members = [1, 2, 3].map(|id: u64| Seen {
                replica: ReplicaId(id),
                address: None,
                is_leader: id == 1,
                is_voter: true,
                is_reachable: true,
                report: Report { is_short_of_room: short[id as usize - 1], ..Report::default() },
            });
            let next = fitter(&members).map(|(member, _)| member.replica);
            assert_eq!(next, expected.map(ReplicaId));
        };
        check([false, true, false], None);
        check([true, true, false], Some(3));
        check([true, true, true], None);
    }
}
