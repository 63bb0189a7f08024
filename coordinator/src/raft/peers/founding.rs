//! Cluster bootstrap: an empty coordinator either forms a new cluster with its peers, or joins
//! theirs.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dagmar_client::connection::Address;
use dagmar_common::error::Error;
use dagmar_common::ids::{ClusterId, ReplicaId, StorageId};
use dagmar_replica::Recovered;
use dagmar_storage::SharedStore;

use super::Network;
use super::roster::{Greeting, Roster};
use crate::raft::backup;
use crate::raft::opening::{OpenError, OpenLog, random};
use crate::raft::store::Owner;
use dagmar_storage::files;

/// The file with the storage id, in the log directory. A wiped disk gets a new id and so becomes a
/// new member, because the old one may have voted.
const IDENTITY: &str = "identity";
const BETWEEN_LOOKS: Duration = Duration::from_millis(50);
const NOWHERE: &str = "no address in --members leads to this coordinator";
/// Waiting is logged only after this delay, since hosts that start together wait briefly.
const TOLD_AFTER: Duration = Duration::from_secs(2);

/// The next step of an empty coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Wait(String),
    /// All are empty, and this one is first in the list, so it bootstraps the cluster.
    Found(Vec<ReplicaId>),
    /// The cluster already lists this member, and will replicate to it.
    Join(ClusterId),
    /// Request admission from this coordinator, whose cluster does not list this member.
    Ask(Address),
}

/// Reads or creates the storage id. It is durable before any peer learns of it.
pub fn identity(log: &Path) -> Result<StorageId, Error> {
    let path = log.join(IDENTITY);
    let known = files::read_if_exists(&path)?
        .and_then(|bytes| u128::from_str_radix(std::str::from_utf8(&bytes).ok()?.trim(), 16).ok());
    if let Some(id) = known {
        return Ok(StorageId(id));
    }
    fs::create_dir_all(log).map_err(|error| Error::storage("make", log, &error))?;
    let id = random()
        .map_err(|error| Error::new(dagmar_common::error::Code::Internal, error.to_string()))?;
    files::replace_durably(&path, format!("{id:032x}\n").as_bytes())?;
    Ok(StorageId(id))
}

/// The member that an empty disk becomes: a new disk is a new member.
pub fn member_of(storage: StorageId) -> ReplicaId {
    ReplicaId(((storage.0 >> 64) as u64).max(1))
}

/// An empty coordinator that is looking for its cluster.
pub struct JoiningMember {
    pub log: PathBuf,
    pub storage: StorageId,
    /// The same list at every coordinator.
    pub places: Vec<Address>,
    pub roster: Arc<Roster>,
    pub network: Arc<Network>,
    /// The store with the backups of a cluster that these coordinators may have lost.
    pub store: Option<SharedStore>,
    /// Set when the process is asked to stop.
    pub stops: Arc<AtomicBool>,
}

impl JoiningMember {
    /// Waits until there is a cluster, and returns its initial log; `None` if the process is
    /// stopped first.
    pub fn settle(self) -> Result<Option<OpenLog>, OpenError> {
        let own = self.roster.own();
        let owner = |cluster| Owner { cluster, replica: own, storage: self.storage };
        let (mut said, mut last, mut since) = (String::new(), String::new(), Instant::now());
        while !self.stops.load(Ordering::Relaxed) {
            let step = next(&self.roster.greeting(), &self.places, &self.roster.heard());
            let why = match self.respect_backups(step) {
                Step::Found(voters) => {
                    let cluster = ClusterId(random()?);
                    self.roster.belongs_to(cluster);
                    tracing::info!(members = voters.len(), "founds a cluster");
                    let recovered = Recovered::bootstrap(&voters);
                    return Ok(Some(OpenLog::begin_from(&self.log, owner(cluster), recovered)));
                }
                Step::Join(cluster) => {
                    self.roster.belongs_to(cluster);
                    tracing::info!("joins the cluster of the others");
                    let recovered = Recovered::joining();
                    return Ok(Some(OpenLog::begin_from(&self.log, owner(cluster), recovered)));
                }
                Step::Ask(address) => match self.network.ask_for_admission(&address, own) {
                    Ok(()) => format!("waits until the cluster of {address} has let it in"),
                    Err(error) => format!("is not let in by {address}: {error}"),
                },
                Step::Wait(why) => why,
            };
            if why != last {
                (last, since) = (why, Instant::now());
            } else if last != said && since.elapsed() > TOLD_AFTER {
                tracing::info!("{last}");
                said.clone_from(&last);
            }
            std::thread::sleep(BETWEEN_LOOKS);
        }
        Ok(None)
    }
}

