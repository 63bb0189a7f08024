//! Authentication and authorization: the certificate authority, tokens, TLS, members and rules.

pub mod authority;
pub mod caller;
pub mod credential;
pub mod identify;
pub mod local_token;
pub mod members;
pub mod oidc;
pub mod rules;
pub mod signed_url;
pub mod tls;

use dagmar_types::error::{Code, Error};

/// `N` random bytes in hexadecimal.
fn random_hex<const N: usize>() -> Result<String, Error> {
    random_bytes::<N>().map(|bytes| hex(&bytes))
}

/// The id of a new member or token.
pub fn random_id() -> Result<u64, Error> {
    random_bytes().map(u64::from_be_bytes)
}

fn random_bytes<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0_u8; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::wrap(Code::Internal, "cannot generate random bytes", error))?;
    Ok(bytes)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
