//! The token for clients on this machine, and where it is stored.
//!
//! Whoever can read this token is an admin, but it is accepted only over loopback. Clients do not
//! know the data directory, so a running coordinator publishes a copy under its port number.

use std::fs;
use std::path::{Path, PathBuf};

use dagmar_api::client::connection::{LocalToken, token_file, write_private_file};
use dagmar_types::error::Error;

use super::random_hex;

const TOKEN_FILE: &str = "token";
const TOKEN_BYTES: usize = 32;

/// The token of a data directory, and its copy for this user's other processes.
pub struct PublishedToken {
    token: LocalToken,
    copy_path: PathBuf,
}

/// Reads or creates the token of a data directory. Also returns its path.
pub fn token(data_dir: &Path) -> Result<(PathBuf, LocalToken), Error> {
    let path = data_dir.join(TOKEN_FILE);
    if !path.exists() {
        write_private_file(&path, &random_hex::<TOKEN_BYTES>()?)?;
    }
    let token = LocalToken::read(&path)?;
    Ok((path, token))
}

impl PublishedToken {
    /// Opens the token, and writes a copy that clients find by port.
    pub fn open(data_dir: &Path, port: u16) -> Result<PublishedToken, Error> {
        let (path, token) = token(data_dir)?;
        let copy_path = token_file(port)?;
        let text = fs::read_to_string(&path).map_err(|e| Error::storage("read", &path, &e))?;
        if let Err(error) = write_private_file(&copy_path, text.trim()) {
            // Another coordinator may be writing a copy for the same port elsewhere.
            let file = path.display();
            tracing::warn!(
                "cannot share the token, so local clients need --token-file {file}: {error}"
            );
        }
        Ok(PublishedToken { token, copy_path })
    }

    pub fn token(&self) -> LocalToken {
        self.token.clone()
    }
}

impl Drop for PublishedToken {
    fn drop(&mut self) {
        // A leftover copy is replaced by the next coordinator on this port.
        let _ = fs::remove_file(&self.copy_path);
    }
}
