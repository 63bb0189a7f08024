//! Joining a cluster: exchanges a token for a certificate, and renews that before it expires.
//!
//! A join token is `dagmar1.CA_HASH.ROLE.ID.EXPIRY.SIGNATURE`. The new member verifies the server
//! by that hash, and sends the token with a signing request. Its private key never leaves it.

use std::path::Path;

use dagmar_daemon::clock;
use dagmar_proto::convert::from_status;
use dagmar_proto::v1;
use dagmar_proto::v1::access_service_client::AccessServiceClient;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::role::Role;
use rcgen::KeyPair;

use super::certificate::{MemberCertificate, signing_request};
use super::{AddressList, Connection, connect_anonymously, tls};

const PREFIX: &str = "dagmar1.";
const PARTS: usize = 6;
const AUTHORITY_HASH_INDEX: usize = 1;
const ROLE_INDEX: usize = 2;

/// A token for joining a cluster. It contains the hash of the cluster's CA, so that it is never
/// sent to another cluster.
#[derive(Clone)]
pub struct JoinToken {
    text: String,
    authority_hash: String,
}

impl JoinToken {
    /// None if the text is another kind of token.
    pub fn parse(text: &str) -> Option<Result<JoinToken, Error>> {
        let text = text.trim();
        if !text.starts_with(PREFIX) {
            return None;
        }
        let parts: Vec<&str> = text.split('.').collect();
        if parts.len() != PARTS || parts.iter().any(|part| part.is_empty()) {
            let error = Error::new(Code::Forbidden, "the token is incomplete")
                .with_help("copy the whole line that `dagmar token create` printed");
            return Some(Err(error));
        }
        Some(Ok(JoinToken {
            text: text.to_owned(),
            authority_hash: parts[AUTHORITY_HASH_INDEX].to_owned(),
        }))
    }

    pub fn hash(&self) -> Digest {
        Digest::of(self.text.as_bytes())
    }

    /// The hash of the cluster's CA.
    pub fn authority_hash(&self) -> &str {
        &self.authority_hash
    }

    /// The role that the token claims to grant.
    pub fn role(&self) -> Option<Role> {
        Role::parse(self.text.split('.').nth(ROLE_INDEX)?)
    }

    /// Whether the certificate belongs to the token's cluster.
    pub fn is_for(&self, certificate: &MemberCertificate) -> bool {
        let mut authorities = certificate.chain.iter().skip(1);
        authorities.any(|authority| tls::authority_hash(authority) == self.authority_hash)
    }
}

/// A new member's key. A retry of [`join`] must use the same key: a token has limited uses, and the
/// coordinator counts a request with another key as another use.
pub struct MemberKey(KeyPair);

impl MemberKey {
    pub fn generate() -> Result<MemberKey, Error> {
        KeyPair::generate()
            .map(MemberKey)
            .map_err(|error| Error::wrap(Code::Internal, "cannot generate a private key", error))
    }
}

/// Joins the cluster and writes the certificate to `path`.
pub async fn join(
    addresses: &AddressList,
    token: &JoinToken,
    key: &MemberKey,
    path: &Path,
) -> Result<(), Error> {
    let connection = connect_anonymously(addresses, Some(&token.authority_hash)).await?;
    let request = v1::JoinRequest {
        token: token.text.clone(),
        signing_request: signing_request(&key.0)?,
    };
    let signed = AccessServiceClient::new(connection)
        .join(request)
        .await
        .map_err(|status| from_status(&status))?
        .into_inner();
    let chain = signed.certificate + &signed.ca_certificate;
    MemberCertificate::write(path, addresses, &chain, &key.0.serialize_pem())
}

/// Renews the certificate at `path` if it is due, keeping its key.
pub async fn renew_if_due(
    addresses: &AddressList,
    path: &Path,
    connection: Connection,
) -> Result<(), Error> {
    let current = MemberCertificate::read(path)?;
    if current.is_externally_issued() || !current.claims.is_due_for_renewal(clock::wall()) {
        return Ok(());
    }
    let request = v1::RenewCertificateRequest {
        signing_request: current.signing_request()?,
    };
    let signed = AccessServiceClient::new(connection)
        .renew_certificate(request)
        .await
        .map_err(|status| from_status(&status))?
        .into_inner();
    let chain = signed.certificate + &signed.ca_certificate;
    current.replace(path, addresses, &chain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_tokens_are_rejected() {
        assert!(JoinToken::parse("0123abcd").is_none());
        assert!(JoinToken::parse("dagmar1.a.worker.n.17.m\n").is_some_and(|token| token.is_ok()));
        for truncated in [
            "dagmar1.",
            "dagmar1.a.worker.n.17",
            "dagmar1.a.worker.n.17.",
        ] {
            assert!(
                JoinToken::parse(truncated).is_some_and(|token| token.is_err()),
                "{truncated}"
            );
        }
    }
}
