//! What /proc tells about the sockets of a traced thread, and about the others on its host.
//!
//! `network` uses this to find out whose server is behind an address.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use libc::c_int;

use crate::tracee::Tracee;

/// `TCP_LISTEN`, as the kernel's tables show it.
const LISTENING: &str = "0A";

/// A socket on which a thread is making a call.
#[derive(Clone, Copy)]
pub struct Socket {
    pub thread: Tracee,
    descriptor: c_int,
    /// Identifies the socket in all processes.
    pub inode: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// A line of a table such as /proc/net/tcp.
pub struct TableEntry {
    pub local: SocketAddr,
    pub inode: u64,
    /// Whether the socket takes new connections, or datagrams.
    is_server: bool,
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
}

/// All sockets of a protocol in the thread's network namespace. A TCP socket is listed only while
/// it is listening, connecting or connected.
pub fn table(thread: Tracee, protocol: Protocol) -> io::Result<Vec<TableEntry>> {
    let name = match protocol {
        Protocol::Tcp => "net/tcp",
        Protocol::Udp => "net/udp",
    };
    let ipv4 = fs::read_to_string(thread.proc_path(name))?;
    let ipv6 = match fs::read_to_string(thread.proc_path(&format!("{name}6"))) {
        // The kernel has no IPv6.
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text?,
    };

    // The first line of each table has the names of the columns.
    let lines = ipv4.lines().skip(1).chain(ipv6.lines().skip(1));
    lines
        .map(|line| TableEntry::parse(line, protocol).ok_or_else(|| ErrorKind::InvalidData.into()))
        .collect()
}

impl TableEntry {
    fn parse(line: &str, protocol: Protocol) -> Option<TableEntry> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (ip, port) = fields.get(1)?.split_once(':')?;
        Some(TableEntry {
            local: SocketAddr::new(parse_ip(ip)?, u16::from_str_radix(port, 16).ok()?),
            inode: fields.get(9)?.parse().ok()?,
            is_server: protocol == Protocol::Udp || *fields.get(3)? == LISTENING,
        })
    }

    /// Whether this socket may receive what is sent to an address of this host.
    pub fn serves(&self, address: SocketAddr) -> bool {
        let ip = self.local.ip();
        // A server on `::` can take IPv4 too, but one on `0.0.0.0` takes no IPv6.
        let is_wildcard = ip.is_unspecified() && (ip.is_ipv6() || address.is_ipv4());
        // As a destination, the unspecified address stands for this host.
        let has_ip = is_wildcard || ip == address.ip() || address.ip().is_unspecified();
        self.is_server && self.local.port() == address.port() && has_ip
    }
}

/// The tables show an address as words of 32 bits, in the byte order of the machine.
fn parse_ip(hex: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for start in (0..hex.len()).step_by(8) {
        let word = u32::from_str_radix(hex.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    match bytes.first_chunk::<16>() {
        Some(ipv6) => Some(Ipv6Addr::from(*ipv6).to_canonical()),
        None => Some(IpAddr::from(*bytes.first_chunk::<4>()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_takes_its_port_on_the_addresses_that_it_covers() {
        let any_ipv6 = "00000000000000000000000000000000";
        let mapped = "0000000000000000FFFF00000100007F";
        let established = "01";
        for (ip, state, destination, expected) in [
            ("0100007F", LISTENING, "127.0.0.1:80", true),
            ("0100007F", established, "127.0.0.1:80", false),
            ("0100007F", LISTENING, "127.0.0.1:81", false),
            ("0100007F", LISTENING, "127.0.0.2:80", false),
            ("0100007F", LISTENING, "0.0.0.0:80", true),
            ("00000000", LISTENING, "127.0.0.2:80", true),
            ("00000000", LISTENING, "[::1]:80", false),
            (any_ipv6, LISTENING, "[::1]:80", true),
            (any_ipv6, LISTENING, "127.0.0.1:80", true),
            (mapped, LISTENING, "127.0.0.1:80", true),
        ] {
            let line = format!("0: {ip}:0050 00000000:0000 {state} 0:0 0:0 0 1000 0 77 1");
            let entry = TableEntry::parse(&line, Protocol::Tcp).unwrap();
            assert_eq!(entry.inode, 77);
            assert_eq!(
                entry.serves(destination.parse().unwrap()),
                expected,
                "{line} for {destination}"
            );
        }
    }
}
