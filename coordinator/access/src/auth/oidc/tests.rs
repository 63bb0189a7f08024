use std::sync::{Arc, Mutex};

use axum::Router;
use axum::http::Uri;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dagmar_types::member::is_name;
use dagmar_types::role::Role;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode, get_current_timestamp};
use serde_json::{Value as Json, json};

use super::config::ProviderConfig;
use super::provider::{METADATA_LIFETIME, REFRESH_INTERVAL_MIN};
use super::*;

const ISSUER: &str = "https://login.example.com";
const USERS: &str = r#"
[providers.corp]
issuer = "https://login.example.com"
client_id = "dagmar"
bindings = [
  { group = "leads", role = "operator", namespace = "ml" },
  { group = "ml", role = "submitter", namespace = "ml" },
  { claims = { email = "*@audit.example.com" }, role = "viewer", namespace = "*" },
  { group = "ops", claims = { mfa = "true" }, role = "admin" },
  { group = "staff", role = "submitter" },
]
"#;

fn parse(text: &str) -> Result<ProviderConfig, Error> {
    config::parse(Path::new("sso.toml"), text).map(|mut providers| providers.remove(0))
}

fn jobs() -> String {
    USERS.replace("client_id", "audience")
}

struct Key {
    private: EncodingKey,
    public: Jwk,
}

impl Key {
    fn new(id: &str) -> Key {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let private = EncodingKey::from_ec_der(&pair.serialize_der());
        let mut public = Jwk::from_encoding_key(&private, Algorithm::ES256).unwrap();
        public.common.key_id = Some(id.to_owned());
        Key { private, public }
    }

    /// The header offers its own key, which a verifier must ignore.
    fn sign(&self, changes: Json) -> String {
        let kid = self.public.common.key_id.clone();
        let jwk = Some(self.public.clone());
        let header = Header {
            kid,
            jwk,
            ..Header::new(Algorithm::ES256)
        };
        encode(&header, &claims(changes), &self.private).unwrap()
    }

    fn verify(&self, config: &str, token: &str) -> Result<SsoIdentity, Error> {
        let keys = std::slice::from_ref(&self.public);
        UnverifiedToken::parse(token)?.verify(&parse(config).unwrap(), keys, Some("n"))
    }
}

/// Valid claims with some changes. Null removes a claim.
fn claims(changes: Json) -> Json {
    let mut claims = json!({
        "iss": ISSUER, "aud": "dagmar", "sub": "17", "exp": get_current_timestamp() + 3_600,
        "nonce": "n", "email": "anna@example.com", "email_verified": true, "groups": ["ml"],
    });
    let map = claims.as_object_mut().unwrap();
    map.extend(changes.as_object().unwrap().clone());
    map.retain(|_, value| !value.is_null());
    claims
}

#[track_caller]
fn assert_refused<T>(result: Result<T, Error>, reason: &str) {
    let report = result.map(drop).expect_err(reason).report();
    assert!(report.contains(reason), "expected {reason}: {report}");
}

#[test]
fn signed_tokens_with_wrong_claims_are_refused() {
    let key = Key::new("a");
    let now = get_current_timestamp();
    let anna = key.verify(USERS, &key.sign(json!({}))).unwrap();
    assert_eq!((&*anna.name, &*anna.subject), ("anna@example.com", "17"));

    for (changes, reason) in [
        (
            json!({"iss": "https://login.example.com.evil"}),
            "another issuer",
        ),
        (json!({"iss": null}), "no valid `iss`"),
        (json!({"aud": "wiki"}), "another audience"),
        (json!({"aud": []}), "another audience"),
        (json!({"aud": null}), "no valid `aud`"),
        (
            json!({"aud": ["dagmar", "wiki"], "azp": "wiki"}),
            "another client",
        ),
        (json!({"exp": now - 3_600}), "expired"),
        (json!({"exp": null}), "no valid `exp`"),
        (json!({"exp": "never"}), "no valid `exp`"),
        (json!({"nbf": now + 3_600}), "not valid yet"),
        (json!({"sub": ""}), "no valid `sub`"),
        (json!({"nonce": "other"}), "another sign-in"),
        (json!({"nonce": null}), "another sign-in"),
        (json!({"email_verified": false}), "no verified `email`"),
        (json!({"email_verified": null}), "no verified `email`"),
    ] {
        assert_refused(key.verify(USERS, &key.sign(changes)), reason);
    }
}

