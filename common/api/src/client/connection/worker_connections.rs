//! The connections that a worker keeps open: one to each coordinator.
//!
//! Every coordinator gets the worker's logs, and the leader's connection also carries its leases.
//! So after a failover, the worker is already connected to the new leader, and only has to find out
//! which coordinator that is.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dagmar_proto::convert::is_transport_error;
use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::leader_discovery::usable_address;
use super::{
    Address, AddressList, CONNECT_STAGGER, Connection, Credentials, transport_error,
    unresponsive_error, worker_connection,
};

/// Longer than the timeouts of connecting, whose errors are more specific.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the leader when another coordinator could forward calls to it.
const LEADER_ANSWER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long to wait for further answers when a majority has no leader.
const MINORITY_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

pub struct WorkerConnections {
    addresses: AddressList,
    credentials: Credentials,
    state: Mutex<ConnectionTable>,
    changed: Notify,
}

#[derive(Default)]
struct ConnectionTable {
    open: SortedMap<Address, CoordinatorConnection>,
    last_number: u64,
    /// The addresses that the coordinators advertise. Empty unless all of them are known and usable.
    members: SortedSet<Address>,
    /// The addresses at which a coordinator has ever answered.
    reached: SortedSet<Address>,
    /// The address at which the leader was last found, directly or not.
    leader_route: Option<Address>,
}

/// A connection to one address. It opens with the first call, and again after it has broken.
#[derive(Clone)]
pub struct CoordinatorConnection {
    /// A serial number that distinguishes this connection from later ones to the same address.
    pub number: u64,
    pub address: Address,
    pub connection: Connection,
}

/// Where to send the calls that are for the leader.
pub struct LeaderRoute {
    pub via: CoordinatorConnection,
    /// Whether that coordinator has named itself as the leader. One without peers names nobody.
    pub is_direct: bool,
}

/// What one coordinator has said about the leader.
struct LeaderAnswer {
    from: CoordinatorConnection,
    leader: Option<Address>,
    /// Whether the coordinator has listed the cluster's members, and none is a reachable leader.
    is_leaderless: bool,
}

impl LeaderAnswer {
    fn into_route(self) -> LeaderRoute {
        LeaderRoute {
            is_direct: self.leader.as_ref() == Some(&self.from.address),
            via: self.from,
        }
    }
}

impl WorkerConnections {
    pub fn new(addresses: AddressList, credentials: Credentials) -> Arc<Self> {
        Arc::new(WorkerConnections {
            addresses,
            credentials,
            state: Mutex::default(),
            changed: Notify::new(),
        })
    }

    /// Returns a connection to each coordinator, and forgets all other connections.
    pub fn refresh(&self) -> Vec<CoordinatorConnection> {
        let mut state = self.lock();
        // The user may have given another name of a coordinator, or a load balancer. Such an address
        // is needed only by a worker that cannot reach all the advertised ones.
        let reaches_members = !state.members.is_empty() && state.members.is_subset(&state.reached);
        let mut needed = if reaches_members {
            state.members.clone()
        } else {
            SortedSet::from_iter(self.addresses.all())
        };
        needed.extend(state.leader_route.clone());
        state.open.retain(|address, _| needed.contains(address));
        drop(state);

        // Only an invalid address fails here, which `find_leader` reports.
        needed
            .iter()
            .filter_map(|address| self.connection_to(address).ok())
            .collect()
    }

    /// Waits until [`refresh`](Self::refresh) may return something else. Only one task may wait.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Records that a coordinator has answered at this address.
    pub fn mark_reached(&self, address: &Address) {
        if self.lock().reached.insert(address.clone()) {
            self.changed.notify_one();
        }
    }

    /// Whether a coordinator advertises this address as its own.
    pub fn is_advertised(&self, address: &Address) -> bool {
        self.lock().members.contains(address)
    }

    /// Makes further calls to this address use a new connection.
    pub fn replace(&self, address: &Address) {
        self.lock().open.remove(address);
        self.changed.notify_one();
    }

    /// Finds the leader, or else a coordinator that can forward calls. Fails if none answers, or if
    /// the cluster has no leader.
    pub async fn find_leader(self: &Arc<Self>) -> Result<LeaderRoute, Error> {
        let answer = self.ask_until_leader_is_named().await?;
        let leader = answer.leader.clone();
        let mut route = answer.into_route();

        // A follower has named the leader. Use the leader directly if it confirms that in time.
        if !route.is_direct
            && let Some(leader) = leader
            && let Ok(Ok(confirmation)) = timeout(LEADER_ANSWER_TIMEOUT, self.ask(&leader)).await
            && confirmation.leader == Some(leader)
        {
            route = confirmation.into_route();
        }

        self.addresses.prefer(&route.via.address);
        self.lock().leader_route = Some(route.via.address.clone());
        self.changed.notify_one();
        Ok(route)
    }

