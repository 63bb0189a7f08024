//! Authenticates callers on a coordinator's own machine.
//!
//! The coordinator writes a secret token to a file that only its user can read. Clients send it in
//! the `authorization` header. It is not encrypted on the way, so it is only ever sent to a
//! loopback address.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use aws_lc_rs::hmac;
use dagmar_types::error::{Code, Error};
use tonic::codegen::http::HeaderValue;

use super::probe::wait_until_serving;
use super::{Address, TOKEN_FILE_VARIABLE, runtime_directory};

/// The size limit of a token file.
const TEXT_BYTES_MAX: u64 = 64 << 10;

/// The bearer token of a coordinator's local callers.
#[derive(Clone, PartialEq, Eq)]
pub struct LocalToken(HeaderValue);

impl fmt::Debug for LocalToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token")
    }
}

impl LocalToken {
    /// A token of visible ASCII characters; None for anything else.
    pub fn new(text: &str) -> Option<LocalToken> {
        bearer_header(text.trim()).map(LocalToken)
    }

    pub fn read(path: &Path) -> Result<LocalToken, Error> {
        LocalToken::new(&read_text(path)?).ok_or_else(|| {
            Error::new(
                Code::Forbidden,
                format!("{} does not contain a token", path.display()),
            )
            .with_help("use the `token` file in the coordinator's data directory")
        })
    }

    /// The token that a coordinator on this machine has written for its own user. It is for callers
    /// without a [`GivenToken`](super::GivenToken).
    pub fn discover(address: &Address) -> Result<LocalToken, Error> {
        LocalToken::check_address(address)?;
        let path = token_file(address.port)?;
        if path.exists() {
            return LocalToken::read(&path);
        }

        // A coordinator writes the file after it has opened its port, and before it serves.
        wait_until_serving(address)?;
        if path.exists() {
            return LocalToken::read(&path);
        }

        Err(Error::new(Code::Forbidden, format!("no token found for {address}"))
            .with_detail("the server was not started by this user, and no token file was specified")
            .with_help(
                "--token-file FILE    with the `token` file in the coordinator's data directory",
            )
            .with_help(format!("{TOKEN_FILE_VARIABLE}=FILE    for all commands")))
    }

    /// The token travels in plain text, so it must not leave this machine.
    pub(super) fn check_address(address: &Address) -> Result<(), Error> {
        if address.is_loopback() {
            Ok(())
        } else {
            Err(no_certificate_error(address))
        }
    }

    pub(super) fn as_header(&self) -> HeaderValue {
        self.0.clone()
    }

    /// The response to a challenge, which only a holder of the token can compute. It covers the
    /// address that was called, so that an impostor cannot relay the challenge to the coordinator.
    pub fn proof(&self, challenge: &[u8], address: SocketAddr) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.as_bytes());
        let mut context = hmac::Context::with_key(&key);
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        context.update(address.to_string().as_bytes());
        context.update(b" ");
        context.update(challenge);
        context
            .sign()
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    /// Compares a call's header with this token, in constant time.
    pub fn matches(&self, theirs: &[u8]) -> bool {
        let ours = self.0.as_bytes();
        let differences = ours.iter().zip(theirs).fold(0, |sum, (a, b)| sum | (a ^ b));
        ours.len() == theirs.len() && differences == 0
    }
}

/// The error for a caller that has not joined a remote cluster.
pub fn no_certificate_error(address: &Address) -> Error {
    Error::new(
        Code::Forbidden,
        format!("no certificate found for {address}"),
    )
    .with_detail("remote coordinators require a client certificate")
    .with_help(
        "dagmar token create ROLE    on the coordinator's machine, then run the printed \
             command here",
    )
}

/// The value of the `authorization` header; None unless the token is visible ASCII.
pub(super) fn bearer_header(token: &str) -> Option<HeaderValue> {
    let is_token = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_token {
        return None;
    }

    let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// The text of a token file; `-` means standard input, so that a token needs no file.
pub(crate) fn read_text(path: &Path) -> Result<String, Error> {
    let mut text = String::new();
    let read = if path == Path::new("-") {
        std::io::stdin()
            .take(TEXT_BYTES_MAX)
            .read_to_string(&mut text)
    } else {
        File::open(path).and_then(|file| file.take(TEXT_BYTES_MAX).read_to_string(&mut text))
    };
    read.map_err(|error| Error::storage("read", path, &error))?;
    Ok(text)
}

/// Where a coordinator on this machine writes its token for its user's other processes.
pub fn token_file(port: u16) -> Result<PathBuf, Error> {
    Ok(runtime_directory()?.join(format!("{port}.token")))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::net::TcpListener;

    use super::*;

    /// Looks for the token of a server whose port is open, and which is still starting: it calls
    /// `start` with the path of its token only when the client has done all that it can.
    fn discover_during(start: impl FnOnce(&Path) + Send) -> Result<LocalToken, Error> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address::parse(&listener.local_addr().unwrap().to_string()).unwrap();
        let path = token_file(address.port).unwrap();
        // A killed coordinator may have left a token for this port.
        let _ = fs::remove_file(&path);

        let found = std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut client, _) = listener.accept().unwrap();
                client.read_to_end(&mut Vec::new()).unwrap();
                start(&path);
            });
            LocalToken::discover(&address)
        });
        let _ = fs::remove_file(&path);
        found
    }

    #[test]
    fn the_token_of_a_starting_coordinator_is_awaited() {
        let found = discover_during(|path| fs::write(path, "abc").unwrap());
        assert!(found.unwrap().matches(b"Bearer abc"));
    }

    #[test]
    fn a_server_that_writes_no_token_belongs_to_another_user() {
        let found = discover_during(|_| {});
        assert_eq!(found.unwrap_err().code, Code::Forbidden);
    }

    #[test]
    fn only_the_same_token_is_accepted() {
        let token = LocalToken::new("abc\n").unwrap();
        assert!(token.matches(b"Bearer abc"));
        for other in ["Bearer abd", "Bearer ab", "Bearer abcd", "abc", ""] {
            assert!(!token.matches(other.as_bytes()), "{other}");
        }
        assert_eq!(format!("{token:?}"), "Token");
        assert!(LocalToken::new(" ").is_none() && LocalToken::new("a b").is_none());
    }
}