#[test]
fn forged_tokens_are_refused() {
    let mut key = Key::new("a");
    let genuine = key.sign(json!({}));
    let [header, payload, signature] = genuine.split('.').collect::<Vec<_>>()[..] else {
        panic!()
    };

    let part = |json: Json| URL_SAFE_NO_PAD.encode(json.to_string());
    let secret = EncodingKey::from_secret(json!(key.public).to_string().as_bytes()).unwrap();
    let promoted = part(claims(json!({"groups": ["leads"]})));
    for (token, reason) in [
        (String::new(), "not a signed JWT"),
        (
            format!("{}.{payload}.", part(json!({"alg": "none"}))),
            "not a signed JWT",
        ),
        (format!("{header}.{payload}."), "signature"),
        (format!("{header}.{promoted}.{signature}"), "signature"),
        (
            format!("{}.{payload}.{signature}", part(json!({"alg": "RS256"}))),
            "signature",
        ),
        (
            encode(&Header::new(Algorithm::HS256), &claims(json!({})), &secret).unwrap(),
            "asymmetric",
        ),
        (Key::new("a").sign(json!({})), "signature"),
        (Key::new("b").sign(json!({})), "key is unknown"),
    ] {
        assert_refused(key.verify(USERS, &token), reason);
    }
    key.public.common.public_key_use = Some(PublicKeyUse::Encryption);
    assert_refused(key.verify(USERS, &genuine), "key is unknown");
}

#[test]
fn matching_bindings_grant_their_highest_roles() {
    let key = Key::new("a");
    let ml = "ml".parse().unwrap();
    let roles = |changes| {
        let grants = key.verify(&jobs(), &key.sign(changes))?.grants?;
        Ok::<_, Error>((grants.cluster, grants.namespaces.get(&ml).copied()))
    };
    assert_eq!(
        roles(json!({"groups": "ml"})),
        Ok((None, Some(Role::Submitter)))
    );
    assert_eq!(
        roles(json!({"groups": ["ml", "leads"]})),
        Ok((None, Some(Role::Operator)))
    );
    assert_eq!(
        roles(json!({"groups": ["ops"], "mfa": true})),
        Ok((Some(Role::Admin), None))
    );
    assert_eq!(
        roles(json!({"groups": ["staff"]})),
        Ok((None, None)),
        "only in `default`"
    );

    let auditor = json!({"email": "bo@audit.example.com"});
    assert_eq!(
        roles(auditor),
        Ok((Some(Role::Viewer), Some(Role::Submitter)))
    );

    for unbound in [
        json!({"groups": null}),
        json!({"groups": ["ml-interns", "ML", "*"]}),
        json!({"groups": ["ops"], "mfa": false}),
        json!({"groups": [], "email": "bo@audit.example.com.evil"}),
        json!({"groups": [], "email": "bo@audit.example.com", "email_verified": false}),
    ] {
        assert_refused(roles(unbound), "has no role");
    }
}

#[test]
fn any_claim_becomes_a_valid_name() {
    let key = Key::new("a");
    let name = |sub: &str| {
        key.verify(&jobs(), &key.sign(json!({"sub": sub})))
            .unwrap()
            .name
    };
    assert_eq!(name("acme/etl"), "acme-etl@corp");
    let [first, second] = ["1", "2"].map(|end| name(&("é\n".repeat(40) + end)));
    assert!(
        is_name(&first) && first.ends_with("@corp") && first != second,
        "{first}"
    );
}

#[test]
fn unsafe_configurations_are_refused() {
    for (from, to, reason) in [
        ("https://", "http://", "expected an https:// URL"),
        ("https://", "http://localhost@", "expected an https:// URL"),
        ("group = \"ml\",", "", "needs a `group` or `claims`"),
        (
            "namespace",
            "namespaces",
            "line 6: unknown field `namespaces`",
        ),
        ("\"admin\"", "\"peer\"", "line 9: expected viewer"),
        ("client_id", "audience = 'x'\nclient_id", "set either"),
        (
            "client_id",
            "session_lifetime = '8d'\nclient_id",
            "from 1s to 7d",
        ),
        ("*@", "*@*", "at most one `*`"),
    ] {
        assert_refused(parse(&USERS.replace(from, to)), reason);
    }
    assert_refused(
        parse(&(USERS.replace("corp", "other") + USERS)),
        "only one provider",
    );
}

