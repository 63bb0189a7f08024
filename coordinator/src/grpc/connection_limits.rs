//! Connections of callers that nobody knows yet: each address may have so many, and no more.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use rustix::net::{Shutdown, shutdown};

use super::quotas::Permit;

/// A flood from one machine leaves room for everybody else.
const GUESTS_MAX: usize = 256;

#[derive(Clone, Default)]
pub struct Guests(Arc<Mutex<Places>>);

#[derive(Debug, Default)]
struct Places {
    entered: u64,
    /// The number and the socket of each guest, the oldest first.
    taken: HashMap<IpAddr, VecDeque<(u64, OwnedFd)>>,
}

/// The place of one connection. The first call with a right frees it, and so does the end.
#[derive(Debug)]
pub struct Guest {
    address: IpAddr,
    number: u64,
    places: Arc<Mutex<Places>>,
    is_known: AtomicBool,
    permit: OnceLock<Option<Permit>>,
}

impl Guests {
    /// Takes a place for a connection. If its address has too many, the oldest one ends: callers
    /// with a right show it at once, so a flood from their own address does not lock them out.
    pub fn enter(&self, address: IpAddr, socket: OwnedFd) -> Guest {
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        places.entered += 1;
        let number = places.entered;
        let taken = places.taken.entry(address).or_default();
        if taken.len() == GUESTS_MAX
            && let Some((_, oldest)) = taken.pop_front()
        {
            // A connection that has ended by itself cannot be ended again.
            let _ = shutdown(oldest, Shutdown::Both);
        }
        taken.push_back((number, socket));
        Guest {
            address,
            number,
            places: self.0.clone(),
            is_known: AtomicBool::new(false),
            permit: OnceLock::new(),
        }
    }
}

impl Guest {
    pub fn is_stranger(&self) -> bool {
        !self.is_known.load(Ordering::Relaxed)
    }

    /// Notes that the caller has shown who it is. The connection counts against `permit` instead.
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

impl Drop for Guest {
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
    fn a_flood_ends_its_oldest_strangers_only() {
        let guests = Guests::default();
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
        let mut flood: Vec<_> = (2..GUESTS_MAX).map(|_| enter(one)).collect();
        known.introduce(None);
        // The place of the known caller is free.
        flood.push(enter(one));
        assert!(!oldest_ended());
        flood.push(enter(one));
        assert!(oldest_ended() && !elsewhere_ended() && !flood[0].1());
        drop((known, _elsewhere, _oldest, flood));
        assert!(guests.0.lock().unwrap().taken.is_empty());
        assert!(known_ended(), "its socket is closed");
    }
}
