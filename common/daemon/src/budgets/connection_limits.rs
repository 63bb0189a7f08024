//! Divides the file descriptors of a coordinator among the kinds of its connections.
//!
//! Every connection starts as unauthenticated, and its first authenticated call moves it to the kind
//! of its caller. Each kind has a limit of its own. So a coordinator that has no room for another
//! worker still answers health probes, serves admins, and can tell that worker why it is refused.

mod unauthenticated;

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use rustix::process::{Resource, getrlimit};

use self::unauthenticated::{ConnectionId, UnauthenticatedConnections};

/// The descriptors that a coordinator needs for itself, however few callers it has.
const OWN_DESCRIPTORS: usize = 128;
/// The other descriptors are divided into this many shares. The shares that no kind of connection
/// gets are left for files, the store and other coordinators.
const SHARES: usize = 32;
/// Anybody can open these, and each takes memory, so a high descriptor limit does not allow more.
const UNAUTHENTICATED_MAX: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionKind {
    /// The connection that a worker keeps open for its leases and logs.
    Worker,
    /// A connection on which a worker transfers the files of steps.
    Transfer,
    Client,
    /// The connection of an admin of the cluster, when there is no room for another client.
    Admin,
    Unauthenticated,
}

impl ConnectionKind {
    pub const ALL: [ConnectionKind; 5] = [
        ConnectionKind::Worker,
        ConnectionKind::Transfer,
        ConnectionKind::Client,
        ConnectionKind::Admin,
        ConnectionKind::Unauthenticated,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            ConnectionKind::Worker => "worker",
            ConnectionKind::Transfer => "transfer",
            ConnectionKind::Client => "client",
            ConnectionKind::Admin => "admin",
            ConnectionKind::Unauthenticated => "unauthenticated",
        }
    }

    /// How many connections of this kind fit, however many there are of other kinds.
    fn reserved(self, descriptors: usize) -> usize {
        let share = (descriptors.saturating_sub(OWN_DESCRIPTORS) / SHARES).max(1);
        match self {
            ConnectionKind::Worker => 18 * share,
            ConnectionKind::Transfer | ConnectionKind::Client => 4 * share,
            ConnectionKind::Admin => share,
            // These take two shares, because each of them has two descriptors.
            ConnectionKind::Unauthenticated => share.min(UNAUTHENTICATED_MAX),
        }
    }
}

/// Counts the connections of one coordinator. Clones share the counts.
#[derive(Clone, Debug)]
pub struct ConnectionLimiter {
    descriptors: usize,
    connections: Arc<Mutex<Connections>>,
}

#[derive(Debug, Default)]
struct Connections {
    unauthenticated: UnauthenticatedConnections,
    authenticated: SortedMap<ConnectionKind, usize>,
}

impl ConnectionLimiter {
    pub fn for_this_process() -> ConnectionLimiter {
        let limit = getrlimit(Resource::Nofile).current;
        let descriptors = limit.and_then(|limit| usize::try_from(limit).ok());
        ConnectionLimiter::new(descriptors.unwrap_or(usize::MAX))
    }

    fn new(descriptors: usize) -> ConnectionLimiter {
        ConnectionLimiter {
            descriptors,
            connections: Arc::default(),
        }
    }

    /// Counts a new connection as unauthenticated, which may close another such connection. Returns
    /// None if the new one must be closed instead.
    pub fn acquire(&self, address: IpAddr, socket: OwnedFd) -> Option<ConnectionReservation> {
        let now = Instant::now();
        let mut connections = self.lock();
        let limit = connections.unauthenticated_limit(self.descriptors);
        let id = connections
            .unauthenticated
            .add(address, socket, limit, now)?;
        Some(ConnectionReservation {
            id,
            limiter: self.clone(),
            admission: OnceLock::new(),
        })
    }

    pub fn count(&self, kind: ConnectionKind) -> usize {
        self.lock().count(kind)
    }

    pub fn limit(&self, kind: ConnectionKind) -> usize {
        match kind {
            ConnectionKind::Unauthenticated => self.lock().unauthenticated_limit(self.descriptors),
            _ => kind.reserved(self.descriptors),
        }
    }

    pub fn is_full(&self, kind: ConnectionKind) -> bool {
        self.count(kind) >= self.limit(kind)
    }

    /// Says which limit is reached, if any. Unauthenticated connections are left out, because new
    /// ones replace old ones.
    pub fn health_error(&self) -> Option<Error> {
        ConnectionKind::ALL
            .into_iter()
            .find(|kind| *kind != ConnectionKind::Unauthenticated && self.is_full(*kind))
            .map(|kind| self.limit_error(kind))
    }

