//! Authentication and authorization: the certificate authority, tokens, TLS, roles and revocations.

pub mod authority;
pub(crate) mod authorize;
pub(crate) mod caller;
pub mod local_token;
pub(crate) mod revocations;
pub mod roles;
pub(crate) mod tls;

use dagmar_common::error::{Code, Error};

/// `N` random bytes in hexadecimal.
fn random_hex<const N: usize>() -> Result<String, Error> {
    let mut bytes = [0_u8; N];
    getrandom::fill(&mut bytes).map_err(|error| {
        Error::new(Code::Internal, format!("cannot generate random bytes: {error}"))
    })?;
    Ok(hex(&bytes))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
