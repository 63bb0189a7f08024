//! Cluster bootstrap: an empty coordinator either forms a new cluster with its peers, or joins
//! theirs.
//!
//! It decides from handshakes with the addresses in `--members`. If any of them has a cluster, it
//! asks to be added. If all respond and all are empty, the first in the list creates the cluster.
//! Otherwise it waits, because a silent peer might hold an existing cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dagmar_api::client::connection::Address;
use dagmar_raft::replica::RecoveredLog;
use dagmar_storage::{SharedStore, files};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{ClusterId, ReplicaId, StorageId};

use super::PeerNetwork;
use super::roster::{HandshakeError, PeerHandshake, Roster};
use crate::backup;
use crate::open::{OpenError, OpenLog, random_u128};
use crate::store::LogOwner;

/// The file with the storage id, in the log directory. A wiped disk gets a new id and so becomes a
/// new member, because the old one may have voted.
const IDENTITY_FILE: &str = "identity";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const NOT_LISTED: &str = "--members does not include this coordinator's address";
/// Waiting is logged only after this delay, since hosts that start together wait briefly.
const LOG_DELAY: Duration = Duration::from_secs(2);

/// The next step of an empty coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
enum BootstrapStep {
    Wait(String),
    /// All are empty, and this one is first in the list, so it bootstraps the cluster.
    Bootstrap(Vec<ReplicaId>),
    /// The cluster already lists this member, and will replicate to it.
    Join(ClusterId),
    /// Request admission from this coordinator, whose cluster does not list this member.
    RequestAdmission(Address),
}

pub fn read_storage_id(log_dir: &Path) -> Result<Option<StorageId>, Error> {
    let stored = files::read_if_exists(&log_dir.join(IDENTITY_FILE))?
        .and_then(|bytes| u128::from_str_radix(std::str::from_utf8(&bytes).ok()?.trim(), 16).ok());
    Ok(stored.map(StorageId))
}

/// Reads or creates the storage id. It is durable before any peer learns of it.
pub fn storage_id(log_dir: &Path) -> Result<StorageId, Error> {
    if let Some(id) = read_storage_id(log_dir)? {
        return Ok(id);
    }
    let path = log_dir.join(IDENTITY_FILE);
    files::create_dir_all(log_dir)?;
    let id = random_u128().map_err(|error| Error::from_cause(Code::Internal, error))?;
    files::replace_durably(&path, format!("{id:032x}\n").as_bytes())?;
    Ok(StorageId(id))
}

/// The member that an empty disk becomes: a new disk is a new member.
pub fn replica_id_of(storage: StorageId) -> ReplicaId {
    // Raft reserves the id 0 for "nobody".
    ReplicaId(((storage.0 >> 64) as u64).max(1))
}

/// An empty coordinator that is looking for its cluster.
pub struct JoiningMember {
    pub log_dir: PathBuf,
    pub storage: StorageId,
    /// The same list at every coordinator.
    pub addresses: Vec<Address>,
    pub roster: Arc<Roster>,
    pub network: Arc<PeerNetwork>,
    /// The store with the backups of a cluster that these coordinators may have lost.
    pub store: Option<SharedStore>,
    /// Set when the process is asked to stop.
    pub is_stopping: Arc<AtomicBool>,
}