impl JoiningMember {
    /// Prevents a bootstrap while there is a backup to restore: the new cluster would overwrite the
    /// old backups.
    fn respect_backups(&self, step: Step) -> Step {
        let (Step::Found(_), Some(store)) = (&step, &self.store) else { return step };
        match self.network.runtime().block_on(backup::newest(store)) {
            Ok(None) => step,
            Ok(Some((_, made))) => Step::Wait(format!(
                "{url} has a backup of another cluster, made at {made}; type `coordinator restore \
                 {url} --data DIR` on one host, or give this cluster another --store",
                url = store.url(),
                made = made.rfc3339(),
            )),
            Err(error) => Step::Wait(format!("cannot look for backups: {error}")),
        }
    }
}

/// Decides from the responses of all addresses. Only the first in the list bootstraps, so that
/// there are never two clusters.
fn next(own: &Greeting, places: &[Address], heard: &[(Address, Result<Greeting, String>)]) -> Step {
    let answers = heard.iter().filter_map(|(place, answer)| Some((place, answer.as_ref().ok()?)));
    let settled = answers.clone().filter_map(|(place, it)| Some((place, it, it.cluster?)));
    for (_, greeting, cluster) in settled.clone() {
        if greeting.members.iter().any(|(replica, _)| *replica == own.replica) {
            return Step::Join(cluster);
        }
    }
    let is_found = answers.clone().any(|(_, greeting)| greeting.process == own.process);
    if let Some((place, ..)) = settled.clone().find(|(_, greeting, _)| !greeting.members.is_empty())
    {
        // If no listed address leads here, the others could not reach this member.
        return if is_found { Step::Ask(place.clone()) } else { Step::Wait(NOWHERE.to_owned()) };
    }
    // A member that has just joined knows nobody yet.
    if let Some((place, ..)) = settled.clone().next() {
        return Step::Wait(format!("waits for the cluster that {place} joins"));
    }
    let answer = |place| heard.iter().find(|(known, _)| known == place).map(|(_, it)| it);
    let mut replicas = Vec::new();
    for place in places {
        match answer(place) {
            Some(Ok(greeting)) => replicas.push((greeting.process, greeting.replica)),
            Some(Err(why)) => return Step::Wait(format!("waits for {place}: {why}")),
            None => return Step::Wait(format!("waits for {place}")),
        }
    }
    let place_of_own = replicas.iter().position(|(process, _)| *process == own.process);
    let (first, all) = (&places[0], replicas.iter().map(|(_, replica)| *replica));
    match place_of_own {
        Some(0) => Step::Found(all.collect()),
        Some(_) => Step::Wait(format!("waits for {first}, which founds the cluster")),
        None => Step::Wait(NOWHERE.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::peers::Report;

    fn place(text: &str) -> Address {
        Address::parse(text).unwrap()
    }

    /// The answer of a coordinator whose number is also that of its process.
    fn greeting(number: u64, cluster: Option<u128>, members: &[u64]) -> Greeting {
        Greeting {
            process: number.into(),
            replica: ReplicaId(number),
            cluster: cluster.map(ClusterId),
            members: members.iter().map(|id| (ReplicaId(*id), None)).collect(),
            report: Report::default(),
        }
    }

    /// The next step of coordinator `own`, with the answers of `c1`, `c2` and so on.
    fn check(own: u64, answers: &[Option<Greeting>], expected: Step) {
        let places: Vec<_> = (1..=answers.len()).map(|it| place(&format!("c{it}"))).collect();
        let heard = places.iter().cloned().zip(
            answers.iter().map(|answer| answer.clone().ok_or_else(|| "nobody answers".to_owned())),
        );
        let heard: Vec<_> = heard.collect();
        assert_eq!(next(&greeting(own, None, &[]), &places, &heard), expected);
    }

    #[test]
    fn the_first_member_bootstraps_a_cluster_when_all_are_empty() {
        let empty = |number| Some(greeting(number, None, &[]));
        let all = [empty(1), empty(2), empty(3)];
        check(1, &all, Step::Found([1, 2, 3].map(ReplicaId).to_vec()));
        let waits = "waits for c1:7420, which founds the cluster";
        check(2, &all, Step::Wait(waits.to_owned()));
        let waits = "waits for c3:7420: nobody answers";
        check(1, &[empty(1), empty(2), None], Step::Wait(waits.to_owned()));
        check(4, &all, Step::Wait(NOWHERE.to_owned()));
    }

    #[test]
    fn a_cluster_that_one_of_them_knows_is_joined() {
        let founder = Some(greeting(1, Some(9), &[1, 2, 3]));
        check(2, &[founder.clone(), None, None], Step::Join(ClusterId(9)));
        // The first has lost its disk: it must not bootstrap another cluster.
        let joining = Some(greeting(2, Some(9), &[]));
        let member = Some(greeting(3, Some(9), &[1, 2, 3]));
        let own = Some(greeting(4, None, &[]));
        check(4, &[own.clone(), joining.clone(), member.clone()], Step::Ask(place("c3")));
        check(4, &[None, joining.clone(), member], Step::Wait(NOWHERE.to_owned()));
        let waits = "waits for the cluster that c2:7420 joins";
        for third in [None, Some(greeting(3, None, &[]))] {
            check(4, &[own.clone(), joining.clone(), third], Step::Wait(waits.to_owned()));
        }
    }
}
