//! Which connections leave a step. Its processes may talk to each other freely.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsStr;
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::tracee::Tracee;

/// Sockets of the C library: caches of users and hosts, and the system log.
const SYSTEM_SOCKETS: [&str; 4] = [
    "/run/nscd",
    "/var/run/nscd",
    "/run/systemd/userdb",
    "/run/systemd/journal",
];
/// More addresses add nothing to the reason why a step is not cached.
const CONNECTIONS_MAX: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    Internet(SocketAddr),
    Path(PathBuf),
    /// A Unix socket in the abstract namespace.
    Abstract(Vec<u8>),
    /// The kernel, or no address at all.
    Local,
    /// An address of another family, with the number of that family.
    Other(u16),
}

#[derive(Default)]
pub struct Network {
    connections: BTreeSet<String>,
    /// The inodes of the step's bound internet sockets.
    bound: HashSet<u64>,
    bound_abstract: HashSet<Vec<u8>>,
    has_accepted: bool,
    has_connected_to_itself: bool,
}

impl Address {
    /// Parses a `struct sockaddr`.
    pub fn parse(bytes: &[u8]) -> Option<Address> {
        let (family, data) = bytes.split_first_chunk()?;
        let family = u16::from_ne_bytes(*family);
        let port = || data.first_chunk().copied().map(u16::from_be_bytes);
        Some(match i32::from(family) {
            libc::AF_INET => {
                // The address follows the two bytes of the port.
                let ip = Ipv4Addr::from(*data.get(2..)?.first_chunk::<4>()?);
                Address::Internet((ip, port()?).into())
            }
            libc::AF_INET6 => {
                // The address follows the port and four bytes of flow information.
                let ip = Ipv6Addr::from(*data.get(6..)?.first_chunk::<16>()?);
                Address::Internet((ip.to_canonical(), port()?).into())
            }
            libc::AF_UNIX => match data.split_first()? {
                (0, name) => Address::Abstract(name.to_vec()),
                _ => {
                    let until_nul = data.split(|byte| *byte == 0).next()?;
                    Address::Path(OsStr::from_bytes(until_nul).into())
                }
            },
            libc::AF_UNSPEC | libc::AF_NETLINK | libc::AF_ALG => Address::Local,
            _ => Address::Other(family),
        })
    }
}

pub fn is_system_socket(path: &Path) -> bool {
    SYSTEM_SOCKETS.iter().any(|socket| path.starts_with(socket))
}

impl Network {
    pub fn bind(&mut self, thread: Tracee, socket: i32, address: Address) {
        match address {
            Address::Internet(_) => self.bound.extend(inode_of(thread, socket)),
            Address::Abstract(name) => {
                self.bound_abstract.insert(name);
            }
            _ => {}
        }
    }

    pub fn accept(&mut self, thread: Tracee, socket: i32) {
        self.has_accepted |=
            inode_of(thread, socket).is_some_and(|inode| self.bound.contains(&inode));
    }

    /// Sockets with a path are files, and not handled here.
    pub fn connect(&mut self, thread: Tracee, address: Address) {
        let name = match address {
            // The C library sorts addresses by connecting to them without sending anything.
            Address::Internet(address) if address.port() == 0 => return,
            Address::Internet(address) if self.is_own(thread, address) => {
                self.has_connected_to_itself = true;
                return;
            }
            Address::Internet(address) => address.to_string(),
            Address::Abstract(name) if self.bound_abstract.contains(&name) => return,
            Address::Abstract(name) => format!("@{}", name.escape_ascii()),
            Address::Other(family) => format!("an address of family {family}"),
            Address::Path(_) | Address::Local => return,
        };
        if self.connections.len() < CONNECTIONS_MAX {
            self.connections.insert(name);
        }
    }

    /// Whether one of the step's sockets is bound to this address. The kernel may have chosen the
    /// port, so the socket is looked up in /proc.
    fn is_own(&self, thread: Tracee, address: SocketAddr) -> bool {
        if self.bound.is_empty() {
            return false;
        }
        // Binding succeeds only for an address of one of this host's interfaces.
        let is_this_host = address.ip().is_loopback() || UdpSocket::bind((address.ip(), 0)).is_ok();
        if !is_this_host {
            return false;
        }

        let port = format!(":{:04X}", address.port());
        for table in ["net/tcp", "net/tcp6", "net/udp", "net/udp6"] {
            if let Ok(text) = fs::read_to_string(thread.proc_path(table))
                && text.lines().any(|line| self.is_own_socket(line, &port))
            {
                return true;
            }
        }
        false
    }

    /// Whether a line of a socket table in /proc has one of the step's sockets on this port.
    fn is_own_socket(&self, line: &str, port: &str) -> bool {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (Some(local_address), Some(inode)) = (fields.get(1), fields.get(9)) else {
            return false;
        };
        local_address.ends_with(port)
            && inode.parse().is_ok_and(|inode| self.bound.contains(&inode))
    }

    pub fn connections(&self) -> BTreeSet<String> {
        let mut connections = self.connections.clone();
        // The peer of an `accept` is not known. If the step never connected to itself, assume that
        // the peer is outside.
        if self.has_accepted && !self.has_connected_to_itself {
            connections.insert("an incoming connection".to_owned());
        }
        connections
    }
}

fn inode_of(thread: Tracee, socket: i32) -> Option<u64> {
    thread
        .descriptor(socket)
        .ok()?
        .to_str()?
        .strip_prefix("socket:[")?
        .strip_suffix(']')?
        .parse()
        .ok()
}
