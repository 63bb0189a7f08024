//! Membership maintenance by the leader: promotes new members, and removes those whose disk was
//! replaced.
//!
//! A new member starts as a Raft learner, which gets the log but has no vote. The same loop hands
//! over leadership if the leader cannot accept runs, and to finish a rolling upgrade. On every
//! member, it also stops the driver if the log was deleted or the state has diverged.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::bounded;
use dagmar_api::client::connection::Address;
use dagmar_daemon::tasks;
use dagmar_raft::replica::{MembershipChange, MembershipChangeError};
use dagmar_storage::files;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::ReplicaId;

use super::roster::{LeaderLocation, MemberStatus, Roster, StateComparison};
use super::{PeerInput, Peers};
use crate::handle::{DriverHandle, DriverInput};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The file with the addresses of all members, beside the log.
const MEMBERS_FILE: &str = "members";

/// Maintains the membership for as long as the driver lives.
pub async fn maintain_membership(roster: Arc<Roster>, driver: DriverHandle, log_dir: PathBuf) {
    // Whether the state has reached this binary's rule level. Once it has, it is not read again.
    let mut is_state_upgraded = false;
    let path = log_dir.with_file_name(MEMBERS_FILE);
    let mut saved = load_addresses(&path);
    roster.restore_addresses(saved.clone());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let addresses = roster.addresses();
        if addresses != saved && save_addresses(path.clone(), &addresses).await {
            saved = addresses;
        }

        // Writes to a deleted file still succeed, so the driver would not notice by itself.
        if !log_dir.exists() {
            // A driver that has stopped needs no report.
            let _ = driver.send(DriverInput::DiskFailed("the log is missing".to_owned()));
            return;
        }

        if let StateComparison::LocalDiverged(index) = roster.compare_states() {
            // A driver that has stopped needs no report.
            let _ = driver.send(DriverInput::Peer(PeerInput::Diverged(index)));
        }
        if roster.leader() != LeaderLocation::Local {
            continue;
        }

        let members = roster.members();
        if let Some((next, reason)) = better_leader(&members) {
            let to = next.address.as_ref().map(tracing::field::display);
            tracing::warn!(to, "transferring leadership: {reason}");
            transfer_leadership(&driver, next);
            continue;
        }

        // The rule level is the version of the state machine's rules. A new leader raises it, so
        // force a change of leader once all members support the new level.
        let levels = roster.levels();
        if !is_state_upgraded {
            is_state_upgraded = is_at_level(levels.own, &driver).await;
        }
        let can_upgrade = !is_state_upgraded && levels.common == levels.own;
        if can_upgrade && let Some(next) = reachable_follower(&members) {
            tracing::info!("all coordinators are upgraded; the next leader will use the new rules");
            transfer_leadership(&driver, next);
            continue;
        }

        // Raft accepts one change at a time. A refused one is tried again in the next iteration.
        for change in pending_changes(&members) {
            match Peers::change_membership(&driver, change).await {
                Some(Ok(())) => tracing::info!(?change, "changing membership"),
                Some(Err(refused)) => {
                    tracing::debug!(?change, %refused, "membership change deferred")
                }
                None => return,
            }
        }
    }
}

fn transfer_leadership(driver: &DriverHandle, to: &MemberStatus) {
    // A stopped driver has no leadership to transfer.
    let _ = driver.send(DriverInput::Peer(PeerInput::Transfer(to.replica)));
}

fn reachable_follower(members: &[MemberStatus]) -> Option<&MemberStatus> {
    members
        .iter()
        .find(|member| !member.is_leader && member.is_voter && member.is_reachable)
}

/// Loads the members' addresses. An unreadable file counts as empty, since members also exchange
/// their addresses.
fn load_addresses(path: &Path) -> SortedMap<ReplicaId, Address> {
    let text = files::read_if_exists(path)
        .ok()
        .flatten()
        .unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    text.lines().filter_map(parse_address_line).collect()
}

fn parse_address_line(line: &str) -> Option<(ReplicaId, Address)> {
    let (replica, address) = line.split_once(' ')?;
    Some((
        ReplicaId(replica.parse().ok()?),
        Address::parse(address).ok()?,
    ))
}

/// Saves the addresses for the next start. After all coordinators restart, nothing else identifies
/// a member whose disk is gone. Returns whether the file was written.
async fn save_addresses(path: PathBuf, addresses: &SortedMap<ReplicaId, Address>) -> bool {
    let text: String = addresses
        .iter()
        .map(|(replica, address)| format!("{} {address}\n", replica.0))
        .collect();
    let write = move || {
        files::replace(&path, text.as_bytes()).inspect_err(|error| tracing::debug!("{error}"))
    };
    tasks::spawn_blocking(write)
        .await
        .is_ok_and(|written| written.is_ok())
}