impl JoiningMember {
    /// Waits until there is a cluster, and returns its initial log; `None` if the process is
    /// stopped first.
    pub fn wait_for_cluster(self) -> Result<Option<OpenLog>, OpenError> {
        let local_id = self.roster.local_id();

        let mut wait_logger = WaitLogger::new();
        while !self.is_stopping.load(Ordering::Relaxed) {
            let step = next_step(
                &self.roster.local_handshake(),
                &self.addresses,
                &self.roster.handshakes(),
            );
            let reason = match self.protect_backups(step) {
                BootstrapStep::Bootstrap(voters) => {
                    let cluster = ClusterId(random_u128()?);
                    tracing::info!(members = voters.len(), "bootstrapping a new cluster");
                    return Ok(Some(
                        self.create_log(cluster, RecoveredLog::bootstrap(&voters)),
                    ));
                }
                BootstrapStep::Join(cluster) => {
                    tracing::info!("joining the existing cluster");
                    return Ok(Some(self.create_log(cluster, RecoveredLog::joining())));
                }
                BootstrapStep::RequestAdmission(address) => {
                    match self.network.request_admission(&address, local_id) {
                        Ok(()) => format!("waiting to be admitted to the cluster of {address}"),
                        Err(error) => format!("not admitted by {address}: {error}"),
                    }
                }
                BootstrapStep::Wait(reason) => reason,
            };

            wait_logger.observe(reason);
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(None)
    }

    fn create_log(&self, cluster: ClusterId, recovered: RecoveredLog) -> OpenLog {
        self.roster.set_cluster(cluster);
        let owner = LogOwner {
            cluster,
            replica: self.roster.local_id(),
            storage: self.storage,
        };
        OpenLog::create_from(&self.log_dir, owner, recovered)
    }

    /// Prevents a bootstrap while there is a backup to restore: the new cluster would overwrite the
    /// old backups.
    fn protect_backups(&self, step: BootstrapStep) -> BootstrapStep {
        let checked = match (&step, &self.store) {
            (BootstrapStep::Bootstrap(_), Some(store)) => {
                self.network.runtime().block_on(backup::unrestored(store))
            }
            _ => Ok(None),
        };
        let found = match checked {
            Ok(found) => found,
            Err(error) => return BootstrapStep::Wait(format!("cannot check for backups: {error}")),
        };
        self.roster.set_unrestored_backup(found.clone());
        found.map_or(step, |error| BootstrapStep::Wait(error.message))
    }
}

/// Logs a reason for waiting once, after it has stayed the same for [`LOG_DELAY`].
struct WaitLogger {
    reason: String,
    since: Instant,
    last_logged: String,
}

impl WaitLogger {
    fn new() -> WaitLogger {
        WaitLogger {
            reason: String::new(),
            since: Instant::now(),
            last_logged: String::new(),
        }
    }

