//! Tests of handshakes with certificates from the cluster's CA and from an external one.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use dagmar_api::client::connection::{Address, Credentials, connect, write_private_file};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use super::*;

/// Writes a certificate signed by an external CA.
fn write_certificate(path: &Path, authority: &(String, Issuer<'static, KeyPair>), name: SanType) {
    let key = KeyPair::generate().unwrap();
    let mut parameters = CertificateParams::default();
    parameters.subject_alt_names.push(name);
    let signed = parameters.signed_by(&key, &authority.1).unwrap();
    let text = signed.pem() + &authority.0 + &key.serialize_pem();
    write_private_file(path, &text).unwrap();
}

fn external_ca() -> (String, Issuer<'static, KeyPair>) {
    let key = KeyPair::generate().unwrap();
    let mut parameters = CertificateParams::default();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let text = parameters.self_signed(&key).unwrap().pem();
    (text, Issuer::new(parameters, key))
}

/// Connects with a client certificate, and returns the member that the coordinator sees.
async fn handshake(data_dir: &Path, client: &Path) -> Result<String, Error> {
    let authority = Arc::new(CertificateAuthority::open(data_dir).unwrap());
    let tls = acceptor(data_dir, authority, None)?;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = Address::parse(&listener.local_addr().unwrap().to_string()).unwrap();
    let accept = async {
        let (stream, _) = listener.accept().await.unwrap();
        let stream = tls.accept(stream).await.ok()?;
        let certificate = stream.get_ref().1.peer_certificates()?.first().cloned()?;
        CertificateClaims::from_der(&certificate)?.member
    };
    let client = Credentials::Certificate(client.to_owned());
    let addresses = address.into();
    let (member, connected) = tokio::join!(accept, connect(&addresses, &client));
    connected?;
    Ok(member.map(|member| member.to_string()).unwrap_or_default())
}

#[tokio::test]
async fn external_certificates_work_if_both_ends_have_them() {
    let server = TempDir::new().unwrap();
    let client = TempDir::new().unwrap();
    let authority = external_ca();
    let host = SanType::IpAddress([127, 0, 0, 1].into());
    write_certificate(
        &server.path().join(CERTIFICATE_FILE),
        &authority,
        host.clone(),
    );
    let anna = "dagmar://c/viewer/anna";
    let file = client.path().join("anna.pem");
    write_certificate(&file, &authority, SanType::URI(anna.try_into().unwrap()));
    assert_eq!(handshake(server.path(), &file).await.as_deref(), Ok(anna));
    assert!(
        MemberCertificate::read(&file)
            .unwrap()
            .is_externally_issued()
    );

    // A coordinator with a different CA is not trusted.
    write_certificate(&server.path().join(CERTIFICATE_FILE), &external_ca(), host);
    let refused = handshake(server.path(), &file).await.unwrap_err();
    assert!(
        refused.message.contains("belongs to another cluster"),
        "{refused}"
    );
}

/// Whether a chain passes the handshake in 2020, given the years in which its parts are valid.
fn accepts_chain(leaf_years: [i32; 2], ca_years: [i32; 2]) -> bool {
    let parameters = |name: &str, [from, until]: [i32; 2]| {
        let mut parameters = CertificateParams::new([name.to_owned()]).unwrap();
        parameters
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        parameters.not_before = rcgen::date_time_ymd(from, 1, 1);
        parameters.not_after = rcgen::date_time_ymd(until, 1, 1);
        parameters
    };
    let (root_pem, root) = external_ca();
    let ca_key = KeyPair::generate().unwrap();
    let mut ca = parameters("intermediate", ca_years);
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let chain = [ca.signed_by(&ca_key, &root).unwrap().der().clone()];
    let leaf = parameters("leaf", leaf_years)
        .signed_by(&KeyPair::generate().unwrap(), &Issuer::new(ca, ca_key))
        .unwrap();

    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(root_pem.as_bytes()).unwrap())
        .unwrap();
    let provider = Arc::new(aws_lc_rs::default_provider());
    let inner = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .unwrap();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(1_600_000_000));
    IgnoreValidityPeriod(inner)
        .verify_client_cert(leaf.der(), &chain, now)
        .is_ok()
}

#[test]
fn only_the_leaf_may_be_outside_its_validity_period() {
    let valid = [2000, 2040];
    assert!(accepts_chain(valid, valid));
    for invalid in [[2000, 2010], [2030, 2040]] {
        assert!(accepts_chain(invalid, valid));
        assert!(!accepts_chain(valid, invalid));
    }
}
