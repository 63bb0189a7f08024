//! Join tokens and API tokens. They are signed, not stored; only uses of join tokens are recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use aws_lc_rs::hmac;
use dagmar_client::connection::{API_TOKEN_PREFIX, CertificateClaims};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::member::{MemberName, Role};
use dagmar_common::time::WallTime;

use super::check_client_name;
use crate::auth::hex;
use crate::web::UrlSigner;

/// The prefix of join tokens.
const JOIN_TOKEN_PREFIX: &str = "dagmar1";

/// Lines `NONCE KEY`: a use of a token, and the key that was certified for it.
const USED_TOKENS_FILE: &str = "tokens.used";

/// A request to join the cluster.
pub struct JoinAttempt<'a> {
    pub token: &'a str,
    pub signing_request: &'a [u8],
    pub name: &'a str,
    /// Returns when a member of this name was revoked, if ever.
    pub revoked_until: &'a dyn Fn(&str) -> Option<WallTime>,
}

/// A new member whose token was accepted.
pub struct AdmittedMember {
    pub role: Role,
    pub name: String,
    /// When an earlier member of the same name was revoked.
    pub revoked_until: Option<WallTime>,
}

pub struct TokenIssuer {
    secret: hmac::Key,
    pub url_signer: UrlSigner,
    path: PathBuf,
    /// The certified keys, by token nonce.
    used: Mutex<BTreeMap<String, Vec<String>>>,
}

/// What a join token permits.
#[derive(Clone, Copy, Debug)]
pub struct JoinGrant {
    pub role: Role,
    pub expires_at: WallTime,
    /// How many members may join with it.
    pub uses: u32,
}

