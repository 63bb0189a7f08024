//! Tests of certificates and tokens, with an injected clock.
#![allow(clippy::unwrap_used)]

use dagmar_types::member::{MemberId, TokenId};
use tempfile::TempDir;
use tokio_rustls::rustls::pki_types::CertificateDer as Der;

use super::*;

const HOUR: Span = Span::from_secs(3_600);
const NOW: WallTime = WallTime(1_797_000_000_000_000);

fn request() -> Vec<u8> {
    let key = KeyPair::generate().unwrap();
    CertificateParams::default()
        .serialize_request(&key)
        .unwrap()
        .der()
        .to_vec()
}

fn anna() -> MemberName {
    MemberName {
        cluster: "c".into(),
        role: Role::Admin,
        name: "anna".into(),
        id: Some(MemberId(7)),
    }
}

#[test]
fn a_certificate_names_its_member_and_is_backdated() {
    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::open(dir.path()).unwrap();
    let signed = authority.sign(&request(), &anna(), NOW).unwrap();
    let claims =
        CertificateClaims::from_der(&Der::from_pem_slice(signed.as_bytes()).unwrap()).unwrap();
    assert_eq!(claims.member, Some(anna()));
    assert_eq!(claims.not_before.plus(HOUR), NOW);
    assert_eq!(claims.not_after.since(NOW), CERTIFICATE_LIFETIME);

    // The CA survives a restart.
    assert_eq!(
        CertificateAuthority::open(dir.path())
            .unwrap()
            .certificate(),
        authority.certificate()
    );
}

#[test]
fn concurrent_coordinators_create_one_authority() {
    for _ in 0..20 {
        let dir = TempDir::new().unwrap();
        let open =
            || CertificateAuthority::open(dir.path()).map(|authority| authority.pem().to_owned());
        let pems = std::thread::scope(|scope| {
            let threads = [0; 4].map(|_| scope.spawn(open));
            threads.map(|thread| thread.join().unwrap().unwrap())
        });
        assert!(pems.iter().all(|text| *text == pems[0]));
        let authority = CertificateAuthority::open(dir.path()).unwrap();
        authority.sign(&request(), &anna(), NOW).unwrap();
    }
}

/// The signing request of a P-384 key, signed with SHA-256 by `openssl req -sha256`.
const P384_SIGNING_REQUEST: &str = "3081f7307f02010030003076301006072a8648ce3d020106052b81040022036200041\
2ffa8013784366baac19687b23e6f7d219ebaa14984c0ba78a8c9b9b15581a3275544134ab32994e5b59a08284d187b\
8d073ed954400058effbec507883eb020f3bc378a7097ea31d9b3ce77914cdc3c48812de0ac85d6d45fb0541308f362\
aa000300a06082a8648ce3d0403020368003065023100ee7e3ffaaca983362adb8aa27999108bfca3bfeaf9dd08e262\
c1326b577cc25c58496c808259ba31193be3ab795c559202302f6c174ae17984c4e06b33f24b9b79acc1f228e02a9a5\
5a027f242cf0529707d06b04acc31e71d63f8eea72cd302130e";

#[test]
fn a_certificate_has_the_key_of_its_request() {
    use x509_parser::certificate::X509Certificate;

    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::open(dir.path()).unwrap();
    let byte = |at| u8::from_str_radix(&P384_SIGNING_REQUEST[at..at + 2], 16).unwrap();
    let request_der: Vec<u8> = (0..P384_SIGNING_REQUEST.len())
        .step_by(2)
        .map(byte)
        .collect();
    let signed = authority.sign(&request_der, &anna(), NOW).unwrap();
    let der = Der::from_pem_slice(signed.as_bytes()).unwrap();
    let (_, certificate) = X509Certificate::from_der(&der).unwrap();
    let (_, request) = X509CertificationRequest::from_der(&request_der).unwrap();
    let info = &request.certification_request_info;
    assert_eq!(certificate.public_key().raw, info.subject_pki.raw);
}

#[test]
fn expired_forged_and_foreign_tokens_are_refused() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let [ours, theirs] = dirs
        .each_ref()
        .map(|dir| CertificateAuthority::open(dir.path()).unwrap());
    let token = NewToken {
        id: TokenId(7),
        expires_at: NOW,
    };
    let [text, foreign] =
        [&ours, &theirs].map(|authority| authority.issue_join_token(Role::Viewer, token));
    let verify = |text: &str, now| {
        ours.tokens
            .verify_join_token(text, now)
            .map_err(|error| error.message)
    };

    assert_eq!(verify(&text, NOW), Ok(token.id));
    assert!(
        verify(&text, NOW.plus(HOUR))
            .unwrap_err()
            .contains("expired at")
    );

    let forged = text.replace(&token.id.to_string(), &TokenId(8).to_string());
    let api_token = ours.tokens.issue_api_token(Role::Viewer, token);
    for invalid in [
        &*forged,
        &foreign,
        &api_token,
        &text[..text.len() - 1],
        "",
        "dagmar1",
    ] {
        assert!(
            verify(invalid, NOW)
                .unwrap_err()
                .contains("not valid for this"),
            "{invalid}"
        );
    }
    assert_eq!(ours.tokens.verify_api_token(&text), None);
}