    /// Asks one coordinator after the other, without waiting long for one that hangs. If none names
    /// a leader, returns the first answer.
    async fn ask_until_leader_is_named(self: &Arc<Self>) -> Result<LeaderAnswer, Error> {
        let mut unasked = self.addresses.all().into_iter().enumerate();
        let mut questions = JoinSet::new();
        let mut first_answer = None;
        let mut leaderless = SortedSet::new();
        let mut failures = SortedMap::new();
        loop {
            if let Some((rank, address)) = unasked.next() {
                let this = self.clone();
                questions.spawn(async move { (rank, this.ask(&address).await) });
            }

            let finished = tokio::select! {
                finished = questions.join_next() => finished,
                () = sleep(CONNECT_STAGGER), if unasked.len() > 0 => continue,
                // The remaining coordinators are a minority, and may include the dead leader.
                () = sleep(MINORITY_ANSWER_TIMEOUT), if self.is_majority(&leaderless) => break,
            };
            let Some(Ok((rank, result))) = finished else {
                break;
            };

            match result {
                Ok(answer) if answer.leader.is_some() => return Ok(answer),
                // This coordinator may be cut off from the others, or removed from the cluster.
                Ok(answer) => {
                    if answer.is_leaderless {
                        leaderless.insert(answer.from.address.clone());
                    }
                    first_answer.get_or_insert(answer);
                }
                Err(error) => {
                    failures.insert(rank, error);
                }
            }
        }

        // Calls that wait to be forwarded would only slow down the election.
        if self.is_majority(&leaderless) {
            return Err(Error::new(Code::Unreachable, "the cluster has no leader")
                .with_help("dagmar cluster members"));
        }
        first_answer.ok_or_else(|| {
            let first_failure = failures.into_values().next();
            first_failure.unwrap_or_else(|| unresponsive_error(&self.addresses.first()))
        })
    }

    fn is_majority(&self, addresses: &SortedSet<Address>) -> bool {
        let state = self.lock();
        2 * state.members.intersection(addresses).count() > state.members.len()
    }

    /// Asks the coordinator at `address` who the leader is, and records the members that it lists.
    async fn ask(&self, address: &Address) -> Result<LeaderAnswer, Error> {
        let from = self.connection_to(address)?;
        let mut service = ClusterServiceClient::new(from.connection.clone());
        let call = service.list_members(v1::ListMembersRequest {});
        let members = match timeout(ANSWER_TIMEOUT, call).await {
            Ok(Ok(response)) => response.into_inner().members,
            Ok(Err(status)) if is_transport_error(&status) => {
                return Err(transport_error(address, &status));
            }
            // The coordinator refuses this worker. The worker's next call will get the reason too.
            Ok(Err(_)) => {
                return Ok(LeaderAnswer {
                    from,
                    leader: None,
                    is_leaderless: false,
                });
            }
            Err(_) => return Err(unresponsive_error(address)),
        };

        self.learn_members(&members);
        // A follower names a dead leader until the next election begins.
        let leader = members
            .iter()
            .find(|member| member.is_leader && member.is_reachable);
        Ok(LeaderAnswer {
            from,
            leader: leader.and_then(|member| usable_address(member, &self.credentials)),
            is_leaderless: leader.is_none() && !members.is_empty(),
        })
    }

    fn learn_members(&self, members: &[v1::Coordinator]) {
        let usable = || {
            members
                .iter()
                .map(|member| usable_address(member, &self.credentials))
        };
        self.addresses.extend(usable().flatten());

        // A coordinator without a leader may have an outdated list.
        if members.iter().any(|member| member.is_leader) {
            let complete: Option<SortedSet<Address>> = usable().collect();
            self.lock().members = complete.unwrap_or_default();
        }
    }

    fn connection_to(&self, address: &Address) -> Result<CoordinatorConnection, Error> {
        let mut state = self.lock();
        if let Some(open) = state.open.get(address) {
            return Ok(open.clone());
        }

        let connection = worker_connection(&self.addresses.only(address), &self.credentials)?;
        state.last_number += 1;
        let opened = CoordinatorConnection {
            number: state.last_number,
            address: address.clone(),
            connection,
        };
        state.open.insert(address.clone(), opened.clone());
        Ok(opened)
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionTable> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
