//! The addresses of a cluster's coordinators, for failover.
//!
//! A client starts with the addresses that the user has given, and adds those that it learns from
//! the cluster. The one that last responded moves to the front, so that it is tried first.

use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use dagmar_types::error::Error;

use super::Address;
use super::address::HTTPS_PREFIX;

/// The addresses of one cluster, in the order in which to try them. Clones share the list.
#[derive(Clone, Debug)]
pub struct AddressList {
    addresses: Arc<Mutex<Vec<Address>>>,
    source: Option<IpAddr>,
}

impl AddressList {
    fn new(addresses: Vec<Address>) -> AddressList {
        AddressList {
            addresses: Arc::new(Mutex::new(addresses)),
            source: None,
        }
    }

    /// Makes TLS connections to the coordinators start from this address of the local machine.
    pub fn with_source(self, source: IpAddr) -> AddressList {
        AddressList {
            source: Some(source),
            ..self
        }
    }

    pub(super) fn source(&self) -> Option<IpAddr> {
        self.source
    }

    /// A separate list with one address, and the same source.
    pub(super) fn only(&self, address: &Address) -> AddressList {
        AddressList {
            source: self.source,
            ..address.clone().into()
        }
    }

    /// Parses a comma-separated list of addresses.
    pub fn parse(text: &str) -> Result<AddressList, Error> {
        let list = text.split(',').map(|part| Address::parse(part.trim()));
        list.collect::<Result<_, _>>().map(AddressList::new)
    }

    /// Parses what a client can connect to: a list of addresses, or one `https://` URL.
    pub fn parse_target(text: &str) -> Result<AddressList, Error> {
        if text.contains(',') && !text.trim_start().starts_with(HTTPS_PREFIX) {
            return AddressList::parse(text);
        }
        Address::parse_target(text.trim()).map(AddressList::from)
    }

    /// The address to try first.
    pub fn first(&self) -> Address {
        // The list is never empty: it starts with at least one address, and only grows.
        self.lock()[0].clone()
    }

    /// All addresses, in the format of [`AddressList::parse`].
    pub fn to_comma_separated(&self) -> String {
        let list: Vec<String> = self.all().iter().map(Address::to_string).collect();
        list.join(",")
    }

    pub fn all(&self) -> Vec<Address> {
        self.lock().clone()
    }

    /// Moves an address to the front, because it has responded or is the leader's.
    pub fn prefer(&self, address: &Address) {
        let mut list = self.lock();
        list.retain(|known| known != address);
        list.insert(0, address.clone());
    }

    /// Appends the addresses that are not known yet.
    pub fn extend(&self, addresses: impl IntoIterator<Item = Address>) {
        let mut list = self.lock();
        for address in addresses {
            if !list.contains(&address) {
                list.push(address);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Address>> {
        self.addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<Address> for AddressList {
    fn from(address: Address) -> Self {
        AddressList::new(vec![address])
    }
}

/// Shows the address to try first.
impl fmt::Display for AddressList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_preferred_address_is_tried_first() {
        let addresses = AddressList::parse("c1, c2:7,c3").unwrap();
        let joined = || {
            addresses
                .all()
                .iter()
                .map(Address::to_string)
                .collect::<Vec<_>>()
                .join(" ")
        };

        assert_eq!(joined(), "c1:7420 c2:7 c3:7420");
        addresses.prefer(&Address::parse("c3").unwrap());
        addresses.extend([Address::parse("c1").unwrap(), Address::parse("c4").unwrap()]);
        assert_eq!(joined(), "c3:7420 c1:7420 c2:7 c4:7420");
        assert_eq!(addresses.to_string(), "c3:7420");
        assert!(AddressList::parse("c1,,c2").is_err() && AddressList::parse("").is_err());
    }
}
