//! Tells a coordinator that serves from one that is still starting.
//!
//! A coordinator opens its port before its storage. On a slow disk, that leaves the port silent for
//! longer than a client waits for a response.

use std::io::{self, Read};
use std::net::{Shutdown, TcpStream};

use dagmar_types::error::Error;

use super::{Address, CONNECT_TIMEOUT, connect_error, unresponsive_error};

/// Whether a server at `HOST:PORT` handles connections. Blocks for some seconds if it is silent.
pub fn is_serving(address: &str) -> bool {
    Address::parse(address).is_ok_and(|address| wait_until_serving(&address).is_ok())
}

/// Waits until a server handles connections. Connecting does not prove that, because the kernel
/// queues connections for it. So this sends an empty request, and waits for the server to hang up.
pub(super) fn wait_until_serving(address: &Address) -> Result<(), Error> {
    let probe = || {
        let stream = TcpStream::connect((&*address.host, address.port))?;
        stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        stream.shutdown(Shutdown::Write)?;
        stream.take(1).read_to_end(&mut Vec::new())
    };
    match probe() {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(unresponsive_error(address)),
        Err(error) => Err(connect_error(address, &error)),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use dagmar_types::error::Code;

    use super::*;

    /// Workers retry after this error, but exit when they are denied access.
    #[test]
    fn a_server_that_takes_too_long_to_start_is_unreachable() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address::parse(&listener.local_addr().unwrap().to_string()).unwrap();
        let error = wait_until_serving(&address).unwrap_err();
        assert_eq!(error.code, Code::Unreachable);
        assert!(error.to_string().contains("does not respond"), "{error}");
    }
}
