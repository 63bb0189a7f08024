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
pub struct ConnectionLimiter(Arc<Mutex<Places>>);

#[derive(Debug, Default)]
struct Places {
    entered: u64,
    /// The number and socket of each unauthenticated connection, oldest first.
    taken: HashMap<IpAddr, VecDeque<(u64, OwnedFd)>>,
}

/// One connection's slot, released by its first authenticated call or when it closes.
#[derive(Debug)]
pub struct ConnectionSlot {
    address: IpAddr,
    number: u64,
    places: Arc<Mutex<Places>>,
    is_known: AtomicBool,
    permit: OnceLock<Option<Permit>>,
}

impl ConnectionLimiter {
    /// Takes a slot. If the address is at its limit, its oldest connection is closed: legitimate
    /// callers authenticate immediately, so a flood from their own address does not lock them out.
    pub fn enter(&self, address: IpAddr, socket: OwnedFd) -> ConnectionSlot {
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        places.entered += 1;
        let number = places.entered;
        let taken = places.taken.entry(address).or_default();
        if taken.len() == UNAUTHENTICATED_CONNECTIONS_MAX
            && let Some((_, oldest)) = taken.pop_front()
        {
            // The connection may already be closed.
            let _ = shutdown(oldest, Shutdown::Both);
        }
        taken.push_back((number, socket));
        ConnectionSlot {
            address,
            number,
            places: self.0.clone(),
            is_known: AtomicBool::new(false),
            permit: OnceLock::new(),
        }
    }
}

impl ConnectionSlot {
    pub fn is_unauthenticated(&self) -> bool {
        !self.is_known.load(Ordering::Relaxed)
    }

    /// Marks the connection as authenticated. From now on it counts against `permit` instead.
    pub fn introduce(&self, permit: Option<Permit>) {
        self.permit.get_or_init(|| permit);
        if self.is_known.swap(true, Ordering::Relaxed) {
            return;
        }
        let mut places = self.places.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(taken) = places.taken.get_mut(&self.address) {
            taken.retain(|(number, _)| *number != self.number);
            if taken.is_empty() {
                places.taken.remove(&self.address);
            }
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.introduce(None);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_flood_closes_only_its_oldest_unauthenticated_connections() {
        let guests = ConnectionLimiter::default();
        let [one, other] = ["10.0.0.1", "10.0.0.2"].map(|text| text.parse().unwrap());
        let enter = |address| {
            let (mut client, server) = UnixStream::pair().unwrap();
            client.set_nonblocking(true).unwrap();
            let guest = guests.enter(address, server.into());
            let has_ended = move || match client.read(&mut [0]) {
                Err(error) => error.kind() != ErrorKind::WouldBlock,
                Ok(read) => read == 0,
            };
            (guest, has_ended)
        };
        let (known, mut known_ended) = enter(one);
        let (_elsewhere, mut elsewhere_ended) = enter(other);
        let (_oldest, mut oldest_ended) = enter(one);
        let mut flood: Vec<_> = (2..UNAUTHENTICATED_CONNECTIONS_MAX).map(|_| enter(one)).collect();
        known.introduce(None);
        // The authenticated caller's slot is free.
        flood.push(enter(one));
        assert!(!oldest_ended());
        flood.push(enter(one));
        assert!(oldest_ended() && !elsewhere_ended() && !flood[0].1());
        drop((known, _elsewhere, _oldest, flood));
        assert!(guests.0.lock().unwrap().taken.is_empty());
        assert!(known_ended(), "its socket is closed");
    }
}
