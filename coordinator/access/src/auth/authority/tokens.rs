//! The text of join tokens and API tokens: `PREFIX.ROLE.ID.EXPIRY.SIGNATURE`.
//!
//! The signature is the secret, and is never stored. The role is only for display, so that whoever
//! finds a token can see what it is for, and revoke it by its id.

use aws_lc_rs::hmac;
use dagmar_api::client::connection::API_TOKEN_PREFIX;
use dagmar_state_machine::members::NewToken;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::member::TokenId;
use dagmar_types::role::Role;
use dagmar_types::time::WallTime;

use crate::auth::credential::Credential;
use crate::auth::hex;
use crate::auth::signed_url::UrlSigner;

/// The full prefix of a join token is `dagmar1.HASH`, with the hash of the CA's certificate.
const JOIN_TOKEN_PREFIX: &str = "dagmar1";

pub struct TokenIssuer {
    secret: hmac::Key,
    pub url_signer: UrlSigner,
}

impl TokenIssuer {
    /// `seed` is a secret of this cluster's coordinators.
    pub(super) fn new(seed: Digest) -> TokenIssuer {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &seed.0);
        TokenIssuer {
            secret,
            url_signer: UrlSigner::new(&seed.0),
        }
    }

    pub(super) fn issue_join_token(&self, authority: &str, role: Role, token: NewToken) -> String {
        self.sign(&format!("{JOIN_TOKEN_PREFIX}.{authority}"), role, token)
    }

    pub fn issue_api_token(&self, role: Role, token: NewToken) -> String {
        self.sign(API_TOKEN_PREFIX, role, token)
    }

    /// None unless this cluster has issued it as an API token.
    pub fn verify_api_token(&self, text: &str) -> Option<Credential> {
        let NewToken { id, expires_at } = self.verify(API_TOKEN_PREFIX, text)?;
        Some(Credential::ApiToken { id, expires_at })
    }

    pub(crate) fn verify_join_token(&self, text: &str, now: WallTime) -> Result<TokenId, Error> {
        let refused = |message: &str| {
            Error::new(Code::Forbidden, message)
                .with_help("ask an admin for a new token: dagmar token create ROLE")
        };
        match self.verify(JOIN_TOKEN_PREFIX, text) {
            None => Err(refused("the token is not valid for this cluster")),
            Some(NewToken { expires_at, .. }) if expires_at < now => {
                Err(
                    refused(&format!("the token expired at {}", expires_at.rfc3339())).with_detail(
                        format!("the coordinator's current time is {}", now.rfc3339()),
                    ),
                )
            }
            Some(token) => Ok(token.id),
        }
    }

    fn sign(&self, prefix: &str, role: Role, token: NewToken) -> String {
        let claims = format!("{prefix}.{role}.{}.{}", token.id, token.expires_at.0);
        format!(
            "{claims}.{}",
            hex(hmac::sign(&self.secret, claims.as_bytes()).as_ref())
        )
    }

    fn verify(&self, prefix: &str, text: &str) -> Option<NewToken> {
        if !text.starts_with(prefix) {
            return None;
        }

        let (claims, signature) = text.rsplit_once('.')?;
        hmac::verify(
            &self.secret,
            claims.as_bytes(),
            &Digest::from_hex(signature)?.0,
        )
        .ok()?;
        // Parse from the end, because the prefix of a join token contains a dot.
        let mut parts = claims.rsplit('.');
        let expires_at = WallTime(parts.next()?.parse().ok()?);
        Some(NewToken {
            id: TokenId::parse(parts.next()?)?,
            expires_at,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_match_the_golden_file() {
        let issuer = TokenIssuer::new(Digest([7; 32]));
        let token = NewToken {
            id: TokenId(258),
            expires_at: WallTime(9),
        };
        let issued = [
            issuer.issue_api_token(Role::Viewer, token),
            issuer.issue_join_token("ca", Role::Worker, token),
        ];
        let golden = dagmar_support::golden::frozen("tokens-v1.txt", issued.join("\n").as_bytes());
        let (api, join) = std::str::from_utf8(&golden)
            .unwrap()
            .split_once('\n')
            .unwrap();
        assert_eq!(issuer.verify(API_TOKEN_PREFIX, api), Some(token));
        assert_eq!(issuer.verify_join_token(join, WallTime(8)), Ok(token.id));
    }
}
