//! Detects whether a traced step uses the network, which normally prevents caching its result.
//! Connections between the step's own processes do not count.
//!
//! A client often starts before its server, as that of a Jupyter kernel does, and tries until the
//! server is there. So a connection that was refused does not count if the step listens on that port
//! at some time. One that may have reached somebody else's server always counts.
//!
//! Unlike the calls on files, some of these are judged by their result. The tracer then stops the
//! thread a second time, and calls [`Network::on_return`].

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dagmar_types::collections::SortedSet;

use crate::socket_diagnostics::Protocol;
use crate::sockets::Socket;
use crate::tracee::Tracee;

/// Sockets of the C library, for caches of users and hosts and for the system log, and those through
/// which NVIDIA's driver reaches its own daemons.
const SYSTEM_SOCKETS: [&str; 9] = [
    "/run/nscd",
    "/var/run/nscd",
    "/run/systemd/userdb",
    "/run/systemd/journal",
    "/run/nvidia-persistenced",
    "/var/run/nvidia-persistenced",
    "/run/nvidia-fabricmanager",
    "/var/run/nvidia-fabricmanager",
    "/tmp/nvidia-mps",
];
/// More addresses add nothing to the reason why a step is not cached.
const CONNECTIONS_MAX: usize = 100;
/// A refused connection to any further address counts as network use.
const REFUSED_MAX: usize = 4_096;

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
    connections: SortedSet<String>,
    /// The addresses on this host at which the step has found no server.
    refused: SortedSet<SocketAddr>,
    /// The inodes of the sockets that the step has bound, or on which it has listened.
    bound: HashSet<u64>,
    bound_abstract: HashSet<Vec<u8>>,
    /// The step's listening sockets, by inode.
    listeners: HashMap<u64, Server>,
    /// Has an entry for every server that the step has had.
    clients: HashMap<Server, Clients>,
    /// The calls that have begun, and whose result is needed.
    pending: HashMap<Tracee, PendingCall>,
}

/// Where the step listens for connections.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Server {
    TcpPort(u16),
    /// All other sockets, such as Unix sockets.
    Other,
}

#[derive(Default)]
struct Clients {
    /// The inodes of the step's own sockets that have connected to the server.
    own: HashSet<u64>,
    /// How many connections the server has accepted, from anybody.
    accepted: usize,
}

enum PendingCall {
    BindAbstract(Vec<u8>),
    Listen(Socket),
    Accept(Server),
    /// A TCP connection to an address on this host, which had no server when the call began.
    Connect(Socket, SocketAddr),
    ConnectToOwnUnixSocket(Socket),
}

