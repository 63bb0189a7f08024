//! What the kernel tells about the sockets of a traced thread, and about the others on its host.
//!
//! `network` uses this to find out whose server is behind an address.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use libc::c_int;

use crate::socket_diagnostics::{ANY_PORT, FoundSocket, Protocol, Query};
use crate::tracee::Tracee;

/// A socket on which a thread is making a call.
#[derive(Clone, Copy)]
pub struct Socket {
    pub(crate) thread: Tracee,
    descriptor: c_int,
    /// Identifies the socket in all processes.
    pub(crate) inode: u64,
}

impl Socket {
    pub fn of(thread: Tracee, descriptor: c_int) -> io::Result<Socket> {
        let target = thread.descriptor(descriptor)?;
        let inode = target
            .to_str()
            .and_then(|text| {
                text.strip_prefix("socket:[")?
                    .strip_suffix(']')?
                    .parse()
                    .ok()
            })
            .ok_or_else(|| io::Error::from_raw_os_error(libc::ENOTSOCK))?;
        Ok(Socket {
            thread,
            descriptor,
            inode,
        })
    }

    /// None for any other protocol, and if the kernel does not tell.
    pub fn protocol(self) -> Option<Protocol> {
        let path = self.thread.proc_path(&format!("fd/{}", self.descriptor));
        let mut name = [0; 32];
        let length = rustix::fs::getxattr(path, "system.sockprotoname", &mut name[..]).ok()?;
        match name[..length].strip_suffix(b"\0")? {
            b"TCP" | b"TCPv6" | b"MPTCP" | b"MPTCPv6" => Some(Protocol::Tcp),
            b"UDP" | b"UDPv6" => Some(Protocol::Udp),
            _ => None,
        }
    }

    /// The port on which it listens, which the kernel may have chosen.
    pub fn listening_port(self) -> Option<u16> {
        let servers = self.find(Query::servers(self.protocol()?, ANY_PORT)).ok()?;
        let server = servers.iter().find(|server| server.inode == self.inode)?;
        Some(server.local.port())
    }

    /// Whether it is connecting or connected to a TCP port.
    pub fn is_client_of(self, port: u16) -> io::Result<bool> {
        let clients = self.find(Query::clients(port))?;
        Ok(clients.iter().any(|client| client.inode == self.inode))
    }

    /// The sockets that may receive what this one sends to an address of this host.
    pub fn servers_at(
        self,
        protocol: Protocol,
        address: SocketAddr,
    ) -> io::Result<Vec<FoundSocket>> {
        let mut servers = self.find(Query::servers(protocol, address.port()))?;
        servers.retain(|server| serves(server.local, address));
        Ok(servers)
    }

    /// Fails if the thread is in another network namespace, which a query cannot see.
    fn find(self, query: Query) -> io::Result<Vec<FoundSocket>> {
        if fs::read_link(self.thread.proc_path("ns/net"))? != fs::read_link("/proc/self/ns/net")? {
            return Err(ErrorKind::Unsupported.into());
        }
        query.run()
    }
}

fn serves(server: SocketAddr, destination: SocketAddr) -> bool {
    let ip = server.ip();
    // A server on `::` can take IPv4 too, but one on `0.0.0.0` takes no IPv6.
    let is_wildcard = ip.is_unspecified() && (ip.is_ipv6() || destination.is_ipv4());
    // As a destination, the unspecified address stands for this host.
    let has_ip = is_wildcard || ip == destination.ip() || destination.ip().is_unspecified();
    server.port() == destination.port() && has_ip
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_takes_its_port_on_the_addresses_that_it_covers() {
        for (server, destination, expected) in [
            ("127.0.0.1:80", "127.0.0.1:80", true),
            ("127.0.0.1:80", "127.0.0.1:81", false),
            ("127.0.0.1:80", "127.0.0.2:80", false),
            ("127.0.0.1:80", "0.0.0.0:80", true),
            ("0.0.0.0:80", "127.0.0.2:80", true),
            ("0.0.0.0:80", "[::1]:80", false),
            ("[::]:80", "[::1]:80", true),
            ("[::]:80", "127.0.0.1:80", true),
        ] {
            assert_eq!(
                serves(server.parse().unwrap(), destination.parse().unwrap()),
                expected,
                "{server} for {destination}"
            );
        }
    }
}
