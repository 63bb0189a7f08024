//! Member certificates: the file that holds one with its key, and its claims.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use dagmar_common::error::{Code, Error};
use dagmar_common::member::MemberName;
use dagmar_common::time::{Span, WallTime};
use rcgen::{CertificateParams, KeyPair};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{Places, private_file};

/// The name of the certificate file in a daemon's data directory.
pub const CERTIFICATE: &str = "certificate.pem";
/// The prefix of the file's first line, which PEM parsers skip.
const ADDRESS: &str = "address: ";
/// The age at which a certificate is renewed.
const RENEWED_AFTER: Span = Span::from_secs(30 * 24 * 3_600);

/// A certificate chain and its private key.
#[derive(Debug)]
pub struct Certificate {
    /// The known addresses of the cluster's coordinators.
    pub places: Option<Places>,
    /// The member's own certificate, then those of its CAs.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    pub facts: Facts,
}

/// The identity and validity period in a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Facts {
    /// `None` if the certificate was not issued for Dagmar.
    pub member: Option<MemberName>,
    pub from: WallTime,
    pub until: WallTime,
}

impl Certificate {
    pub fn read(path: &Path) -> Result<Certificate, Error> {
        let text = std::fs::read_to_string(path).map_err(|e| Error::storage("read", path, &e))?;
        Certificate::parse(&text).ok_or_else(|| {
            let message = format!("{} is no certificate with its key", path.display());
            Error::new(Code::Damaged, message)
                .with_detail("the file has the certificate, its authority and the key, in PEM")
                .with_help("join again with a new token: dagmar token create ROLE")
        })
    }

    fn parse(text: &str) -> Option<Certificate> {
        let pem = text.as_bytes();
        let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok()?;
        let places = text.lines().next().and_then(|line| line.strip_prefix(ADDRESS));
        Some(Certificate {
            places: places.and_then(|places| Places::parse(places).ok()),
            facts: Facts::of(chain.first()?)?,
            key: PrivateKeyDer::from_pem_slice(pem).ok()?,
            chain,
        })
    }

    /// Writes a signed certificate and its key to a private file.
    pub fn write(path: &Path, places: &Places, signed: [&str; 2], key: &str) -> Result<(), Error> {
        let [certificate, authority] = signed;
        let text = format!("{ADDRESS}{}\n{certificate}{authority}{key}", places.list());
        if Certificate::parse(&text).is_none() {
            let message = "the coordinator's answer is no certificate";
            return Err(Error::new(Code::Newer, message));
        }
        private_file(path, &text)
    }

    /// Whether it was signed by an external CA, which is then also responsible for renewing it.
    pub fn is_externally_issued(&self) -> bool {
        let authority = self.chain.last().and_then(|authority| Facts::of(authority));
        authority.is_none_or(|authority| authority.member.is_none())
    }

    /// A signing request for a renewal, with the same key.
    pub fn signing_request(&self) -> Result<Vec<u8>, Error> {
        signing_request(&self.key_pair()?)
    }

    /// Replaces the file with a renewed certificate for the same key.
    pub fn replace(&self, path: &Path, places: &Places, signed: [&str; 2]) -> Result<(), Error> {
        Certificate::write(path, places, signed, &self.key_pair()?.serialize_pem())
    }

    /// Adds new coordinator addresses to the file at `path`, so that the next connection does not
    /// depend on any one of them.
    pub fn remember(path: &Path, places: &Places) -> Result<(), Error> {
        let known = Certificate::read(path)?.places.map_or_else(Vec::new, |known| known.all());
        if places.all().iter().all(|place| known.contains(place)) {
            return Ok(());
        }
        let text = std::fs::read_to_string(path).map_err(|e| Error::storage("read", path, &e))?;
        let pem = match text.split_once('\n') {
            Some((first, rest)) if first.starts_with(ADDRESS) => rest,
            _ => &text,
        };
        private_file(path, &format!("{ADDRESS}{}\n{pem}", places.list()))
    }

    fn key_pair(&self) -> Result<KeyPair, Error> {
        KeyPair::try_from(&self.key).map_err(|error| {
            let message = format!("the key of the certificate is not usable: {error}");
            Error::new(Code::Damaged, message)
        })
    }
}

pub(super) fn signing_request(key: &KeyPair) -> Result<Vec<u8>, Error> {
    let request = CertificateParams::default().serialize_request(key);
    let request = request.map_err(|error| {
        Error::new(Code::Internal, format!("no certificate can be requested: {error}"))
    })?;
    Ok(request.der().to_vec())
}

impl Facts {
    /// `None` if the bytes are not an X.509 certificate.
    pub fn of(der: &[u8]) -> Option<Facts> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let names = certificate.subject_alternative_name().ok().flatten();
        let mut names = names.iter().flat_map(|names| &names.value.general_names);
        let member = names.find_map(|name| match name {
            GeneralName::URI(uri) => MemberName::parse(uri),
            _ => None,
        });
        let validity = certificate.validity();
        let time = |seconds: i64| WallTime(seconds.saturating_mul(1_000_000));
        let (from, until) = (validity.not_before.timestamp(), validity.not_after.timestamp());
        Some(Facts { member, from: time(from), until: time(until) })
    }

    /// Whether the certificate is due for renewal.
    pub fn is_due(&self, now: WallTime) -> bool {
        now.since(self.from) > RENEWED_AFTER
    }

    /// Rejects a certificate that has expired by this machine's clock. The start of its validity is
    /// not checked: it has been signed, so that time has passed.
    pub fn check(&self, now: WallTime) -> Result<(), Error> {
        if now > self.until {
            let message = format!("the certificate ended at {}", self.until.rfc3339());
            return Err(Error::new(Code::Forbidden, message)
                .with_detail(format!("this machine's clock says {}", now.rfc3339()))
                .with_help(
                    "dagmar token create ROLE    on the coordinator's machine, to join again",
                ));
        }
        Ok(())
    }
}

pub(super) fn clock_is_off(now: WallTime, ended: WallTime) -> Error {
    let message = format!("the clock of this machine is off: it says {}", now.rfc3339());
    Error::new(Code::Forbidden, message)
        .with_detail(format!("the coordinator's certificate ended at {}", ended.rfc3339()))
        .with_help("timedatectl set-ntp true    then the same again")
}

pub fn now() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(i64::try_from(since.as_micros()).unwrap_or(i64::MAX))
}
