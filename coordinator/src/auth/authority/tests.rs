//! Tests of certificates and tokens, with an injected clock.
#![allow(clippy::unwrap_used)]

use dagmar_common::time::Span;
use tempfile::TempDir;
use tokio_rustls::rustls::pki_types::CertificateDer as Der;

use super::*;

const HOUR: Span = Span::from_secs(3_600);
const NOW: WallTime = WallTime(1_797_000_000_000_000);

fn request() -> Vec<u8> {
    let key = KeyPair::generate().unwrap();
    CertificateParams::default().serialize_request(&key).unwrap().der().to_vec()
}

/// A token for the next hour.
fn token(authority: &CertificateAuthority, role: Role, uses: u32) -> String {
    authority.issue_join_token(JoinGrant { role, expires_at: NOW.plus(HOUR), uses }).unwrap()
}

fn join(
    authority: &CertificateAuthority,
    token: &str,
    request: &[u8],
    now: WallTime,
) -> Result<CertificateClaims, String> {
    let admission =
        JoinAttempt { token, signing_request: request, name: "anna", revoked_until: &|_| None };
    let signed = authority.admit(&admission, now).map_err(|error| error.message)?;
    Ok(CertificateClaims::from_der(&Der::from_pem_slice(signed.as_bytes()).unwrap()).unwrap())
}

#[test]
fn a_certificate_names_its_member_and_is_backdated() {
    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::open(dir.path()).unwrap();
    let join_token = token(&authority, Role::Admin, 1);
    let claims = join(&authority, &join_token, &request(), NOW).unwrap();
    let member = claims.member.unwrap();
    assert_eq!((member.role, &*member.name), (Role::Admin, "anna"));
    assert_eq!(member.cluster, authority.cluster());
    assert_eq!(claims.not_before.plus(HOUR), NOW);
    assert_eq!(claims.not_after.since(NOW), MEMBER_LIFETIME);
    // The CA survives a restart.
    assert_eq!(
        CertificateAuthority::open(dir.path()).unwrap().certificate(),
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
        join(&authority, &token(&authority, Role::Admin, 1), &request(), NOW).unwrap();
    }
}

#[test]
fn a_revocation_applies_even_if_the_clock_went_back() {
    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::open(dir.path()).unwrap();
    let joined = join(&authority, &token(&authority, Role::Admin, 1), &request(), NOW).unwrap();
    let restarted = CertificateAuthority::open(dir.path()).unwrap();
    let yesterday = WallTime(NOW.0 - 24 * HOUR.0 as i64);
    assert!(restarted.high_water_mark.at_least(yesterday) >= joined.not_before);
    assert_eq!(restarted.high_water_mark.at_least(NOW.plus(HOUR)), NOW.plus(HOUR));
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
    let request_der: Vec<u8> = (0..P384_SIGNING_REQUEST.len()).step_by(2).map(byte).collect();
    let signed = authority.sign(&request_der, Role::Viewer, "anna", None, NOW).unwrap();
    let der = Der::from_pem_slice(signed.as_bytes()).unwrap();
    let (_, certificate) = X509Certificate::from_der(&der).unwrap();
    let (_, request) = X509CertificationRequest::from_der(&request_der).unwrap();
    let info = &request.certification_request_info;
    assert_eq!(certificate.public_key().raw, info.subject_pki.raw);
}

#[test]
fn a_token_admits_one_member() {
    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::open(dir.path()).unwrap();
    let join_token = token(&authority, Role::Worker, 1);
    let first = request();
    let joined = join(&authority, &join_token, &first, NOW).unwrap();
    // A lost response is repeated, but only to the same key, even after a restart.
    assert_eq!(join(&authority, &join_token, &first, NOW), Ok(joined));
    for authority in [&authority, &CertificateAuthority::open(dir.path()).unwrap()] {
        let error = join(authority, &join_token, &request(), NOW).unwrap_err();
        assert!(error.contains("already been used"), "{error}");
    }
}

#[test]
fn a_removed_member_needs_a_new_token_to_rejoin() {
    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::open(dir.path()).unwrap();
    let (used_token, request) = (token(&authority, Role::Viewer, 1), request());
    let admit = |token: &str, name: &str, revoked_until: Option<WallTime>| {
        let admission = JoinAttempt {
            token,
            signing_request: &request,
            name,
            revoked_until: &|_| revoked_until,
        };
        authority.admit(&admission, NOW)
    };
    assert!(admit(&used_token, "anna", None).is_ok() && admit(&used_token, "anna", None).is_ok());
    assert!(admit(&used_token, "bert", None).is_err(), "a token is for one member");
    assert!(admit(&used_token, "anna", Some(NOW)).is_err(), "the member is revoked");
    assert!(admit(&token(&authority, Role::Viewer, 1), "anna", Some(NOW)).is_ok());
    let later = Some(NOW.plus(HOUR));
    assert!(admit(&token(&authority, Role::Viewer, 1), "anna", later).is_err(), "clock skew");
}

#[test]
fn a_removed_worker_cannot_rejoin_with_its_token() {
    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::open(dir.path()).unwrap();
    let (join_token, request) = (token(&authority, Role::Worker, 1), request());
    let worker = join(&authority, &join_token, &request, NOW).unwrap().member.unwrap().name;
    // A worker is revoked by its id, whatever name it claims.
    let revoked_until = &|name: &str| (name == worker).then_some(NOW);
    let admission =
        JoinAttempt { token: &join_token, signing_request: &request, name: "else", revoked_until };
    assert!(authority.admit(&admission, NOW).is_err());
}

#[test]
fn a_token_can_admit_several_members() {
    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::open(dir.path()).unwrap();
    let join_token = token(&authority, Role::Worker, 2);
    let members = [(); 2].map(|()| join(&authority, &join_token, &request(), NOW).unwrap().member);
    assert_ne!(members[0], members[1]);
    assert!(join(&authority, &join_token, &request(), NOW).is_err());
}

#[test]
fn expired_forged_and_foreign_tokens_are_refused() {
    let (dir, other_dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let authority = CertificateAuthority::open(dir.path()).unwrap();
    let join_token = token(&authority, Role::Viewer, 1);
    let refusal = |token: &str, now| join(&authority, token, &request(), now).unwrap_err();
    assert!(refusal(&join_token, NOW.plus(HOUR).plus(HOUR)).contains("expired at"));
    let escalated = join_token.replace("viewer", "admin");
    let foreign = token(&CertificateAuthority::open(other_dir.path()).unwrap(), Role::Viewer, 1);
    for invalid in [&*escalated, &*foreign, &join_token[..join_token.len() - 1], "", "dagmar1"] {
        assert!(refusal(invalid, NOW).contains("not valid for this cluster"), "{invalid}");
    }
}