/// Who has a server at an address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Nobody,
    Step,
    /// At least one of the sockets there is not the step's, or the kernel does not tell.
    Outsider,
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
    pub fn bind(&mut self, socket: Socket, address: Address) {
        self.bound.insert(socket.inode);
        // The call fails if somebody else has the name.
        if let Address::Abstract(name) = address {
            self.pending
                .insert(socket.thread, PendingCall::BindAbstract(name));
        }
    }

    pub fn listen(&mut self, socket: Socket) {
        // The kernel binds the socket if the step has not.
        self.bound.insert(socket.inode);
        self.pending
            .insert(socket.thread, PendingCall::Listen(socket));
    }

    pub fn accept(&mut self, socket: Socket) {
        let server = self.listeners.get(&socket.inode).unwrap_or(&Server::Other);
        self.pending
            .insert(socket.thread, PendingCall::Accept(*server));
    }

    /// Sockets with a path are files, and not handled here.
    pub fn connect(&mut self, socket: Socket, address: Address) {
        match address {
            Address::Internet(address) => self.connect_to_ip(socket, address),
            Address::Abstract(name) if self.bound_abstract.contains(&name) => {
                self.connect_to_own_unix_socket(socket);
            }
            Address::Abstract(name) => self.add(format!("@{}", name.escape_ascii())),
            Address::Other(family) => self.add(format!("an address of family {family}")),
            Address::Path(_) | Address::Local => {}
        }
    }

    pub fn connect_to_own_unix_socket(&mut self, socket: Socket) {
        self.pending
            .insert(socket.thread, PendingCall::ConnectToOwnUnixSocket(socket));
    }

    fn connect_to_ip(&mut self, socket: Socket, address: SocketAddr) {
        let name = address.to_string();
        // No answer of the kernel could take this address back.
        if self.connections.contains(&name) {
            return;
        }
        let Some(protocol) = socket.protocol() else {
            return self.add(name);
        };
        // The C library sorts addresses by connecting to them without sending anything.
        if protocol == Protocol::Udp && address.port() == 0 {
            return;
        }
        if !is_this_host(address) {
            return self.add(name);
        }

        match (self.owner(socket, protocol, address), protocol) {
            (Owner::Step, Protocol::Tcp) => {
                self.add_own_client(Server::TcpPort(address.port()), socket)
            }
            (Owner::Step, Protocol::Udp) => {}
            // A server may be just starting, or the firewall may forward the port to a container.
            (Owner::Nobody, Protocol::Tcp) => {
                self.pending
                    .insert(socket.thread, PendingCall::Connect(socket, address));
            }
            // No result tells whether a datagram has reached anybody.
            (Owner::Nobody, Protocol::Udp) | (Owner::Outsider, _) => self.add(name),
        }
    }

    pub fn awaits_return(&self, thread: Tracee) -> bool {
        self.pending.contains_key(&thread)
    }

    /// `result` is the negated error number if the call has failed.
    pub fn on_return(&mut self, thread: Tracee, result: i64) {
        let Some(call) = self.pending.remove(&thread) else {
            return;
        };
        match call {
            PendingCall::Connect(socket, address) => self.end_connect(socket, address, result),
            _ if result < 0 => {}
            PendingCall::BindAbstract(name) => {
                self.bound_abstract.insert(name);
            }
            PendingCall::Listen(socket) => {
                let server = socket
                    .listening_port()
                    .map_or(Server::Other, Server::TcpPort);
                self.listeners.insert(socket.inode, server);
                self.clients.entry(server).or_default();
            }
            PendingCall::Accept(server) => self.clients.entry(server).or_default().accepted += 1,
            PendingCall::ConnectToOwnUnixSocket(socket) => {
                self.add_own_client(Server::Other, socket)
            }
        }
    }

    /// Gives up waiting for the result of the thread's call.
    pub fn abandon_call(&mut self, thread: Tracee) {
        if let Some(PendingCall::Connect(_, address)) = self.pending.remove(&thread) {
            self.add(address.to_string());
        }
    }

    fn end_connect(&mut self, socket: Socket, address: SocketAddr, result: i64) {
        let error = i32::try_from(-result).unwrap_or_default();
        // The last two are the errors for `::1` on a host without IPv6.
        if [libc::ECONNREFUSED, libc::EADDRNOTAVAIL, libc::ENETUNREACH].contains(&error) {
            return self.add_refused(address);
        }
        let Ok(is_client) = socket.is_client_of(address.port()) else {
            return self.add(address.to_string());
        };

        // A call that does not block reports no refusal. Within one host the refusal has arrived by
        // now, and has closed the socket.
        let is_refused = error == libc::EINPROGRESS && !is_client;
        match self.owner(socket, Protocol::Tcp, address) {
            // The step's server has started during the call.
            Owner::Step => self.add_own_client(Server::TcpPort(address.port()), socket),
            Owner::Nobody if is_refused => self.add_refused(address),
            Owner::Nobody | Owner::Outsider => self.add(address.to_string()),
        }
    }

    fn owner(&self, client: Socket, protocol: Protocol, address: SocketAddr) -> Owner {
        let Ok(servers) = client.servers_at(protocol, address) else {
            return Owner::Outsider;
        };
        let mut owner = Owner::Nobody;
        for server in servers {
            if !self.bound.contains(&server.inode) {
                return Owner::Outsider;
            }
            owner = Owner::Step;
        }
        owner
    }

    fn add_own_client(&mut self, server: Server, socket: Socket) {
        self.clients
            .entry(server)
            .or_default()
            .own
            .insert(socket.inode);
    }

    fn add_refused(&mut self, address: SocketAddr) {
        if self.refused.len() < REFUSED_MAX {
            self.refused.insert(address);
        } else {
            self.add(address.to_string());
        }
    }

    fn add(&mut self, connection: String) {
        if self.connections.len() < CONNECTIONS_MAX {
            self.connections.insert(connection);
        }
    }

    /// The step's network use so far.
    pub fn connections(&self) -> SortedSet<String> {
        let mut connections = self.connections.clone();

        // The step has learned that somebody else's server is down, which can change.
        let is_foreign =
            |address: &&SocketAddr| !self.clients.contains_key(&Server::TcpPort(address.port()));
        let refused = self.refused.iter().filter(is_foreign).take(CONNECTIONS_MAX);
        connections.extend(refused.map(SocketAddr::to_string));

        // Without its result, a call may have reached anybody.
        for call in self.pending.values() {
            if let PendingCall::Connect(_, address) = call {
                connections.insert(address.to_string());
            }
        }

        let has_outsider = |clients: &Clients| clients.accepted > clients.own.len();
        if self.clients.values().any(has_outsider) {
            connections.insert("an incoming connection".to_owned());
        }
        connections
    }
}