impl TokenIssuer {
    /// `seed` is a secret of this cluster's coordinators.
    pub fn open(data_dir: &Path, seed: Digest) -> Result<TokenIssuer, Error> {
        let path = data_dir.join(USED_TOKENS_FILE);
        let text = dagmar_storage::files::read_if_exists(&path)?.unwrap_or_default();
        let text = String::from_utf8_lossy(&text).into_owned();
        let mut used = BTreeMap::<String, Vec<String>>::new();
        for (nonce, key) in text.lines().filter_map(|line| line.split_once(' ')) {
            used.entry(nonce.to_owned()).or_default().push(key.to_owned());
        }
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &seed.0);
        Ok(TokenIssuer {
            secret,
            url_signer: UrlSigner::new(&seed.0),
            path,
            used: Mutex::new(used),
        })
    }

    /// The claims are in plain text, so whoever finds a token can see what it is for.
    pub fn issue_join_token(&self, authority: &str, grant: JoinGrant, nonce: &str) -> String {
        let JoinGrant { role, expires_at, uses } = grant;
        let expires_at = expires_at.0 / 1_000_000;
        let claims = format!("{JOIN_TOKEN_PREFIX}.{authority}.{role}.{expires_at}.{uses}.{nonce}");
        self.sign(&claims)
    }

    /// Issues an API token, which a client sends with each call. It has the claims of a
    /// certificate.
    pub fn issue_api_token(&self, client: &MemberName, from: WallTime, until: WallTime) -> String {
        let MemberName { role, name, .. } = client;
        // The name comes last because it can contain dots.
        self.sign(&format!("{API_TOKEN_PREFIX}.{role}.{}.{}.{name}", from.0, until.0))
    }

    /// The claims of an API token; `None` if it was not issued for this cluster.
    pub fn verify_api_token(&self, cluster: &str, token: &str) -> Option<CertificateClaims> {
        let claims = self.verify(token)?.strip_prefix(API_TOKEN_PREFIX)?.strip_prefix('.')?;
        let [role, from, until, name] = claims.splitn(4, '.').collect::<Vec<_>>()[..] else {
            return None;
        };
        let (cluster, name) = (cluster.to_owned(), name.to_owned());
        let member = MemberName { cluster, role: Role::parse(role)?, name };
        let time = |text: &str| text.parse().ok().map(WallTime);
        Some(CertificateClaims {
            member: Some(member),
            not_before: time(from)?,
            not_after: time(until)?,
        })
    }

    fn sign(&self, claims: &str) -> String {
        format!("{claims}.{}", hex(hmac::sign(&self.secret, claims.as_bytes()).as_ref()))
    }

    /// Verifies a token's signature and returns the signed part.
    fn verify<'a>(&self, token: &'a str) -> Option<&'a str> {
        let (claims, tag) = token.rsplit_once('.')?;
        hmac::verify(&self.secret, claims.as_bytes(), &Digest::from_hex(tag)?.0).ok()?;
        Some(claims)
    }

    /// Redeems a token for the holder of `key`. The first response may be lost, so the same holder
    /// may redeem it again under the same name, unless that name was revoked.
    pub fn redeem(
        &self,
        attempt: &JoinAttempt<'_>,
        key: &Digest,
        now: WallTime,
    ) -> Result<AdmittedMember, Error> {
        let (token, name) = (attempt.token, attempt.name);
        let refused = |message: &str| {
            Error::new(Code::Forbidden, message).with_help(
                "dagmar token create ROLE    creates a new token; run it on a coordinator's machine",
            )
        };
        let unknown = || refused("the token is not valid for this cluster");
        let claims = self.verify(token).ok_or_else(unknown)?;
        let parts: Vec<&str> = claims.split('.').collect();
        let [JOIN_TOKEN_PREFIX, _, role, expires_at, uses, nonce] = parts[..] else {
            return Err(unknown());
        };
        let role = Role::parse(role).ok_or_else(unknown)?;
        let expires_at = WallTime(
            expires_at.parse::<i64>().map_or(0, |seconds| seconds.saturating_mul(1_000_000)),
        );
        if expires_at < now {
            return Err(refused(&format!("the token expired at {}", expires_at.rfc3339()))
                .with_detail(format!("the coordinator's current time is {}", now.rfc3339())));
        }
        let (name, key) = match role {
            // Workers are named by their keys, so that a repeated request gets the same name.
            Role::Worker | Role::Peer => (format!("{key:.32}"), key.to_string()),
            _ => {
                // Checked before the token is spent, so that the caller can try another name.
                check_client_name(name)?;
                let identity = Digest::of(format!("{key} {name}").as_bytes());
                (name.to_owned(), identity.to_string())
            }
        };
        let revoked_until = (attempt.revoked_until)(&name);
        let admitted = AdmittedMember { role, name, revoked_until };
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        let holders = used.entry(nonce.to_owned()).or_default();
        if holders.contains(&key) && revoked_until.is_none() {
            return Ok(admitted);
        }
        if holders.len() >= uses.parse().unwrap_or(1) {
            return Err(refused("the token has already been used"));
        }
        // Durable before the certificate exists.
        self.append_use(&format!("{nonce} {key}\n"))?;
        holders.push(key);
        Ok(admitted)
    }

    /// All uses, as `NONCE-KEY`.
    pub fn uses(&self) -> BTreeSet<String> {
        let used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        let pairs = used.iter().flat_map(|(nonce, keys)| keys.iter().map(move |key| (nonce, key)));
        pairs.map(|(nonce, key)| format!("{nonce}-{key}")).collect()
    }

    /// Adds uses from another coordinator, which is responsible for persisting them.
    pub fn merge_uses<'a>(&self, uses: impl Iterator<Item = &'a str>) {
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        for (nonce, key) in uses.filter_map(|entry| entry.split_once('-')) {
            let holders = used.entry(nonce.to_owned()).or_default();
            if !holders.iter().any(|known| known == key) {
                holders.push(key.to_owned());
            }
        }
    }

    fn append_use(&self, line: &str) -> Result<(), Error> {
        let file = File::options().create(true).append(true).open(&self.path);
        let written = file.and_then(|mut file| {
            file.write_all(line.as_bytes())?;
            file.sync_all()
        });
        written.map_err(|error| Error::storage("write", &self.path, &error))
    }
}
