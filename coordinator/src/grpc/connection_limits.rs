//! A per-address limit on unauthenticated connections.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use rustix::net::{Shutdown, shutdown};

use super::quotas::Permit;

/// Per address, so that a flood from one machine does not lock out the others.
const UNAUTHENTICATED_CONNECTIONS_MAX: usize = 256;

#[derive(Clone, Default)]
pub struct ConnectionLimiter(Arc<Mutex<Slots>>);

#[derive(Debug, Default)]
struct Slots {
    last_number: u64,
    /// The unauthenticated connections, oldest first.
    by_address: HashMap<IpAddr, VecDeque<Connection>>,
}

#[derive(Debug)]
struct Connection {
    number: u64,
    socket: OwnedFd,
}

/// One connection's slot, released by its first authenticated call or when it closes.
#[derive(Debug)]
pub struct ConnectionSlot {
    address: IpAddr,
    number: u64,
    slots: Arc<Mutex<Slots>>,
    is_authenticated: AtomicBool,
    /// Set at authentication, and held until the connection closes. It contains `None` for a caller
    /// without a quota.
    permit: OnceLock<Option<Permit>>,
}

impl ConnectionLimiter {
    /// Takes a slot. If the address is at its limit, its oldest connection is closed: legitimate
    /// callers authenticate immediately, so a flood from their own address does not lock them out.
    pub fn acquire(&self, address: IpAddr, socket: OwnedFd) -> ConnectionSlot {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        slots.last_number += 1;
        let number = slots.last_number;
        let connections = slots.by_address.entry(address).or_default();
        if connections.len() == UNAUTHENTICATED_CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            // The connection may already be closed.
            let _ = shutdown(oldest.socket, Shutdown::Both);
        }

        connections.push_back(Connection { number, socket });
        ConnectionSlot {
            address,
            number,
            slots: self.0.clone(),
            is_authenticated: AtomicBool::new(false),
            permit: OnceLock::new(),
        }
    }
}

impl ConnectionSlot {
    pub fn is_unauthenticated(&self) -> bool {
        !self.is_authenticated.load(Ordering::Relaxed)
    }

    /// Marks the connection as authenticated. From now on it counts against `permit` instead.
    pub fn mark_authenticated(&self, permit: Option<Permit>) {
        self.permit.get_or_init(|| permit);
        let was_authenticated = self.is_authenticated.swap(true, Ordering::Relaxed);
        if !was_authenticated {
            self.release();
        }
    }

    fn release(&self) {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(connections) = slots.by_address.get_mut(&self.address) {
            connections.retain(|connection| connection.number != self.number);
            if connections.is_empty() {
                slots.by_address.remove(&self.address);
            }
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        if self.is_unauthenticated() {
            self.release();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_flood_closes_only_its_oldest_unauthenticated_connections() {
        let limiter = ConnectionLimiter::default();
        let [flooder, bystander] = ["10.0.0.1", "10.0.0.2"].map(|text| text.parse().unwrap());
        let connect = |address| {
            let (mut client, server) = UnixStream::pair().unwrap();
            client.set_nonblocking(true).unwrap();
            let slot = limiter.acquire(address, server.into());
            let is_closed = move || match client.read(&mut [0]) {
                Err(error) => error.kind() != ErrorKind::WouldBlock,
                Ok(read) => read == 0,
            };
            (slot, is_closed)
        };

        let (authenticated, mut authenticated_closed) = connect(flooder);
        let (_unrelated, mut unrelated_closed) = connect(bystander);
        let (_oldest, mut oldest_closed) = connect(flooder);
        let mut flood: Vec<_> = (2..UNAUTHENTICATED_CONNECTIONS_MAX)
            .map(|_| connect(flooder))
            .collect();
        authenticated.mark_authenticated(None);

        // The authenticated caller's slot is free.
        flood.push(connect(flooder));
        assert!(!oldest_closed());
        flood.push(connect(flooder));
        assert!(oldest_closed() && !unrelated_closed() && !flood[0].1());

        drop((authenticated, _unrelated, _oldest, flood));
        assert!(limiter.0.lock().unwrap().by_address.is_empty());
        assert!(authenticated_closed(), "its socket is closed");
    }
}