    fn limit_error(&self, kind: ConnectionKind) -> Error {
        let message = format!(
            "the coordinator has reached its limit of {} {} connections",
            kind.reserved(self.descriptors),
            kind.as_str()
        );
        let detail = format!(
            "this limit follows from its limit of {} open files",
            self.descriptors
        );
        // With this code, callers try again, and steps wait instead of failing.
        Error::new(Code::Unreachable, message)
            .with_detail(detail)
            .with_help("raise the coordinator's `LimitNOFILE` or `ulimit -Hn`, and restart it")
    }

    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connections {
    /// Unauthenticated connections may also use the descriptors that other kinds leave unused, so
    /// that a small coordinator can take a burst of callers. That locks nobody out, because a
    /// connection needs no further descriptor when it moves to another kind.
    fn unauthenticated_limit(&self, descriptors: usize) -> usize {
        let unused_descriptors: usize = ConnectionKind::ALL
            .into_iter()
            .filter(|kind| *kind != ConnectionKind::Unauthenticated)
            .map(|kind| kind.reserved(descriptors) - self.count(kind))
            .sum();
        let reserved = ConnectionKind::Unauthenticated.reserved(descriptors);
        (reserved + unused_descriptors / 2).min(UNAUTHENTICATED_MAX)
    }

    fn count(&self, kind: ConnectionKind) -> usize {
        match kind {
            ConnectionKind::Unauthenticated => self.unauthenticated.count(),
            _ => self.authenticated.get(&kind).copied().unwrap_or(0),
        }
    }
}

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub struct ConnectionReservation {
    id: ConnectionId,
    limiter: ConnectionLimiter,
    admission: OnceLock<Admission>,
}

/// What an authenticated connection counts against.
#[derive(Debug)]
enum Admission {
    Peer,
    Caller(ConnectionKind),
}

impl ConnectionReservation {
    pub fn is_unauthenticated(&self) -> bool {
        self.admission.get().is_none()
    }

    /// How many connections one member may have, so that it cannot lock out all other users, or
    /// the transfers of all other workers.
    pub fn limit_per_member(&self) -> usize {
        self.limiter.limit(ConnectionKind::Client) / 2
    }

    /// Gives a connection whose first byte has arrived some time to authenticate.
    pub fn protect(&self) {
        let mut connections = self.limiter.lock();
        connections.unauthenticated.protect(self.id, Instant::now());
    }

    /// Admits the connection of another coordinator. There are only a few, so they have no limit.
    pub fn admit_peer(&self) {
        let mut connections = self.limiter.lock();
        connections.unauthenticated.remove(self.id);
        self.admission.get_or_init(|| Admission::Peer);
    }

    /// Moves the connection to `kind`. If that is at its limit, it stays unauthenticated.
    pub fn admit(&self, mut kind: ConnectionKind) -> Result<(), Error> {
        let mut connections = self.limiter.lock();
        // Another call on the same connection may have admitted it meanwhile.
        if !self.is_unauthenticated() {
            return Ok(());
        }

        let has_room = |kind: ConnectionKind| {
            connections.count(kind) < kind.reserved(self.limiter.descriptors)
        };
        if kind == ConnectionKind::Admin && has_room(ConnectionKind::Client) {
            kind = ConnectionKind::Client;
        }
        if !has_room(kind) {
            // Otherwise refused workers that keep trying could lock out health probes.
            connections.unauthenticated.end_protection(self.id);
            return Err(self.limiter.limit_error(kind));
        }

        connections.unauthenticated.remove(self.id);
        *connections.authenticated.entry(kind).or_default() += 1;
        self.admission.get_or_init(|| Admission::Caller(kind));
        Ok(())
    }
}

impl Drop for ConnectionReservation {
    fn drop(&mut self) {
        let mut connections = self.limiter.lock();
        match self.admission.get() {
            None => drop(connections.unauthenticated.remove(self.id)),
            Some(Admission::Caller(kind)) => {
                *connections.authenticated.entry(*kind).or_default() -= 1;
            }
            Some(Admission::Peer) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::ConnectionKind::{Admin, Client, Transfer, Unauthenticated, Worker};
    use super::*;

    fn fill(limiter: &ConnectionLimiter, kind: ConnectionKind) -> Vec<ConnectionReservation> {
        let mut reservations = Vec::new();
        loop {
            let (socket, _) = UnixStream::pair().unwrap();
            let address = IpAddr::from([10, 0, 0, 1]);
            let reservation = limiter.acquire(address, socket.into()).unwrap();
            if reservation.admit(kind).is_err() {
                return reservations;
            }
            reservations.push(reservation);
        }
    }

    #[test]
    fn all_limits_together_leave_descriptors_for_files() {
        assert!(Worker.reserved(20_000) >= 10_000);
        for descriptors in [256, 1_024, 20_000, 1 << 20] {
            let limits = ConnectionKind::ALL.map(|kind| kind.reserved(descriptors));
            let used = limits.iter().sum::<usize>() + Unauthenticated.reserved(descriptors);
            assert!(used + OWN_DESCRIPTORS < descriptors);
        }
    }

    #[test]
    fn no_kind_takes_the_room_of_another() {
        let limiter = ConnectionLimiter::new(OWN_DESCRIPTORS + SHARES);
        let reservations = [Worker, Transfer, Client, Admin].map(|kind| fill(&limiter, kind));
        assert_eq!(reservations.each_ref().map(Vec::len), [18, 4, 4, 1]);
        assert!(limiter.health_error().is_some());
        assert_eq!(limiter.limit(Unauthenticated), 1);

        drop(reservations);
        assert_eq!(ConnectionKind::ALL.map(|kind| limiter.count(kind)), [0; 5]);
        assert_eq!(limiter.health_error(), None);
        assert_eq!(fill(&limiter, Admin).len(), 5, "admins are clients too");
    }
}
