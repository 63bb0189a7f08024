//! The addresses of a cluster's coordinators, for failover.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use dagmar_common::error::Error;

use super::Address;

/// The addresses of one cluster, in the order in which to try them. Clones share the list.
#[derive(Clone, Debug)]
pub struct Places(Arc<Mutex<Vec<Address>>>);

impl Places {
    /// Parses a comma-separated list of addresses.
    pub fn parse(text: &str) -> Result<Places, Error> {
        let all = text.split(',').map(|part| Address::parse(part.trim()));
        all.collect::<Result<_, _>>().map(|all| Places(Arc::new(Mutex::new(all))))
    }

    /// The address to try first.
    pub fn first(&self) -> Address {
        // The list is never empty: it starts with at least one address, and only grows.
        self.lock()[0].clone()
    }

    /// All addresses, in the format of [`Places::parse`].
    pub fn list(&self) -> String {
        let all: Vec<String> = self.all().iter().map(Address::to_string).collect();
        all.join(",")
    }

    pub fn all(&self) -> Vec<Address> {
        self.lock().clone()
    }

    /// Moves an address to the front, because it has responded or is the leader's.
    pub fn prefer(&self, address: &Address) {
        let mut all = self.lock();
        all.retain(|known| known != address);
        all.insert(0, address.clone());
    }

    /// Appends the addresses that are not known yet.
    pub fn learn(&self, addresses: impl IntoIterator<Item = Address>) {
        let mut all = self.lock();
        for address in addresses {
            if !all.contains(&address) {
                all.push(address);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Address>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<Address> for Places {
    fn from(address: Address) -> Self {
        Places(Arc::new(Mutex::new(vec![address])))
    }
}

/// Shows the address to try first.
impl fmt::Display for Places {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_one_that_answered_is_tried_first() {
        let places = Places::parse("c1, c2:7,c3").unwrap();
        let spelled = || places.all().iter().map(Address::to_string).collect::<Vec<_>>().join(" ");
        assert_eq!(spelled(), "c1:7420 c2:7 c3:7420");
        places.prefer(&Address::parse("c3").unwrap());
        places.learn([Address::parse("c1").unwrap(), Address::parse("c4").unwrap()]);
        assert_eq!(spelled(), "c3:7420 c1:7420 c2:7 c4:7420");
        assert_eq!(places.to_string(), "c3:7420");
        assert!(Places::parse("c1,,c2").is_err() && Places::parse("").is_err());
    }
}
