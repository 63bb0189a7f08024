//! The token for clients on this machine, and where it is stored.

use std::fs;
use std::path::{Path, PathBuf};

use dagmar_client::connection::{Token, private_file, token_file};
use dagmar_common::error::{Code, Error};

const TOKEN: &str = "token";
const TOKEN_BYTES: usize = 32;

/// The token of a data directory, and its copy for this user's other processes.
pub struct Access {
    token: Token,
    copy: PathBuf,
}

/// Reads or creates the token of a data directory. Also returns its path.
pub fn token(data: &Path) -> Result<(PathBuf, Token), Error> {
    let path = data.join(TOKEN);
    if !path.exists() {
        private_file(&path, &random()?)?;
    }
    let token = Token::read(&path)?;
    Ok((path, token))
}

impl Access {
    /// Opens the token, and writes a copy that clients find by port.
    pub fn open(data: &Path, port: u16) -> Result<Access, Error> {
        let (path, token) = token(data)?;
        let copy = token_file(port)?;
        let text = fs::read_to_string(&path).map_err(|e| Error::storage("read", &path, &e))?;
        if let Err(error) = private_file(&copy, text.trim()) {
            // Another coordinator may be writing a copy for the same port elsewhere.
            let file = path.display();
            tracing::warn!("other programs here have to name the token, {file}: {error}");
        }
        Ok(Access { token, copy })
    }

    pub fn token(&self) -> Token {
        self.token.clone()
    }
}

impl Drop for Access {
    fn drop(&mut self) {
        // A leftover copy is replaced by the next coordinator on this port.
        let _ = fs::remove_file(&self.copy);
    }
}

fn random() -> Result<String, Error> {
    let mut bytes = [0_u8; TOKEN_BYTES];
    getrandom::fill(&mut bytes).map_err(|error| {
        Error::new(Code::Internal, format!("the system gives no random bytes: {error}"))
    })?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