/// Serves a discovery document and a key set, which tests replace.
struct FakeIssuer {
    url: String,
    documents: Arc<Mutex<Json>>,
}

impl FakeIssuer {
    const DISCOVERY: &str = "/.well-known/openid-configuration";

    async fn start(key: &Key) -> FakeIssuer {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let issuer = FakeIssuer {
            url: url.clone(),
            documents: Arc::default(),
        };
        issuer.serve(
            Self::DISCOVERY,
            json!({"issuer": url, "jwks_uri": format!("{url}/keys")}),
        );
        issuer.publish(key);
        let documents = issuer.documents.clone();
        let respond =
            move |uri: Uri| std::future::ready(documents.lock().unwrap()[uri.path()].to_string());
        tokio::spawn(axum::serve(listener, Router::new().fallback(respond)).into_future());
        issuer
    }

    fn serve(&self, path: &str, document: Json) {
        self.documents.lock().unwrap()[path] = document;
    }

    fn publish(&self, key: &Key) {
        self.serve(
            "/keys",
            json!({"keys": [{"kty": "future", "kid": 1}, key.public]}),
        );
    }

    fn provider(&self, config: &str) -> Provider {
        Provider::new(parse(&config.replace(ISSUER, &self.url)).unwrap()).unwrap()
    }
}

#[tokio::test]
async fn keys_are_refreshed_at_a_limited_rate_and_outlast_a_short_outage() {
    let old = Key::new("old");
    let new = Key::new("new");
    let issuer = FakeIssuer::start(&old).await;
    let provider = issuer.provider(USERS);
    let verify = async |key: &Key, now| {
        let token = key.sign(json!({"iss": issuer.url}));
        provider
            .verify(&UnverifiedToken::parse(&token)?, None, now)
            .await
    };
    let mut now = Instant::now();
    verify(&old, now).await.unwrap();

    issuer.publish(&new);
    assert_refused(verify(&new, now).await, "key is unknown");
    now += REFRESH_INTERVAL_MIN;
    verify(&new, now).await.unwrap();
    assert_refused(verify(&old, now).await, "key is unknown");

    issuer.serve("/keys", Json::Null);
    now += REFRESH_INTERVAL_MIN;
    assert_refused(verify(&old, now).await, "unavailable");

    verify(&new, now).await.unwrap();
    now += METADATA_LIFETIME;
    assert_refused(verify(&new, now).await, "unavailable");

    issuer.publish(&new);
    assert_refused(verify(&new, now).await, "unavailable");
    verify(&new, now + REFRESH_INTERVAL_MIN).await.unwrap();
}

#[tokio::test]
async fn discovery_must_name_the_issuer_and_secure_urls() {
    let issuer = FakeIssuer::start(&Key::new("a")).await;
    for (document, reason) in [
        (
            json!({"issuer": ISSUER, "jwks_uri": format!("{}/keys", issuer.url)}),
            "names the issuer",
        ),
        (
            json!({"issuer": issuer.url, "jwks_uri": "http://example.com/"}),
            "an https:// URL",
        ),
    ] {
        issuer.serve(FakeIssuer::DISCOVERY, document);
        assert_refused(
            issuer.provider(USERS).metadata(Instant::now()).await,
            reason,
        );
    }
}

#[tokio::test]
async fn only_jobs_can_present_an_id_token() {
    let key = Key::new("a");
    let issuer = FakeIssuer::start(&key).await;
    let token = key.sign(json!({"iss": issuer.url}));
    let mut providers = IdentityProviders(vec![issuer.provider(USERS)]);
    assert_refused(
        providers.verify_job(&token).await,
        "no provider for CI jobs",
    );
    providers.0.push(issuer.provider(&jobs()));
    assert_eq!(providers.verify_job(&token).await.unwrap().name, "17@corp");
}
