//! Tokens: the secret that every call carries, and the files in which clients find it.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::hmac;
use dagmar_common::error::{Code, Error};
use tonic::codegen::http::HeaderValue;

use super::{API_TOKEN_PREFIX, Address, connect_error};

/// Names a token file, which takes precedence over the default location.
const TOKEN_FILE_VARIABLE: &str = "DAGMAR_TOKEN_FILE";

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
        LocalToken::new(&read_token_text(path)?).ok_or_else(|| {
            Error::new(Code::Forbidden, format!("{} does not contain a token", path.display()))
                .with_help("use the `token` file in the coordinator's data directory")
        })
    }

    /// The token for a coordinator on this machine: from the named file, or else from where the
    /// coordinator writes it for its own user.
    pub fn find(address: &Address, explicit: Option<&Path>) -> Result<LocalToken, Error> {
        if !address.is_loopback() {
            return Err(no_certificate_error(address));
        }
        if let Some(path) = explicit_token_file(explicit) {
            return LocalToken::read(&path);
        }
        let path = token_file(address.port)?;
        if path.exists() {
            return LocalToken::read(&path);
        }
        // Without a coordinator, a token would not help.
        TcpStream::connect((&*address.host, address.port))
            .map_err(|error| connect_error(address, &error))?;
        Err(Error::new(Code::Forbidden, format!("no token found for {address}"))
            .with_detail("the server was not started by this user, and no token file was specified")
            .with_help(
                "--token-file FILE    with the `token` file in the coordinator's data directory",
            )
            .with_help(format!("{TOKEN_FILE_VARIABLE}=FILE    for all commands")))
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
        context.sign().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Compares a call's header with this token, in constant time.
    pub fn matches(&self, theirs: &[u8]) -> bool {
        let ours = self.0.as_bytes();
        let differences = ours.iter().zip(theirs).fold(0, |sum, (a, b)| sum | (a ^ b));
        ours.len() == theirs.len() && differences == 0
    }
}

/// The token file named by the caller or by the environment.
pub fn explicit_token_file(explicit: Option<&Path>) -> Option<PathBuf> {
    explicit
        .map(Path::to_owned)
        .or_else(|| std::env::var_os(TOKEN_FILE_VARIABLE).map(PathBuf::from))
}

/// The error for a caller that has not joined a remote cluster.
pub fn no_certificate_error(address: &Address) -> Error {
    Error::new(Code::Forbidden, format!("no certificate found for {address}"))
        .with_detail("remote coordinators require a client certificate")
        .with_help(
            "dagmar token create ROLE    on the coordinator's machine, then run the printed \
             command here",
        )
}

/// The value of the `authorization` header; None unless the token is visible ASCII.
pub(super) fn bearer_header(token: &str) -> Option<HeaderValue> {
    let is_token = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok().filter(|_| is_token)?;
    header.set_sensitive(true);
    Some(header)
}

/// The text of a file with a local token or a join token.
pub fn read_token_text(path: &Path) -> Result<String, Error> {
    let text = read_text(path)?;
    if text.starts_with(API_TOKEN_PREFIX) {
        let message = format!("the token in {} is an API token", path.display());
        return Err(Error::new(Code::Forbidden, message)
            .with_detail("API tokens work only with an https:// URL, and not for workers")
            .with_help("--on https://HOST    if the cluster has a public certificate")
            .with_help(
                "dagmar token create ROLE    without `--for`, on the coordinator's machine",
            ));
    }
    Ok(text)
}

/// The text of a token file; `-` means standard input, so that a token needs no file.
pub(crate) fn read_text(path: &Path) -> Result<String, Error> {
    let mut text = String::new();
    let read = if path == Path::new("-") {
        std::io::stdin().take(TEXT_BYTES_MAX).read_to_string(&mut text)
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

/// The private directory of this user for sockets and tokens.
pub fn runtime_directory() -> Result<PathBuf, Error> {
    let uid = rustix::process::geteuid().as_raw();
    let configured = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let configured =
        configured.filter(|dir| dir.is_absolute() && dir.is_dir()).map(|dir| dir.join("dagmar"));
    // A runtime directory that is not writable is skipped.
    if let Some(dir) = configured.filter(|dir| make_private(dir, uid).is_ok()) {
        return Ok(dir);
    }
    let dir = PathBuf::from(format!("/tmp/dagmar-{uid}"));
    make_private(&dir, uid)?;
    Ok(dir)
}

/// Creates a private directory, or checks that an existing one is private and ours.
fn make_private(dir: &Path, uid: u32) -> Result<(), Error> {
    match std::fs::DirBuilder::new().mode(0o700).create(dir) {
        Ok(()) => return Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(Error::storage("create", dir, &error)),
    }
    let metadata =
        std::fs::symlink_metadata(dir).map_err(|e| Error::storage("inspect", dir, &e))?;
    if metadata.is_dir() && metadata.uid() == uid && metadata.mode() & 0o077 == 0 {
        return Ok(());
    }
    let name = dir.display();
    Err(Error::new(Code::Forbidden, format!("{name} is not a private directory of this user"))
        .with_detail("other users could replace the sockets and tokens in it")
        .with_help("set XDG_RUNTIME_DIR to a private directory of this user")
        .with_help(format!("chmod 700 {name}    if you own the directory")))
}

#[cfg(test)]
mod tests {
    use super::*;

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
