//! Authentication and authorization: the certificate authority, tokens, TLS, roles and revocations.

pub mod authority;
pub(crate) mod authorize;
pub(crate) mod caller;
pub mod local_token;
pub(crate) mod revocations;
pub(crate) mod roles;
pub(crate) mod tls;
