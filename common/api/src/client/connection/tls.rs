//! Client-side TLS: which coordinators are trusted, and explanations of handshake errors.
//!
//! A cluster has its own certificate authority (CA), so the system's CAs play no part here. A
//! member trusts the CAs in its certificate file. Other callers know only the CA's hash, and pick
//! the matching certificate from the chain that the server presents.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::time::WallTime;
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature,
    verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error as TlsError, RootCertStore,
    SignatureScheme,
};

use super::certificate::clock_skew_error;
use super::{Address, MemberCertificate, connect_error, read_text, unresponsive_error};

/// The name in every coordinator's certificate. A fixed name suffices because a cluster's CA issues
/// it only to coordinators, and addresses change.
pub const SERVER_NAME: &str = "coordinator.dagmar";

/// The ALPN name of HTTP/2, which gRPC requires.
pub const HTTP2: &[u8] = b"h2";

const CONNECT_TIMEOUT: Duration = Duration::from_millis(2_500);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(2_000);

/// Installs the process-wide crypto provider. Call it before the first use of TLS.
pub fn install_crypto_provider() {
    // An error means that one is already installed.
    let _ = aws_lc_rs::default_provider().install_default();
}

/// Which CAs are trusted.
#[derive(Clone, Debug)]
pub enum Trust {
    Authorities(Vec<CertificateDer<'static>>),
    /// The CA with this hash, whose certificate the coordinator presents.
    Hash(String),
}

/// The hash of a CA certificate, as it appears in tokens.
pub fn authority_hash(certificate: &[u8]) -> String {
    format!("{:.32}", Digest::of(certificate))
}

/// The hash of the CA certificate in a PEM file.
pub(crate) fn read_authority_hash(path: &Path) -> Result<String, Error> {
    let certificate =
        CertificateDer::from_pem_slice(read_text(path)?.as_bytes()).map_err(|_| {
            Error::new(
                Code::Usage,
                format!("{} does not contain a certificate", path.display()),
            )
            .with_help("use the file authority.pem from the coordinator's data directory")
        })?;
    Ok(authority_hash(&certificate))
}

/// A configuration that presents `certificate`, if there is one.
pub fn config(
    trust: Trust,
    address: &Address,
    certificate: Option<MemberCertificate>,
) -> Result<ClientConfig, Error> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let verifier = Verifier {
        trust,
        host: ServerName::try_from(address.host.clone()).ok(),
        algorithms: provider.signature_verification_algorithms,
        provider: provider.clone(),
    };
    let unusable =
        |error: TlsError| Error::new(Code::Damaged, format!("invalid certificate: {error}"));
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match certificate {
        Some(MemberCertificate { chain, key, .. }) => builder
            .with_client_auth_cert(chain, key)
            .map_err(unusable)?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![HTTP2.to_vec()];
    Ok(config)
}

/// Connects to a coordinator by the name that its cluster's CA certifies.
pub async fn open(
    address: &Address,
    source: Option<IpAddr>,
    config: ClientConfig,
) -> Result<TlsStream<TcpStream>, Error> {
    let Ok(name) = ServerName::try_from(SERVER_NAME) else {
        unreachable!("a plain name")
    };
    handshake(address, source, name, config, handshake_error).await
}

/// Connects, or fails within five seconds.
pub async fn handshake(
    address: &Address,
    source: Option<IpAddr>,
    name: ServerName<'static>,
    config: ClientConfig,
    explain: fn(&Address, &io::Error) -> Error,
) -> Result<TlsStream<TcpStream>, Error> {
    let stream = timeout(CONNECT_TIMEOUT, connect_tcp(address, source))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .map_err(|error| connect_error(address, &error))?;

    // Otherwise each small message waits for the previous one to be acknowledged.
    stream
        .set_nodelay(true)
        .map_err(|error| connect_error(address, &error))?;
    let handshake = timeout(
        HANDSHAKE_TIMEOUT,
        TlsConnector::from(Arc::new(config)).connect(name, stream),
    );
    match handshake.await {
        Ok(handshake) => handshake.map_err(|error| explain(address, &error)),
        Err(_) => Err(unresponsive_error(address)),
    }
}

/// Connects from the local address `source`, or else from the one that the kernel chooses.
async fn connect_tcp(address: &Address, source: Option<IpAddr>) -> io::Result<TcpStream> {
    let target = (&*address.host, address.port);
    let Some(source) = source else {
        return TcpStream::connect(target).await;
    };

    let resolved = lookup_host(target)
        .await?
        .find(|resolved| resolved.is_ipv4() == source.is_ipv4())
        .ok_or(io::ErrorKind::AddrNotAvailable)?;
    let socket = match source {
        IpAddr::V4(_) => TcpSocket::new_v4()?,
        IpAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.bind(SocketAddr::new(source, 0))?;
    socket.connect(resolved).await
}

/// Explains a failed handshake.
fn handshake_error(address: &Address, error: &io::Error) -> Error {
    let cause = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<TlsError>());
    let time = |time: &UnixTime| WallTime((time.as_secs() as i64).saturating_mul(1_000_000));
    match cause {
        Some(TlsError::InvalidCertificate(CertificateError::ExpiredContext {
            time: now,
            not_after,
        })) => clock_skew_error(time(now), time(not_after))
            .with_help("if the clock is correct, restart the coordinator to renew its certificate"),
        Some(TlsError::InvalidCertificate(_)) => {
            let message = format!("the coordinator at {address} belongs to another cluster");
            Error::new(Code::Forbidden, message)
                .with_detail("its certificate is not signed by the trusted certificate authority")
                .with_help("dagmar token create ROLE    on that coordinator's machine")
        }
        Some(TlsError::InvalidMessage(_)) => Error::new(
            Code::Unreachable,
            format!("the server at {address} does not support TLS"),
        )
        .with_detail("it is not a coordinator, or it only accepts local connections")
        .with_help("dagmar coordinator --listen 0.0.0.0:7420    accepts remote connections"),
        _ => Error::new(
            Code::Unreachable,
            format!("{address} closed the connection"),
        )
        .with_detail(error.to_string())
        .with_help("rerun the command, or check the coordinator's log"),
    }
}

#[derive(Debug)]
struct Verifier {
    trust: Trust,
    /// The host name, which external certificates are checked against.
    host: Option<ServerName<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    fn roots(&self, intermediates: &[CertificateDer<'_>]) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        match &self.trust {
            Trust::Authorities(authorities) => {
                roots.add_parsable_certificates(authorities.iter().cloned());
            }
            Trust::Hash(hash) => {
                let matching = intermediates
                    .iter()
                    .filter(|certificate| authority_hash(certificate) == *hash);
                roots.add_parsable_certificates(
                    matching.map(|certificate| certificate.clone().into_owned()),
                );
            }
        }
        roots
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        let roots = self.roots(intermediates);
        if roots.is_empty() {
            return Err(CertificateError::UnknownIssuer.into());
        }
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
                .build()
                .map_err(|error| TlsError::General(error.to_string()))?;
        let verify_for = |name: &ServerName<'_>| {
            let verify_at =
                |time| verifier.verify_server_cert(certificate, intermediates, name, ocsp, time);
            match verify_at(now) {
                // A certificate is valid once it is issued, so "not yet valid" means that our clock
                // is behind. Verify it as of the start of its validity instead.
                Err(TlsError::InvalidCertificate(CertificateError::NotValidYetContext {
                    not_before,
                    ..
                })) => verify_at(not_before),
                verified => verified,
            }
        };

        // A certificate from an external CA may name the host instead of `SERVER_NAME`.
        let verified = verify_for(name);
        if let Err(TlsError::InvalidCertificate(cause)) = &verified
            && matches!(cause, CertificateError::NotValidForNameContext { .. })
            && let Some(host) = &self.host
        {
            return verify_for(host);
        }
        verified
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
