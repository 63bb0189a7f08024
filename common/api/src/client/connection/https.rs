//! Connections to `https://` URLs: a proxy or a coordinator with an ordinary server certificate.

use std::io;
use std::sync::Arc;

use dagmar_types::error::{Code, Error};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, Error as TlsError, RootCertStore,
};
use tonic::codegen::http::StatusCode;

use super::Address;
use super::tls::{self, HTTP2};

/// Connects, and verifies the server as a browser would.
pub async fn open(address: &Address) -> Result<TlsStream<TcpStream>, Error> {
    let name = ServerName::try_from(address.host.clone())
        .map_err(|_| Error::new(Code::Usage, format!("invalid host name in {address}")))?;
    let stream = tls::handshake(address, None, name, config()?, handshake_error).await?;
    let (_, session) = stream.get_ref();
    if session.alpn_protocol() != Some(HTTP2) {
        return Err(no_http2_error(address));
    }
    Ok(stream)
}

/// Trusts the system's CAs, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
fn config() -> Result<ClientConfig, Error> {
    let loaded = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(loaded.certs);
    if roots.is_empty() {
        let error = Error::new(Code::Forbidden, "no trusted certificate authorities found")
            .with_help("install the package ca-certificates, or correct SSL_CERT_FILE");
        return Err(loaded
            .errors
            .iter()
            .fold(error, |error, cause| error.with_detail(cause.to_string())));
    }

    let mut config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::wrap(Code::Internal, "cannot set up TLS", error))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![HTTP2.to_vec()];
    Ok(config)
}

fn handshake_error(address: &Address, error: &io::Error) -> Error {
    let untrusted = || {
        Error::new(
            Code::Forbidden,
            format!("the certificate of {address} is not trusted"),
        )
    };
    match error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<TlsError>())
    {
        Some(TlsError::InvalidCertificate(CertificateError::UnknownIssuer)) => untrusted()
            .with_detail("its issuer is unknown, or the server omits an intermediate certificate")
            .with_help("export SSL_CERT_FILE=FILE    to trust a private certificate authority")
            .with_help("omit https:// if you joined this cluster with a join token"),
        Some(TlsError::InvalidCertificate(cause)) => untrusted()
            .with_detail(cause.to_string())
            .with_help("check the host name in the URL, and the server's certificate"),
        Some(TlsError::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
            no_http2_error(address)
        }
        _ => Error::new(
            Code::Unreachable,
            format!("the TLS handshake with {address} failed"),
        )
        .with_detail(error.to_string())
        .with_help("check the port in the URL, and the server's log"),
    }
}

fn no_http2_error(address: &Address) -> Error {
    Error::new(Code::Usage, format!("{address} does not support HTTP/2"))
        .with_help("enable HTTP/2 in the proxy; for nginx: listen 443 ssl http2")
}

/// Explains an error response from a proxy. None for the HTTP status 200, which a coordinator uses
/// even for errors.
pub fn proxy_error(address: &Address, status: StatusCode) -> Option<Error> {
    let error = |code| {
        Error::new(
            code,
            format!("{address} responded with HTTP status {status}"),
        )
    };
    Some(match status {
        StatusCode::OK => return None,
        StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
            error(Code::Unreachable)
                .with_detail("the proxy got no response from a coordinator")
                .with_help("wait a moment and rerun the command, or check the proxy's log")
        }
        StatusCode::PAYLOAD_TOO_LARGE => error(Code::Usage)
            .with_help("remove the proxy's limit; for nginx: client_max_body_size 0"),
        StatusCode::TOO_MANY_REQUESTS => {
            error(Code::Busy).with_help("wait a moment, then rerun the command")
        }
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => error(Code::Forbidden)
            .with_help("the proxy must pass on requests with an `authorization: Bearer` header"),
        _ => error(Code::Usage)
            .with_help("check the URL; the proxy must forward gRPC calls to the coordinators"),
    })
}
