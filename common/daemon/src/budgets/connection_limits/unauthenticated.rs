//! Decides which unauthenticated connection is closed when there are too many.
//!
//! The address with the most connections loses its oldest, so that a flood from one machine does
//! not lock out the others. But thousands of honest workers can share one address too. If each of
//! them interrupted the handshake of an earlier one, none would finish. So a connection that has
//! begun to send is protected for a short time, and the new connection is closed instead.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use dagmar_types::collections::SortedMap;
use rustix::net::{Shutdown, shutdown};

/// Our clients give up a TLS handshake after this time.
const PROTECTION_PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionId {
    address: IpAddr,
    /// Later connections have higher numbers.
    number: u64,
}

#[derive(Debug, Default)]
pub struct UnauthenticatedConnections {
    count: usize,
    last_number: u64,
    by_address: HashMap<IpAddr, SortedMap<u64, Connection>>,
}

#[derive(Debug)]
struct Connection {
    socket: OwnedFd,
    protected_until: Option<Instant>,
}

impl Connection {
    fn is_protected(&self, now: Instant) -> bool {
        self.protected_until.is_some_and(|until| now < until)
    }
}

impl UnauthenticatedConnections {
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns None if the limit is reached, and no other connection may be closed for this one.
    pub fn add(
        &mut self,
        address: IpAddr,
        socket: OwnedFd,
        limit: usize,
        now: Instant,
    ) -> Option<ConnectionId> {
        if self.count >= limit {
            let evicted = self.choose_eviction(address, now)?;
            // The connection may already be closed.
            let _ = shutdown(self.remove(evicted)?, Shutdown::Both);
        }

        self.count += 1;
        self.last_number += 1;
        let number = self.last_number;
        let connection = Connection {
            socket,
            protected_until: None,
        };
        let of_address = self.by_address.entry(address).or_default();
        of_address.insert(number, connection);
        Some(ConnectionId { address, number })
    }

    /// Returns the socket, unless the connection was removed before.
    pub fn remove(&mut self, id: ConnectionId) -> Option<OwnedFd> {
        let of_address = self.by_address.get_mut(&id.address)?;
        let connection = of_address.remove(&id.number)?;
        if of_address.is_empty() {
            self.by_address.remove(&id.address);
        }
        self.count -= 1;
        Some(connection.socket)
    }

    pub fn protect(&mut self, id: ConnectionId, now: Instant) {
        if let Some(connection) = self.get_mut(id) {
            connection.protected_until = Some(now + PROTECTION_PERIOD);
        }
    }

    pub fn end_protection(&mut self, id: ConnectionId) {
        if let Some(connection) = self.get_mut(id) {
            connection.protected_until = None;
        }
    }

    fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        self.by_address.get_mut(&id.address)?.get_mut(&id.number)
    }

    fn count_of(&self, address: IpAddr) -> usize {
        self.by_address.get(&address).map_or(0, SortedMap::len)
    }

    fn choose_eviction(&self, newcomer: IpAddr, now: Instant) -> Option<ConnectionId> {
        let own_count = self.count_of(newcomer);
        let mut candidates = Vec::new();
        for (&address, connections) in &self.by_address {
            // Nobody displaces an address that has fewer connections.
            if connections.len() < own_count {
                continue;
            }
            // A flood can begin handshakes too, so protection does not justify a larger share.
            let has_larger_share = connections.len() > own_count + 1;
            let oldest = connections
                .iter()
                .find(|(_, connection)| has_larger_share || !connection.is_protected(now));
            if let Some((&number, _)) = oldest {
                candidates.push(ConnectionId { address, number });
            }
        }
        candidates
            .into_iter()
            .max_by_key(|id| (self.count_of(id.address), Reverse(id.number)))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    const LIMIT: usize = 3;

    fn add(all: &mut UnauthenticatedConnections, host: u8, now: Instant) -> Option<ConnectionId> {
        let (socket, _) = UnixStream::pair().unwrap();
        all.add(IpAddr::from([10, 0, 0, host]), socket.into(), LIMIT, now)
    }

    #[test]
    fn a_flood_closes_only_its_own_oldest_connections() {
        let now = Instant::now();
        let mut all = UnauthenticatedConnections::default();
        let ids = [2, 1, 1, 1, 1].map(|host| add(&mut all, host, now).unwrap());
        let are_open = ids.map(|id| all.remove(id).is_some());
        assert_eq!(are_open, [true, false, false, true, true]);
        assert!(all.by_address.is_empty());
    }

    #[test]
    fn the_limit_holds_over_all_addresses() {
        let mut all = UnauthenticatedConnections::default();
        for host in 0..10 {
            assert!(add(&mut all, host, Instant::now()).is_some());
        }
        assert_eq!(all.count(), LIMIT);
    }

    #[test]
    fn workers_behind_one_address_do_not_interrupt_each_other() {
        let now = Instant::now();
        let mut all = UnauthenticatedConnections::default();
        for _ in 0..LIMIT {
            let id = add(&mut all, 1, now).unwrap();
            all.protect(id, now);
        }

        assert_eq!(add(&mut all, 1, now), None);
        assert!(add(&mut all, 2, now).is_some(), "others still get in");
        assert!(add(&mut all, 1, now + PROTECTION_PERIOD).is_some());
    }
}
