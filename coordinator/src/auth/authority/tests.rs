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
fn token(authority: &Authority, role: Role, uses: u32) -> String {
    authority.token(Grant { role, until: NOW.plus(HOUR), uses }).unwrap()
}

fn join(
    authority: &Authority,
    token: &str,
    request: &[u8],
    now: WallTime,
) -> Result<Facts, String> {
    let admission = Admission { token, signing_request: request, name: "anna", removed: &|_| None };
    let signed = authority.admit(&admission, now).map_err(|error| error.message)?;
    Ok(Facts::of(&Der::from_pem_slice(signed.as_bytes()).unwrap()).unwrap())
}

#[test]
fn a_certificate_names_its_member_and_is_backdated() {
    let scratch = TempDir::new().unwrap();
    let authority = Authority::open(scratch.path()).unwrap();
    let text = token(&authority, Role::Admin, 1);
    let facts = join(&authority, &text, &request(), NOW).unwrap();
    let member = facts.member.unwrap();
    assert_eq!((member.role, &*member.name), (Role::Admin, "anna"));
    assert_eq!(member.cluster, authority.cluster());
    assert_eq!(facts.from.plus(HOUR), NOW);
    assert_eq!(facts.until.since(NOW), MEMBER_LIFETIME);
    // The CA survives a restart.
    assert_eq!(Authority::open(scratch.path()).unwrap().certificate(), authority.certificate());
}

#[test]
fn concurrent_coordinators_create_one_authority() {
    for _ in 0..20 {
        let scratch = TempDir::new().unwrap();
        let open = || Authority::open(scratch.path()).map(|authority| authority.text().to_owned());
        let made = std::thread::scope(|scope| {
            let threads = [0; 4].map(|_| scope.spawn(open));
            threads.map(|thread| thread.join().unwrap().unwrap())
        });
        assert!(made.iter().all(|text| *text == made[0]));
        let authority = Authority::open(scratch.path()).unwrap();
        join(&authority, &token(&authority, Role::Admin, 1), &request(), NOW).unwrap();
    }
}

#[test]
fn a_revocation_applies_even_if_the_clock_went_back() {
    let scratch = TempDir::new().unwrap();
    let authority = Authority::open(scratch.path()).unwrap();
    let joined = join(&authority, &token(&authority, Role::Admin, 1), &request(), NOW).unwrap();
    let restarted = Authority::open(scratch.path()).unwrap();
    let yesterday = WallTime(NOW.0 - 24 * HOUR.0 as i64);
    assert!(restarted.latest.or(yesterday) >= joined.from);
    assert_eq!(restarted.latest.or(NOW.plus(HOUR)), NOW.plus(HOUR));
}

/// The request of a P-384 key, signed with SHA-256: `openssl req` makes it with `-sha256`.
const OF_P384: &str = "3081f7307f02010030003076301006072a8648ce3d020106052b81040022036200041\
2ffa8013784366baac19687b23e6f7d219ebaa14984c0ba78a8c9b9b15581a3275544134ab32994e5b59a08284d187b\
8d073ed954400058effbec507883eb020f3bc378a7097ea31d9b3ce77914cdc3c48812de0ac85d6d45fb0541308f362\
aa000300a06082a8648ce3d0403020368003065023100ee7e3ffaaca983362adb8aa27999108bfca3bfeaf9dd08e262\
c1326b577cc25c58496c808259ba31193be3ab795c559202302f6c174ae17984c4e06b33f24b9b79acc1f228e02a9a5\
5a027f242cf0529707d06b04acc31e71d63f8eea72cd302130e";