fn is_this_host(address: SocketAddr) -> bool {
    let ip = address.ip();
    // Binding succeeds for the addresses of this host's interfaces, but also for multicast groups.
    ip.is_loopback() || (!ip.is_multicast() && UdpSocket::bind((ip, 0)).is_ok())
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn an_address_is_parsed_by_its_family() {
        let ipv6 = |ip: Ipv6Addr| [&[0, 80, 0, 0, 0, 0][..], &ip.octets()].concat();
        let internet = |text: &str| Address::Internet(text.parse().unwrap());
        let mapped = Ipv4Addr::LOCALHOST.to_ipv6_mapped();
        for (family, data, expected) in [
            (
                libc::AF_INET6,
                ipv6(Ipv6Addr::LOCALHOST),
                internet("[::1]:80"),
            ),
            (libc::AF_INET6, ipv6(mapped), internet("127.0.0.1:80")),
            (libc::AF_UNIX, b"a\0b".to_vec(), Address::Path("a".into())),
            (libc::AF_NETLINK, Vec::new(), Address::Local),
            (libc::AF_VSOCK, Vec::new(), Address::Other(40)),
        ] {
            let mut bytes = u16::try_from(family).unwrap().to_ne_bytes().to_vec();
            bytes.extend(data);
            assert_eq!(Address::parse(&bytes), Some(expected));
        }
    }

    #[test]
    fn a_multicast_group_is_not_this_host() {
        assert!(is_this_host("0.0.0.0:80".parse().unwrap()));
        assert!(!is_this_host("224.0.0.1:80".parse().unwrap()));
    }

    #[test]
    fn only_the_sockets_of_the_c_library_are_exempt() {
        assert!(is_system_socket("/run/nscd/socket".as_ref()));
        assert!(!is_system_socket("/run/docker.sock".as_ref()));
    }

    /// A firewall can forward a port on which no socket of this host listens.
    #[test]
    fn a_connection_to_a_later_port_of_the_step_counts_unless_it_was_refused() {
        let thread = Tracee(std::process::id().try_into().unwrap());
        let unlisted = UnixDatagram::unbound().unwrap();
        let socket = Socket::of(thread, unlisted.as_raw_fd()).unwrap();
        for (result, count) in [
            (Some(-libc::ECONNREFUSED), 0),
            (Some(-libc::EINPROGRESS), 0),
            (Some(0), 1),
            (None, 1),
        ] {
            let mut network = Network::default();
            network.clients.entry(Server::TcpPort(1)).or_default();
            let call = PendingCall::Connect(socket, "127.0.0.1:1".parse().unwrap());
            network.pending.insert(thread, call);
            match result {
                Some(result) => network.on_return(thread, result.into()),
                None => network.abandon_call(thread),
            }
            assert!(!network.awaits_return(thread));
            assert_eq!(network.connections().len(), count, "{result:?}");
        }
    }
}
