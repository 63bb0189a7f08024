//! The addresses on which the daemon listens, and the address that it advertises.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use dagmar_api::client::connection::{Address, DEFAULT_PORT};
use dagmar_types::error::{Code, Error, describe_io_error};

use super::CoordinatorArguments;

/// Reserved for documentation (RFC 5737), so only the default route leads to it.
const REMOTE_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

/// Listens on the address, and also on loopback, where local clients look for the coordinator. The
/// returned address has the port that the kernel chose, if port 0 was requested.
pub(super) fn listen(address: SocketAddr) -> Result<(SocketAddr, Vec<TcpListener>), Error> {
    let first = bind(address)?;
    let address = first
        .local_addr()
        .map_err(|error| listen_error(address, &error))?;
    let mut listeners = vec![first];
    if !address.ip().is_unspecified() && !address.ip().is_loopback() {
        listeners.push(bind(SocketAddr::from((
            Ipv4Addr::LOCALHOST,
            address.port(),
        )))?);
    }
    Ok((address, listeners))
}

fn bind(address: SocketAddr) -> Result<TcpListener, Error> {
    TcpListener::bind(address).map_err(|error| listen_error(address, &error))
}

/// The URL at which the readers of an alert find the web UI.
pub(super) fn ui_url(arguments: &CoordinatorArguments, address: SocketAddr) -> String {
    if let Some(url) = &arguments.ui_url {
        return url.as_str().to_owned();
    }
    // Plain HTTP is served only on loopback.
    let external = external_address(arguments.advertise.as_ref(), address);
    external.map_or_else(
        || format!("http://{address}"),
        |external| format!("https://{external}"),
    )
}

/// The address for other machines; `None` if only this machine is served.
pub(super) fn external_address(
    advertised: Option<&Address>,
    address: SocketAddr,
) -> Option<String> {
    if let Some(advertised) = advertised {
        return Some(advertised.to_string());
    }
    if address.ip().is_loopback() {
        return None;
    }
    if !address.ip().is_unspecified() {
        return Some(address.to_string());
    }

    // The daemon listens on all interfaces, so guess the one that other machines use.
    let host = default_route_source()
        .map(|address| address.ip().to_string())
        .unwrap_or_else(|_| dagmar_daemon::host_name());
    Some(format!("{host}:{}", address.port()))
}

/// This machine's address on its default route.
fn default_route_source() -> io::Result<SocketAddr> {
    // Connecting a UDP socket sends nothing; it only makes the kernel choose a source address.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((REMOTE_ADDRESS, DEFAULT_PORT))?;
    socket.local_addr()
}

pub(super) fn listen_error(address: SocketAddr, cause: &io::Error) -> Error {
    let error = Error::new(Code::Unreachable, format!("cannot listen on {address}"))
        .with_detail(describe_io_error(cause));
    match cause.kind() {
        io::ErrorKind::AddrInUse => error.with_help("choose another port with --listen"),
        io::ErrorKind::PermissionDenied => {
            error.with_help("choose a port above 1023 with --listen")
        }
        io::ErrorKind::AddrNotAvailable => error.with_help(format!(
            "--listen 0.0.0.0:{}    listens on all addresses of this machine",
            address.port()
        )),
        _ => error,
    }
}
