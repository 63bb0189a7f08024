//! Lets the processes of a distributed step (one with `nodes`) find each other.
//!
//! The worker of rank 0 reserves a port with [`HostAddress::reserve_port`]. Every rank then gets
//! that address in the environment variables that PyTorch reads.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};

use dagmar_supervisor::variables::Variables;
use dagmar_types::graph::GPUS;
use dagmar_types::lease::StartTrial;

/// Tells the Python runtime to ignore what the function returns, because rank 0 gives the result.
pub const IGNORE_RESULT: &str = "DAGMAR_IGNORE_RESULT";

/// An address that is reserved for documentation, so that the route to it is the default route.
const ANY_REMOTE_HOST: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), 9);

/// `init_process_group()` reads the plain names. `torchrun` takes those with `PET_` as the defaults
/// of its options, and overwrites the plain ones for the processes that it starts.
const VARIABLES: [(&str, Content); 13] = [
    ("MASTER_ADDR", Content::Host),
    ("MASTER_PORT", Content::Port),
    ("RANK", Content::Rank),
    ("NODE_RANK", Content::Rank),
    ("WORLD_SIZE", Content::Nodes),
    ("NNODES", Content::Nodes),
    ("LOCAL_RANK", Content::Constant("0")),
    ("LOCAL_WORLD_SIZE", Content::Constant("1")),
    ("PET_MASTER_ADDR", Content::Host),
    ("PET_MASTER_PORT", Content::Port),
    ("PET_NODE_RANK", Content::Rank),
    ("PET_NNODES", Content::Nodes),
    ("PET_NPROC_PER_NODE", Content::ProcessesPerNode),
];

#[derive(Clone, Copy)]
enum Content {
    Host,
    Port,
    Rank,
    Nodes,
    ProcessesPerNode,
    Constant(&'static str),
}

pub fn variable_names() -> impl Iterator<Item = &'static str> {
    VARIABLES.into_iter().map(|(name, _)| name)
}

/// Adds the variables of a rank, except those that its step sets. Other trials get none.
pub fn add_variables(start: &StartTrial, variables: &mut Variables) {
    let Some(rank) = start.rank else { return };
    let Some(address) = rank.address else { return };
    let task = &start.task;

    for (name, content) in VARIABLES {
        if task.environment.env.iter().any(|(own, _)| own == name) {
            continue;
        }
        let value = match content {
            Content::Host => address.ip().to_string(),
            Content::Port => address.port().to_string(),
            Content::Rank => rank.index.to_string(),
            Content::Nodes => rank.count.to_string(),
            Content::ProcessesPerNode => task.placement.whole_amount(GPUS).max(1).to_string(),
            Content::Constant(text) => text.to_owned(),
        };
        variables.set(name, value.as_bytes());
    }
    if !start.gives_result() {
        variables.set(IGNORE_RESULT, b"1");
    }
}

/// How a worker finds the address at which other workers reach it.
#[derive(Clone, Debug)]
pub enum HostAddress {
    Fixed(IpAddr),
    /// The address from which it reaches one of these hosts, which are its coordinators.
    Towards(Vec<String>),
}

/// A port that no other process can take until this is dropped.
#[derive(Debug)]
pub struct ReservedPort {
    pub address: SocketAddr,
    _listener: TcpListener,
}

impl HostAddress {
    pub const LOOPBACK: HostAddress = HostAddress::Fixed(IpAddr::V4(Ipv4Addr::LOCALHOST));

    pub fn reserve_port(&self) -> io::Result<ReservedPort> {
        let host = self.resolve();
        // PyTorch listens on all interfaces, so the port has to be free on each of them.
        let listener = TcpListener::bind(any_port_like(host))?;
        Ok(ReservedPort {
            address: SocketAddr::new(host, listener.local_addr()?.port()),
            _listener: listener,
        })
    }

    fn resolve(&self) -> IpAddr {
        let coordinators = match self {
            HostAddress::Fixed(address) => return *address,
            HostAddress::Towards(coordinators) => coordinators,
        };
        let peers = coordinators.iter().flat_map(|host| {
            let resolved = (host.as_str(), ANY_REMOTE_HOST.port()).to_socket_addrs();
            resolved.unwrap_or_default()
        });

        // A worker on the host of its coordinator may have joined over loopback, which is of no use
        // to other hosts. It takes the address of its default route instead, if it has one.
        peers
            .chain([ANY_REMOTE_HOST])
            .filter_map(|peer| source_address(peer).ok())
            .find(|address| !address.is_loopback())
            .unwrap_or(Ipv4Addr::LOCALHOST.into())
    }
}

/// Asks the kernel for its route to `peer`. Connecting a UDP socket sends no packet.
fn source_address(peer: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(any_port_like(peer.ip()))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

/// Any port on all interfaces, with the IP version of `address`.
fn any_port_like(address: IpAddr) -> SocketAddr {
    match address {
        IpAddr::V4(_) => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0),
        IpAddr::V6(_) => SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), 0),
    }
}
