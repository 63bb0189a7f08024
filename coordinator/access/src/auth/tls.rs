//! Server-side TLS: the coordinator's certificate, and which client certificates it trusts.

mod public_certificate;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dagmar_api::client::connection::{
    CERTIFICATE_FILE, CertificateClaims, MemberCertificate, SERVER_NAME,
};
use dagmar_daemon::clock;
use dagmar_types::error::{Code, Error};
use dagmar_types::time::WallTime;
pub use public_certificate::PublicCertificate;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{
    DigitallySignedStruct, DistinguishedName, Error as TlsError, RootCertStore, ServerConfig,
    SignatureScheme,
};

use crate::auth::authority::CertificateAuthority;

/// Serves a certificate signed by the cluster's CA; client certificates are optional. An external
/// certificate in the data directory takes precedence, and its CAs are trusted too.
///
/// Members always ask for [`SERVER_NAME`]. All other clients get the `public` certificate, if there
/// is one. Its CA is never trusted to certify members.
pub fn acceptor(
    data_dir: &Path,
    authority: Arc<CertificateAuthority>,
    public: Option<PublicCertificate>,
) -> Result<TlsAcceptor, Error> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let to_error = |error: &dyn fmt::Display| {
        Error::new(
            Code::Damaged,
            format!("invalid certificate authority: {error}"),
        )
    };

    let mut roots = RootCertStore::empty();
    roots
        .add(authority.certificate().clone())
        .map_err(|error| to_error(&error))?;
    let external_path = Some(data_dir.join(CERTIFICATE_FILE)).filter(|path| path.exists());
    if let Some(path) = &external_path {
        let chain = MemberCertificate::read(path)?.chain;
        // The chain starts with this coordinator's own certificate. The rest are its CAs.
        roots.add_parsable_certificates(chain.into_iter().skip(1));
    }

    let client_verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
            .allow_unauthenticated()
            .build()
            .map_err(|error| to_error(&error))?;
    let own = OwnCertificate {
        authority,
        external_path,
        provider: provider.clone(),
        current: Mutex::new(None),
    };

    // Fail at startup rather than on the first connection.
    own.get().map_err(|error| to_error(&error))?;
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| to_error(&error))?
        .with_client_cert_verifier(Arc::new(IgnoreValidityPeriod(client_verifier)));
    let mut config = config.with_cert_resolver(Arc::new(CertificateResolver { own, public }));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// This coordinator's certificate, renewed when it is due.
struct OwnCertificate {
    authority: Arc<CertificateAuthority>,
    /// An externally managed certificate, which is reloaded for each connection.
    external_path: Option<PathBuf>,
    provider: Arc<CryptoProvider>,
    current: Mutex<Option<(CertificateClaims, Arc<CertifiedKey>)>>,
}

impl OwnCertificate {
    fn get(&self) -> Result<Arc<CertifiedKey>, Error> {
        if let Some(path) = &self.external_path {
            let MemberCertificate { chain, key, .. } = MemberCertificate::read(path)?;
            return self.certified_key(chain, key);
        }
        let now = clock::wall();
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((claims, key)) = &*current
            && !claims.is_due_for_renewal(now)
            && claims.check_expiry(now).is_ok()
        {
            return Ok(key.clone());
        }

        let own = self.authority.peer_certificate(now)?;
        let key = self.certified_key(own.chain, own.key)?;
        *current = Some((own.claims, key.clone()));
        Ok(key)
    }

    fn certified_key(
        &self,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Arc<CertifiedKey>, Error> {
        CertifiedKey::from_der(chain, key, &self.provider)
            .map(Arc::new)
            .map_err(|error| Error::wrap(Code::Damaged, "invalid certificate", error))
    }
}

struct CertificateResolver {
    own: OwnCertificate,
    public: Option<PublicCertificate>,
}

impl fmt::Debug for CertificateResolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificateResolver")
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        match &self.public {
            Some(public) if hello.server_name() != Some(SERVER_NAME) => Some(public.current()),
            _ => self
                .own
                .get()
                .inspect_err(|error| tracing::error!("{error}"))
                .ok(),
        }
    }
}

/// Accepts correctly signed leaf certificates outside their validity period. A failed handshake
/// only says "bad certificate", whereas the auth middleware can explain the problem.
#[derive(Debug)]
struct IgnoreValidityPeriod(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for IgnoreValidityPeriod {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        // If the leaf is outside its validity period, verify the chain as of the nearest time
        // within that period. The auth middleware refuses an expired leaf later. It does not look
        // at the CAs, so the chain of a valid leaf must be verified as of now.
        let valid_at = match CertificateClaims::from_der(certificate) {
            Some(leaf) if now > unix_time(leaf.not_after) => unix_time(leaf.not_after),
            Some(leaf) if now < unix_time(leaf.not_before) => unix_time(leaf.not_before),
            _ => now,
        };
        self.0.verify_client_cert(certificate, chain, valid_at)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.0
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.0
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

fn unix_time(time: WallTime) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_micros(u64::try_from(time.0).unwrap_or(0)))
}

#[cfg(test)]
mod tests;