/// Whether the replicated state is at this rule level.
async fn is_at_level(level: u32, driver: &DriverHandle) -> bool {
    let driver = driver.clone();
    let read = move || driver.read(|state| state.level());
    tasks::spawn_blocking(read)
        .await
        .is_ok_and(|result| result.is_ok_and(|current| current == level))
}

/// A member that should take over because the leader cannot accept runs, and the reason.
fn better_leader(members: &[MemberStatus]) -> Option<(&MemberStatus, &str)> {
    let reason = members
        .iter()
        .find(|member| member.is_leader)
        .and_then(impairment)?;
    let can_lead = |member: &&MemberStatus| {
        member.is_voter && member.is_reachable && impairment(member).is_none()
    };
    Some((members.iter().find(can_lead)?, reason))
}

/// Why this member could not accept runs as the leader.
fn impairment(member: &MemberStatus) -> Option<&str> {
    if member.report.is_disk_low {
        return Some("the disk is nearly full");
    }
    member.report.store_error.as_deref()
}

/// The next change for each learner: remove the old member at its address, then promote it. A
/// learner that has not responded at its address waits: as a voter, it would be indistinguishable
/// from the old member.
fn pending_changes(members: &[MemberStatus]) -> Vec<MembershipChange> {
    let learners = members
        .iter()
        .filter(|member| !member.is_voter && member.is_reachable);
    learners
        .map(|learner| next_change(learner, members))
        .collect()
}

fn next_change(learner: &MemberStatus, members: &[MemberStatus]) -> MembershipChange {
    let replaced = members
        .iter()
        .find(|member| member.address == learner.address && !member.is_reachable);
    match replaced {
        Some(old) => MembershipChange::Remove(old.replica),
        None => MembershipChange::Promote(learner.replica),
    }
}

impl Peers {
    /// Asks the driver of a leader for a change; None if the driver has stopped.
    pub async fn change_membership(
        driver: &DriverHandle,
        change: MembershipChange,
    ) -> Option<Result<(), MembershipChangeError>> {
        let (sender, changed) = bounded(1);
        driver
            .send(DriverInput::Peer(PeerInput::Change(change, sender)))
            .ok()?;
        let changed = tasks::spawn_blocking(move || changed.recv()).await;
        Some(changed.ok()?.ok()?.map(|_| ()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::MemberReport;

    /// A member: its id, its address, whether it votes, and whether it is reachable.
    type Member = (u64, &'static str, bool, bool);

    fn check(members: &[Member], expected: &[MembershipChange]) {
        let statuses = members
            .iter()
            .map(|(replica, address, is_voter, is_reachable)| MemberStatus {
                replica: ReplicaId(*replica),
                address: Address::parse(address).ok(),
                is_leader: false,
                is_voter: *is_voter,
                is_reachable: *is_reachable,
                report: MemberReport::default(),
            });
        assert_eq!(pending_changes(&statuses.collect::<Vec<_>>()), expected);
    }

    #[test]
    fn a_new_disk_replaces_the_old_member_at_its_address_and_is_promoted() {
        let one = (1, "c1", true, true);
        let two = (2, "c2", true, true);
        check(&[one, two, (3, "c3", true, true)], &[]);
        let old = (3, "c3", true, false);
        let new = (4, "c3", false, true);
        check(
            &[one, two, old, new],
            &[MembershipChange::Remove(ReplicaId(3))],
        );
        check(&[one, two, new], &[MembershipChange::Promote(ReplicaId(4))]);

        // The disk was wiped twice, and the first new member was never promoted.
        let newest = (5, "c3", false, true);
        check(
            &[one, two, (4, "c3", false, false), newest],
            &[MembershipChange::Remove(ReplicaId(4))],
        );
    }

    #[test]
    fn a_learner_is_not_promoted_until_it_is_reachable() {
        let one = (1, "c1", true, true);
        let two = (2, "c2", true, true);
        let old = (3, "c3", true, false);
        check(&[one, two, old, (4, "", false, false)], &[]);
        check(&[one, two, old, (4, "c3", false, false)], &[]);
        // An unreachable learner blocks no other.
        let dead = (4, "c4", false, false);
        let new = (5, "c5", false, true);
        check(
            &[one, two, dead, new],
            &[MembershipChange::Promote(ReplicaId(5))],
        );
    }

    #[test]
    fn a_leader_with_a_full_disk_transfers_leadership() {
        let check = |is_disk_low: [bool; 3], expected: Option<u64>| {
            let members = [1, 2, 3].map(|id: u64| MemberStatus {
                replica: ReplicaId(id),
                address: None,
                is_leader: id == 1,
                is_voter: true,
                is_reachable: true,
                report: MemberReport {
                    is_disk_low: is_disk_low[id as usize - 1],
                    ..MemberReport::default()
                },
            });
            let next = better_leader(&members).map(|(member, _)| member.replica);
            assert_eq!(next, expected.map(ReplicaId));
        };

        check([false, true, false], None);
        check([true, true, false], Some(3));
        check([true, true, true], None);
    }
}