    fn observe(&mut self, reason: String) {
        if reason != self.reason {
            self.reason = reason;
            self.since = Instant::now();
        } else if reason != self.last_logged && self.since.elapsed() > LOG_DELAY {
            tracing::info!("{reason}");
            self.last_logged = reason;
        }
    }
}

fn next_step(
    local: &PeerHandshake,
    addresses: &[Address],
    handshakes: &[(Address, Result<PeerHandshake, HandshakeError>)],
) -> BootstrapStep {
    let responses: Vec<(&Address, &PeerHandshake)> = handshakes
        .iter()
        .filter_map(|(address, response)| Some((address, response.as_ref().ok()?)))
        .collect();
    step_to_join(local, &responses)
        .unwrap_or_else(|| step_to_bootstrap(local, addresses, handshakes))
}

/// The next step into an existing cluster. None if no coordinator that responded has one.
fn step_to_join(
    local: &PeerHandshake,
    responses: &[(&Address, &PeerHandshake)],
) -> Option<BootstrapStep> {
    for (_, peer) in responses {
        if let Some(cluster) = peer.cluster
            && peer.lists_member(local.replica)
        {
            return Some(BootstrapStep::Join(cluster));
        }
    }

    // A process finds its own address by getting its own random id back in a handshake. If no
    // listed address leads here, the others could not reach this member.
    let is_listed = responses
        .iter()
        .any(|(_, peer)| peer.instance_id == local.instance_id);
    for &(address, peer) in responses {
        if peer.cluster.is_some() && !peer.members.is_empty() {
            return Some(if is_listed {
                BootstrapStep::RequestAdmission(address.clone())
            } else {
                BootstrapStep::Wait(NOT_LISTED.to_owned())
            });
        }
    }

    // A peer that has a cluster but knows no members has only just joined it.
    let (address, _) = responses.iter().find(|(_, peer)| peer.cluster.is_some())?;
    Some(BootstrapStep::Wait(format!(
        "waiting for {address} to finish joining its cluster"
    )))
}

/// The next step to a new cluster. All addresses must have responded, and only the first of them
/// bootstraps, so that there are never two clusters.
fn step_to_bootstrap(
    local: &PeerHandshake,
    addresses: &[Address],
    handshakes: &[(Address, Result<PeerHandshake, HandshakeError>)],
) -> BootstrapStep {
    let mut founders = Vec::new();
    for address in addresses {
        let response = handshakes
            .iter()
            .find(|(source, _)| source == address)
            .map(|(_, reply)| reply);
        match response {
            Some(Ok(handshake)) => founders.push(handshake),
            Some(Err(reason)) => {
                return BootstrapStep::Wait(format!("waiting for {address}: {reason}"));
            }
            None => return BootstrapStep::Wait(format!("waiting for {address}")),
        }
    }

    let local_position = founders
        .iter()
        .position(|founder| founder.instance_id == local.instance_id);
    let first = &addresses[0];
    let voters = founders.iter().map(|founder| founder.replica);
    match local_position {
        Some(0) => BootstrapStep::Bootstrap(voters.collect()),
        Some(_) => BootstrapStep::Wait(format!("waiting for {first} to bootstrap the cluster")),
        None => BootstrapStep::Wait(NOT_LISTED.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::MemberReport;

    fn address(text: &str) -> Address {
        Address::parse(text).unwrap()
    }

    /// The handshake of a coordinator whose number is also that of its process.
    fn handshake(number: u64, cluster: Option<u128>, members: &[u64]) -> PeerHandshake {
        PeerHandshake {
            instance_id: number.into(),
            replica: ReplicaId(number),
            cluster: cluster.map(ClusterId),
            members: members.iter().map(|id| (ReplicaId(*id), None)).collect(),
            report: MemberReport::default(),
        }
    }

    /// The next step of coordinator `local`, with the handshakes of `c1`, `c2` and so on.
    fn check(local: u64, responses: &[Option<PeerHandshake>], expected: BootstrapStep) {
        let addresses: Vec<_> = (1..=responses.len())
            .map(|number| address(&format!("c{number}")))
            .collect();
        let no_answer = || HandshakeError::Failed(Error::new(Code::Unreachable, "nobody answers"));
        let handshakes = addresses.iter().cloned().zip(
            responses
                .iter()
                .map(|response| response.clone().ok_or_else(no_answer)),
        );
        let handshakes: Vec<_> = handshakes.collect();
        assert_eq!(
            next_step(&handshake(local, None, &[]), &addresses, &handshakes),
            expected
        );
    }

    #[test]
    fn the_first_member_bootstraps_a_cluster_when_all_are_empty() {
        let empty = |number| Some(handshake(number, None, &[]));
        let voters = [empty(1), empty(2), empty(3)];
        check(
            1,
            &voters,
            BootstrapStep::Bootstrap([1, 2, 3].map(ReplicaId).to_vec()),
        );
        let message = "waiting for c1:7420 to bootstrap the cluster";
        check(2, &voters, BootstrapStep::Wait(message.to_owned()));
        let message = "waiting for c3:7420: nobody answers";
        check(
            1,
            &[empty(1), empty(2), None],
            BootstrapStep::Wait(message.to_owned()),
        );
        check(4, &voters, BootstrapStep::Wait(NOT_LISTED.to_owned()));
    }

    #[test]
    fn an_empty_member_joins_the_cluster_of_a_peer() {
        let founder = Some(handshake(1, Some(9), &[1, 2, 3]));
        check(
            2,
            &[founder.clone(), None, None],
            BootstrapStep::Join(ClusterId(9)),
        );

        // The first has lost its disk: it must not bootstrap another cluster.
        let joining = Some(handshake(2, Some(9), &[]));
        let member = Some(handshake(3, Some(9), &[1, 2, 3]));
        let local = Some(handshake(4, None, &[]));
        check(
            4,
            &[local.clone(), joining.clone(), member.clone()],
            BootstrapStep::RequestAdmission(address("c3")),
        );
        check(
            4,
            &[None, joining.clone(), member],
            BootstrapStep::Wait(NOT_LISTED.to_owned()),
        );
        let message = "waiting for c2:7420 to finish joining its cluster";
        for third in [None, Some(handshake(3, None, &[]))] {
            check(
                4,
                &[local.clone(), joining.clone(), third],
                BootstrapStep::Wait(message.to_owned()),
            );
        }
    }
}
