//! The cluster's certificate authority (CA): signs member certificates and issues tokens.
//!
//! All coordinators of a cluster have a copy of the same key. The secrets for tokens and signed
//! URLs are derived from it, so each coordinator can verify what another has issued.

mod names;
mod tokens;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use dagmar_api::client::connection::{
    CertificateClaims, MemberCertificate, SERVER_NAME, authority_hash, write_private_file,
};
use dagmar_daemon::clock;
use dagmar_state_machine::members::{CERTIFICATE_LIFETIME, KeyId, NewToken};
use dagmar_storage::files::sync_all;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::member::MemberName;
use dagmar_types::role::Role;
use dagmar_types::time::{Span, WallTime};
pub use names::{check_client_name, is_coordinator_name};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
    SanType, SubjectPublicKeyInfo, date_time_ymd,
};
pub use tokens::TokenIssuer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use super::random_hex;

/// The CA's files in a data directory. The other coordinators of the cluster get copies.
const CERTIFICATE_FILE: &str = "authority.pem";
const KEY_FILE: &str = "authority.key";
pub const FILES: [&str; 2] = [CERTIFICATE_FILE, KEY_FILE];

/// Certificates are valid from this long ago, since the clocks of other machines may be behind.
const BACKDATE_BY: Span = Span::from_secs(3_600);
const AUTHORITY_LIFETIME: Span = Span::from_secs(20 * 365 * 24 * 3_600);
const ID_BYTES: usize = 8;

pub struct CertificateAuthority {
    /// The cluster id, which is part of the name of the CA and of every member.
    cluster: String,
    /// The certificate in PEM, as stored in the file.
    pem: String,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    pub tokens: TokenIssuer,
}

impl CertificateAuthority {
    /// Opens the CA in a data directory, creating it if necessary.
    pub fn open(data_dir: &Path) -> Result<CertificateAuthority, Error> {
        let certificate_path = data_dir.join(CERTIFICATE_FILE);
        let key_path = data_dir.join(KEY_FILE);
        if !certificate_path.exists() {
            let to_error = |error: io::Error| Error::storage("lock", data_dir, &error);
            // Two coordinators that start concurrently must not mix their keys.
            let directory = File::open(data_dir).map_err(to_error)?;
            directory.lock().map_err(to_error)?;
            if !certificate_path.exists() {
                create_ca(&certificate_path, &key_path)?;
            }
        }

        // The files may just have been copied from another coordinator. Flush them, or a power loss
        // could leave them empty.
        sync_all(&[
            certificate_path.clone(),
            key_path.clone(),
            data_dir.to_owned(),
        ])?;
        let read = |path: &PathBuf| {
            std::fs::read_to_string(path).map_err(|error| Error::storage("read", path, &error))
        };
        let pem = read(&certificate_path)?;
        let key_pem = read(&key_path)?;
        let damaged = || {
            Error::new(
                Code::Damaged,
                "cannot read the cluster's certificate authority",
            )
            .at(certificate_path.display().to_string())
            .with_help("restore authority.pem and authority.key from a backup")
        };

        let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| damaged())?;
        let member = CertificateClaims::from_der(&der)
            .and_then(|claims| claims.member)
            .ok_or_else(damaged)?;
        let key_pair = KeyPair::from_pem(&key_pem).map_err(|_| damaged())?;
        let tokens = TokenIssuer::new(Digest::of(key_pair.serialized_der()));
        let issuer = Issuer::from_ca_cert_der(&der, key_pair).map_err(|_| damaged())?;
        Ok(CertificateAuthority {
            cluster: member.cluster,
            pem,
            certificate: der,
            issuer,
            tokens,
        })
    }

    /// Whether a data directory contains a CA.
    pub fn exists_in(data_dir: &Path) -> bool {
        data_dir.join(CERTIFICATE_FILE).exists()
    }

    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// The CA certificate in PEM.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    pub fn issue_join_token(&self, role: Role, token: NewToken) -> String {
        self.tokens
            .issue_join_token(&authority_hash(&self.certificate), role, token)
    }

    /// Signs a member's certificate and returns it in PEM.
    pub fn sign(
        &self,
        request: &[u8],
        holder: &MemberName,
        now: WallTime,
    ) -> Result<String, Error> {
        let public_key = verify_signing_request(request)?;
        let certificate =
            certificate_params(holder, backdated(now), now.plus(CERTIFICATE_LIFETIME))?
                .signed_by(&public_key, &self.issuer)
                .map_err(signing_error)?;
        Ok(certificate.pem())
    }

    /// A new certificate for this coordinator, as a server and for its calls to the others.
    pub fn peer_certificate(&self, now: WallTime) -> Result<MemberCertificate, Error> {
        let key = KeyPair::generate().map_err(signing_error)?;
        let name = names::COORDINATOR.to_owned();
        let member = MemberName {
            cluster: self.cluster.clone(),
            role: Role::Peer,
            name,
            id: None,
        };
        let parameters =
            certificate_params(&member, backdated(now), now.plus(CERTIFICATE_LIFETIME))?;
        let signed = parameters
            .signed_by(&key, &self.issuer)
            .map_err(signing_error)?;
        let chain = vec![signed.der().clone(), self.certificate.clone()];
        let key = PrivateKeyDer::try_from(key.serialize_der())
            .map_err(|reason| Error::new(Code::Internal, reason))?;
        let claims = CertificateClaims::from_der(signed.der()).ok_or_else(|| {
            Error::new(Code::Internal, "cannot read this coordinator's certificate")
        })?;
        Ok(MemberCertificate {
            addresses: None,
            chain,
            key,
            claims,
        })
    }
}

