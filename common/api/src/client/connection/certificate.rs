//! Member certificates: the file that holds one with its key, and its claims.
//!
//! A user or a worker gets this file by joining a cluster. It has a line `address: HOST:PORT,...`
//! and then, in PEM, the member's certificate, that of the CA, and the private key. The member's
//! identity is a `dagmar://` URI among the certificate's subject alternative names.

use std::path::Path;

use dagmar_types::error::{Code, Error};
use dagmar_types::member::MemberName;
use dagmar_types::time::{Span, WallTime};
use rcgen::{CertificateParams, KeyPair};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{AddressList, write_private_file};

/// The name of the certificate file in a daemon's data directory.
pub const CERTIFICATE_FILE: &str = "certificate.pem";
/// The prefix of the file's first line, which PEM parsers skip.
pub(crate) const ADDRESS_PREFIX: &str = "address: ";
/// The age at which a certificate is renewed.
const RENEWAL_AGE: Span = Span::from_secs(30 * 24 * 3_600);

/// A certificate chain and its private key.
#[derive(Debug)]
pub struct MemberCertificate {
    /// The known addresses of the cluster's coordinators.
    pub addresses: Option<AddressList>,
    /// The member's own certificate, then those of its CAs.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    pub claims: CertificateClaims,
}

/// The identity and validity period in a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateClaims {
    /// `None` if the certificate was not issued for Dagmar.
    pub member: Option<MemberName>,
    pub not_before: WallTime,
    pub not_after: WallTime,
}

impl MemberCertificate {
    pub fn read(path: &Path) -> Result<MemberCertificate, Error> {
        let text = std::fs::read_to_string(path).map_err(|e| Error::storage("read", path, &e))?;
        MemberCertificate::parse(&text).ok_or_else(|| {
            let message = format!("{} is not a valid certificate file", path.display());
            Error::new(Code::Damaged, message)
                .with_detail(
                    "expected a certificate, its certificate authority and a private key in PEM \
                     format",
                )
                .with_help("join again with a new token: dagmar token create ROLE")
        })
    }

    fn parse(text: &str) -> Option<MemberCertificate> {
        let pem = text.as_bytes();
        let chain = CertificateDer::pem_slice_iter(pem)
            .collect::<Result<Vec<_>, _>>()
            .ok()?;
        let addresses = text
            .lines()
            .next()
            .and_then(|line| line.strip_prefix(ADDRESS_PREFIX));
        Some(MemberCertificate {
            addresses: addresses.and_then(|addresses| AddressList::parse(addresses).ok()),
            claims: CertificateClaims::from_der(chain.first()?)?,
            key: PrivateKeyDer::from_pem_slice(pem).ok()?,
            chain,
        })
    }

    /// Writes a private file. `chain` is the member's certificate and that of the CA, in PEM.
    pub(super) fn write(
        path: &Path,
        addresses: &AddressList,
        chain: &str,
        key: &str,
    ) -> Result<(), Error> {
        let text = format!(
            "{ADDRESS_PREFIX}{}\n{chain}{key}",
            addresses.to_comma_separated()
        );
        if MemberCertificate::parse(&text).is_none() {
            let message = "the coordinator returned an invalid certificate";
            return Err(Error::new(Code::Newer, message));
        }
        write_private_file(path, &text)
    }

    /// Whether it was signed by an external CA, which is then also responsible for renewing it.
    pub fn is_externally_issued(&self) -> bool {
        let authority = self
            .chain
            .last()
            .and_then(|authority| CertificateClaims::from_der(authority));
        // Only a cluster's own CA has a `dagmar://` name in its certificate.
        authority.is_none_or(|authority| authority.member.is_none())
    }

    /// A signing request for a renewal, with the same key.
    pub fn signing_request(&self) -> Result<Vec<u8>, Error> {
        signing_request(&self.key_pair()?)
    }

    /// Replaces the file with a renewed certificate for the same key.
    pub fn replace(&self, path: &Path, addresses: &AddressList, chain: &str) -> Result<(), Error> {
        MemberCertificate::write(path, addresses, chain, &self.key_pair()?.serialize_pem())
    }

    /// Adds new coordinator addresses to the file at `path`, so that the next connection does not
    /// depend on any one of them.
    pub fn save_addresses(path: &Path, addresses: &AddressList) -> Result<(), Error> {
        let saved = MemberCertificate::read(path)?
            .addresses
            .map_or_else(Vec::new, |saved| saved.all());
        if addresses
            .all()
            .iter()
            .all(|address| saved.contains(address))
        {
            return Ok(());
        }

        let text = std::fs::read_to_string(path).map_err(|e| Error::storage("read", path, &e))?;
        let pem = match text.split_once('\n') {
            Some((first, rest)) if first.starts_with(ADDRESS_PREFIX) => rest,
            _ => &text,
        };
        write_private_file(
            path,
            &format!("{ADDRESS_PREFIX}{}\n{pem}", addresses.to_comma_separated()),
        )
    }

    fn key_pair(&self) -> Result<KeyPair, Error> {
        KeyPair::try_from(&self.key).map_err(|error| {
            let message = format!("invalid private key in the certificate file: {error}");
            Error::new(Code::Damaged, message)
        })
    }
}

pub(super) fn signing_request(key: &KeyPair) -> Result<Vec<u8>, Error> {
    let request = CertificateParams::default()
        .serialize_request(key)
        .map_err(|error| {
            Error::wrap(
                Code::Internal,
                "cannot create a certificate signing request",
                error,
            )
        })?;
    Ok(request.der().to_vec())
}

impl CertificateClaims {
    /// `None` if the bytes are not an X.509 certificate.
    pub fn from_der(der: &[u8]) -> Option<CertificateClaims> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let extension = certificate.subject_alternative_name().ok().flatten();
        let mut names = extension
            .iter()
            .flat_map(|names| &names.value.general_names);
        let member = names.find_map(|name| match name {
            GeneralName::URI(uri) => MemberName::parse(uri),
            _ => None,
        });
        let validity = certificate.validity();
        let time = |seconds: i64| WallTime(seconds.saturating_mul(1_000_000));
        let not_before = validity.not_before.timestamp();
        let not_after = validity.not_after.timestamp();
        Some(CertificateClaims {
            member,
            not_before: time(not_before),
            not_after: time(not_after),
        })
    }

    /// Whether the certificate is due for renewal.
    pub fn is_due_for_renewal(&self, now: WallTime) -> bool {
        now.since(self.not_before) > RENEWAL_AGE
    }

    /// Rejects a certificate that has expired by this machine's clock. The start of its validity is
    /// not checked: a start in the future can only mean that this clock is behind.
    pub fn check_expiry(&self, now: WallTime) -> Result<(), Error> {
        if now > self.not_after {
            let message = format!("the certificate expired at {}", self.not_after.rfc3339());
            return Err(Error::new(Code::Forbidden, message)
                .with_detail(format!(
                    "the current time on this machine is {}",
                    now.rfc3339()
                ))
                .with_help(
                    "dagmar token create ROLE    on the coordinator's machine, to join again",
                ));
        }
        Ok(())
    }
}

pub(super) fn clock_skew_error(now: WallTime, expired_at: WallTime) -> Error {
    let message = format!(
        "this machine's clock appears to be wrong: {}",
        now.rfc3339()
    );
    Error::new(Code::Forbidden, message)
        .with_detail(format!(
            "the coordinator's certificate expired at {}",
            expired_at.rfc3339()
        ))
        .with_help("timedatectl set-ntp true    then rerun the command")
}
