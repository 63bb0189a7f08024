//! Looks up sockets with `sock_diag(7)`, the interface that `ss` uses.
//!
//! The kernel selects the sockets, so the answer is short even on a host with many connections.
//! That matters because all traced threads wait while the tracer reads it.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use libc::c_int;
use rustix::io::retry_on_intr;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, netlink};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const HEADER_BYTES: usize = size_of::<libc::nlmsghdr>();
/// A header and a `struct inet_diag_req_v2`.
const REQUEST_BYTES: usize = HEADER_BYTES + 56;
/// The kernel sends no larger datagram.
const DATAGRAM_BYTES_MAX: usize = 32 << 10;

// Sets of states have one bit for each value of the kernel's `TCP_*` enumeration.
const ALL_STATES: u32 = (1 << 12) - 1;
const TIME_WAIT: u32 = 1 << 6;
const CLOSED: u32 = 1 << 7;
const LISTENING: u32 = 1 << 10;

pub const ANY_PORT: u16 = 0;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// Selects sockets in the network namespace of this process.
pub struct Query {
    protocol: Protocol,
    states: u32,
    local_port: u16,
    remote_port: u16,
}

#[derive(Debug, PartialEq, Eq)]
pub struct FoundSocket {
    pub(crate) local: SocketAddr,
    pub(crate) inode: u64,
}

impl Query {
    /// The sockets that take new connections, or datagrams, at a port.
    pub fn servers(protocol: Protocol, port: u16) -> Query {
        let states = match protocol {
            Protocol::Tcp => LISTENING,
            Protocol::Udp => ALL_STATES,
        };
        Query {
            protocol,
            states,
            local_port: port,
            remote_port: ANY_PORT,
        }
    }

    /// The TCP sockets that are connecting or connected to a port.
    pub fn clients(port: u16) -> Query {
        Query {
            protocol: Protocol::Tcp,
            states: ALL_STATES & !(LISTENING | CLOSED | TIME_WAIT),
            local_port: ANY_PORT,
            remote_port: port,
        }
    }

    pub fn run(&self) -> io::Result<Vec<FoundSocket>> {
        let kernel = net::socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            Some(netlink::SOCK_DIAG),
        )?;
        let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
        let mut found = Vec::new();

        for family in [libc::AF_INET, libc::AF_INET6] {
            retry_on_intr(|| rustix::io::write(&kernel, &self.encode(family)))?;
            loop {
                let length = retry_on_intr(|| rustix::io::read(&kernel, &mut datagram[..]))?;
                if decode_messages(&datagram[..length], &mut found)? == Answer::Complete {
                    break;
                }
            }
        }
        Ok(found)
    }

    fn encode(&self, family: c_int) -> Vec<u8> {
        let flags = (libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16;
        let protocol = match self.protocol {
            Protocol::Tcp => libc::IPPROTO_TCP,
            Protocol::Udp => libc::IPPROTO_UDP,
        };

        let mut request = Vec::new();
        request.extend((REQUEST_BYTES as u32).to_ne_bytes());
        request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
        request.extend(flags.to_ne_bytes());
        request.resize(HEADER_BYTES, 0);

        // The zeroes ask for no extensions, and pad.
        request.extend([family as u8, protocol as u8, 0, 0]);
        request.extend(self.states.to_ne_bytes());
        request.extend(self.local_port.to_be_bytes());
        request.extend(self.remote_port.to_be_bytes());
        request.resize(REQUEST_BYTES, 0);
        request
    }
}

#[derive(PartialEq, Eq)]
enum Answer {
    Partial,
    Complete,
}

fn decode_messages(mut datagram: &[u8], found: &mut Vec<FoundSocket>) -> io::Result<Answer> {
    while !datagram.is_empty() {
        // The header begins with these two fields.
        let length = u32::from_ne_bytes(field(datagram, 0)?) as usize;
        let kind = u16::from_ne_bytes(field(datagram, 4)?);
        let body = datagram.get(HEADER_BYTES..length);
        let body = body.ok_or(ErrorKind::InvalidData)?;

        // Both can carry an error, as when the kernel lacks the module for the protocol.
        if [libc::NLMSG_DONE, libc::NLMSG_ERROR].contains(&kind.into()) {
            return match i32::from_ne_bytes(field(body, 0)?) {
                0 => Ok(Answer::Complete),
                error => Err(io::Error::from_raw_os_error(-error)),
            };
        }
        found.push(decode_socket(body)?);

        let padded_length = length.next_multiple_of(4);
        datagram = datagram.get(padded_length..).unwrap_or_default();
    }
    Ok(Answer::Partial)
}

/// Decodes a `struct inet_diag_msg`.
fn decode_socket(message: &[u8]) -> io::Result<FoundSocket> {
    const PORT_OFFSET: usize = 4;
    const IP_OFFSET: usize = 8;
    const INODE_OFFSET: usize = 68;

    let [family] = field(message, 0)?;
    let ip = if c_int::from(family) == libc::AF_INET {
        IpAddr::from(field::<4>(message, IP_OFFSET)?)
    } else {
        Ipv6Addr::from(field::<16>(message, IP_OFFSET)?).to_canonical()
    };
    Ok(FoundSocket {
        local: SocketAddr::new(ip, u16::from_be_bytes(field(message, PORT_OFFSET)?)),
        inode: u32::from_ne_bytes(field(message, INODE_OFFSET)?).into(),
    })
}

fn field<const LENGTH: usize>(bytes: &[u8], offset: usize) -> io::Result<[u8; LENGTH]> {
    let field = bytes.get(offset..).and_then(|rest| rest.first_chunk());
    field.copied().ok_or_else(|| ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::fd::AsFd;

    use super::*;

    fn describe(socket: impl AsFd) -> FoundSocket {
        let local = SocketAddr::try_from(net::getsockname(&socket).unwrap()).unwrap();
        FoundSocket {
            local: SocketAddr::new(local.ip().to_canonical(), local.port()),
            inode: rustix::fs::fstat(&socket).unwrap().st_ino,
        }
    }

    fn finds(query: Query, socket: impl AsFd) -> bool {
        query.run().unwrap().contains(&describe(socket))
    }

    #[test]
    fn only_the_selected_sockets_are_returned() {
        let mut addresses = vec!["127.0.0.1:0"];
        if TcpListener::bind("[::1]:0").is_ok() {
            addresses.extend(["[::1]:0", "[::ffff:127.0.0.1]:0"]);
        }
        for address in addresses {
            let server = TcpListener::bind(address).unwrap();
            let client = TcpStream::connect(server.local_addr().unwrap()).unwrap();
            let (accepted, _) = server.accept().unwrap();
            let other = TcpListener::bind(address).unwrap();
            let port = server.local_addr().unwrap().port();

            assert!(finds(Query::servers(Protocol::Tcp, port), &server));
            assert!(!finds(Query::servers(Protocol::Tcp, port), &accepted));
            assert!(!finds(Query::servers(Protocol::Tcp, port), &other));
            assert!(finds(Query::clients(port), &client));
            assert!(!finds(Query::clients(port), &accepted));
        }
    }

    #[test]
    fn an_answer_can_span_several_datagrams() {
        let bind = |_| UdpSocket::bind("127.0.0.1:0").unwrap();
        let sockets: Vec<_> = (0..500).map(bind).collect();
        let found = Query::servers(Protocol::Udp, ANY_PORT).run().unwrap();
        for socket in &sockets {
            assert!(found.contains(&describe(socket)));
        }
    }
}