#[test]
fn a_certificate_has_the_key_of_its_request() {
    use x509_parser::certificate::X509Certificate;

    let scratch = TempDir::new().unwrap();
    let authority = Authority::open(scratch.path()).unwrap();
    let byte = |at| u8::from_str_radix(&OF_P384[at..at + 2], 16).unwrap();
    let asked: Vec<u8> = (0..OF_P384.len()).step_by(2).map(byte).collect();
    let signed = authority.sign(&asked, (Role::Viewer, "anna"), None, NOW).unwrap();
    let der = Der::from_pem_slice(signed.as_bytes()).unwrap();
    let (_, certificate) = X509Certificate::from_der(&der).unwrap();
    let (_, request) = X509CertificationRequest::from_der(&asked).unwrap();
    let info = &request.certification_request_info;
    assert_eq!(certificate.public_key().raw, info.subject_pki.raw);
}

#[test]
fn a_token_admits_one_member() {
    let scratch = TempDir::new().unwrap();
    let authority = Authority::open(scratch.path()).unwrap();
    let text = token(&authority, Role::Worker, 1);
    let first = request();
    let joined = join(&authority, &text, &first, NOW).unwrap();
    // A lost response is repeated, but only to the same key, even after a restart.
    assert_eq!(join(&authority, &text, &first, NOW), Ok(joined));
    for authority in [&authority, &Authority::open(scratch.path()).unwrap()] {
        let other = join(authority, &text, &request(), NOW).unwrap_err();
        assert!(other.contains("used before"), "{other}");
    }
}

#[test]
fn a_removed_member_needs_a_new_token_to_rejoin() {
    let scratch = TempDir::new().unwrap();
    let authority = Authority::open(scratch.path()).unwrap();
    let (used, request) = (token(&authority, Role::Viewer, 1), request());
    let admit = |token: &str, name: &str, after: Option<WallTime>| {
        let admission = Admission { token, signing_request: &request, name, removed: &|_| after };
        authority.admit(&admission, NOW)
    };
    assert!(admit(&used, "anna", None).is_ok() && admit(&used, "anna", None).is_ok());
    assert!(admit(&used, "bert", None).is_err(), "a token is for one member");
    assert!(admit(&used, "anna", Some(NOW)).is_err(), "she was removed");
    assert!(admit(&token(&authority, Role::Viewer, 1), "anna", Some(NOW)).is_ok());
    let later = Some(NOW.plus(HOUR));
    assert!(admit(&token(&authority, Role::Viewer, 1), "anna", later).is_err(), "a clock is off");
}

#[test]
fn a_removed_worker_cannot_rejoin_with_its_token() {
    let scratch = TempDir::new().unwrap();
    let authority = Authority::open(scratch.path()).unwrap();
    let (text, request) = (token(&authority, Role::Worker, 1), request());
    let worker = join(&authority, &text, &request, NOW).unwrap().member.unwrap().name;
    // A worker is revoked by its id, whatever name it claims.
    let removed = &|name: &str| (name == worker).then_some(NOW);
    let admission = Admission { token: &text, signing_request: &request, name: "else", removed };
    assert!(authority.admit(&admission, NOW).is_err());
}

#[test]
fn a_token_can_admit_several_members() {
    let scratch = TempDir::new().unwrap();
    let authority = Authority::open(scratch.path()).unwrap();
    let text = token(&authority, Role::Worker, 2);
    let members = [(); 2].map(|()| join(&authority, &text, &request(), NOW).unwrap().member);
    assert_ne!(members[0], members[1]);
    assert!(join(&authority, &text, &request(), NOW).is_err());
}

#[test]
fn other_tokens_are_refused() {
    let (scratch, elsewhere) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let authority = Authority::open(scratch.path()).unwrap();
    let text = token(&authority, Role::Viewer, 1);
    let refusal = |token: &str, now| join(&authority, token, &request(), now).unwrap_err();
    assert!(refusal(&text, NOW.plus(HOUR).plus(HOUR)).contains("expired at"));
    let raised = text.replace("viewer", "admin");
    let foreign = token(&Authority::open(elsewhere.path()).unwrap(), Role::Viewer, 1);
    for other in [&*raised, &*foreign, &text[..text.len() - 1], "", "dagmar1"] {
        assert!(refusal(other, NOW).contains("not one of this cluster"), "{other}");
    }
}