/// Verifies a certificate signing request, and returns the first 128 bits of its key's hash.
pub(super) fn key_id(request: &[u8]) -> Result<KeyId, Error> {
    let Digest(hash) = Digest::of(verify_signing_request(request)?.der_bytes());
    Ok(KeyId(u128::from_be_bytes(std::array::from_fn(|index| {
        hash[index]
    }))))
}

/// Creates the CA of a new cluster. The certificate is written last, because `open` takes its
/// existence to mean that the CA is complete.
fn create_ca(certificate: &Path, key: &Path) -> Result<(), Error> {
    let key_pair = KeyPair::generate().map_err(signing_error)?;
    let name = names::AUTHORITY.to_owned();
    let member = MemberName {
        cluster: random_hex::<ID_BYTES>()?,
        role: Role::Peer,
        name,
        id: None,
    };
    let now = clock::wall();
    let mut parameters = certificate_params(&member, backdated(now), now.plus(AUTHORITY_LIFETIME))?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters.extended_key_usages = Vec::new();
    let signed = parameters.self_signed(&key_pair).map_err(signing_error)?;
    write_private_file(key, &key_pair.serialize_pem())?;
    write_private_file(certificate, &signed.pem())
}

fn backdated(now: WallTime) -> WallTime {
    WallTime(now.0.saturating_sub_unsigned(BACKDATE_BY.0))
}

/// A certificate's identity and validity period. It contains no address, since those change.
fn certificate_params(
    member: &MemberName,
    not_before: WallTime,
    not_after: WallTime,
) -> Result<CertificateParams, Error> {
    let mut parameters = CertificateParams::default();
    let time = |at: WallTime| {
        let since_epoch = std::time::Duration::from_micros(u64::try_from(at.0).unwrap_or(0));
        date_time_ymd(1970, 1, 1) + since_epoch
    };
    parameters.not_before = time(not_before);
    parameters.not_after = time(not_after);
    let mut subject = DistinguishedName::new();
    subject.push(
        DnType::OrganizationName,
        format!("Dagmar cluster {}", member.cluster),
    );
    subject.push(
        DnType::CommonName,
        format!("{} {}", member.role, member.name),
    );
    parameters.distinguished_name = subject;
    let uri = member.to_string().try_into().map_err(signing_error)?;
    parameters.subject_alt_names.push(SanType::URI(uri));
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if member.role == Role::Peer {
        let name = SERVER_NAME.try_into().map_err(signing_error)?;
        parameters.subject_alt_names.push(SanType::DnsName(name));
        parameters
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    parameters.use_authority_key_identifier_extension = true;
    Ok(parameters)
}

/// Verifies a certificate signing request and returns its public key. The request may be signed
/// with a hash that is not the default for that key type.
fn verify_signing_request(der: &[u8]) -> Result<SubjectPublicKeyInfo, Error> {
    let invalid = |error: rcgen::Error| {
        Error::new(
            Code::Usage,
            format!("invalid certificate signing request: {error}"),
        )
    };
    // Parsed twice: rcgen verifies the signature, and the second parser yields the key as it was
    // sent, regardless of the hash that signed the request.
    CertificateSigningRequestParams::from_der(&der.into()).map_err(invalid)?;
    let (_, request) = X509CertificationRequest::from_der(der)
        .map_err(|_| invalid(rcgen::Error::CouldNotParseCertificationRequest))?;
    let key = request.certification_request_info.subject_pki.raw;
    SubjectPublicKeyInfo::from_der(key).map_err(invalid)
}

fn signing_error(error: rcgen::Error) -> Error {
    Error::new(
        Code::Internal,
        format!("cannot sign the certificate: {error}"),
    )
}

#[cfg(test)]
mod tests;
