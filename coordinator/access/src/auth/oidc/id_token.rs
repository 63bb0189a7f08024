//! ID tokens: their verification, and the name and roles that their claims amount to.
//!
//! An ID token is a JWT that an identity provider has signed. A `Binding` in the `--sso` file
//! grants a role to tokens with certain claims, such as a group.

use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::Digest;
use dagmar_types::member::{Grants, NAME_BYTES_MAX, is_name};
use dagmar_types::time::Span;
use jsonwebtoken::errors::{Error as JwtError, ErrorKind};
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, TokenData, Validation, dangerous};
use serde::Deserialize;
use serde_json::{Map, Value as Json};

use super::config::{Binding, Pattern, ProviderConfig, ProviderKind};

const CLOCK_SKEW_SECONDS: u64 = 60;
const EMAIL: &str = "email";

/// Somebody whom a provider has vouched for.
#[derive(Debug)]
pub struct SsoIdentity {
    pub(crate) name: String,
    pub(crate) issuer: String,
    /// What identifies the owner of the name at the issuer.
    pub(crate) subject: String,
    /// False for a CI job.
    pub(crate) is_person: bool,
    /// The error says that no binding grants a role.
    pub(crate) grants: Result<Grants, Error>,
    pub(crate) session_lifetime: Span,
}

/// A well-formed token. Its content only selects the provider and the key to verify it with.
pub struct UnverifiedToken<'a> {
    text: &'a str,
    header: Header,
    claims: Claims,
}

#[derive(Deserialize)]
struct Claims(Map<String, Json>);

impl<'a> UnverifiedToken<'a> {
    pub fn parse(text: &'a str) -> Result<Self, Error> {
        let TokenData { header, claims } =
            dangerous::insecure_decode(text).map_err(|_| refused("it is not a signed JWT"))?;
        // The provider's keys are public, so anybody could use one as a shared secret.
        if header.alg.family() == AlgorithmFamily::Hmac {
            return Err(refused("it is not signed with an asymmetric algorithm"));
        }
        Ok(UnverifiedToken {
            text,
            header,
            claims,
        })
    }

    pub fn is_addressed_to(&self, provider: &ProviderConfig) -> bool {
        self.claims.text("iss") == Some(&provider.issuer)
            && self
                .claims
                .values("aud")
                .iter()
                .any(|audience| audience == provider.audience())
    }

    pub fn unknown_provider_error(&self) -> Error {
        refused("no provider for CI jobs has its issuer and audience")
            .with_detail(self.claims.describe("iss"))
            .with_detail(self.claims.describe("aud"))
    }

    /// The key that the token names. If it names none, the first signing key.
    pub fn find_key<'k>(&self, keys: &'k [Jwk]) -> Option<&'k Jwk> {
        keys.iter().find(|Jwk { common, .. }| {
            matches!(common.public_key_use, None | Some(PublicKeyUse::Signature))
                && (self.header.kid.is_none() || self.header.kid == common.key_id)
        })
    }

    pub fn verify(
        &self,
        provider: &ProviderConfig,
        keys: &[Jwk],
        nonce: Option<&str>,
    ) -> Result<SsoIdentity, Error> {
        let key = self
            .find_key(keys)
            .ok_or_else(|| refused("its signing key is unknown"))?;
        let mut validation = Validation::new(self.header.alg);
        validation.set_required_spec_claims(&["iss", "sub", "aud", "exp"]);
        validation.set_issuer(&[&provider.issuer]);
        validation.set_audience(&[provider.audience()]);
        validation.validate_nbf = true;
        validation.leeway = CLOCK_SKEW_SECONDS;
        let verified = DecodingKey::from_jwk(key)
            .and_then(|key| jsonwebtoken::decode::<Claims>(self.text, &key, &validation));
        let mut claims = verified.map_err(|error| verification_error(&error))?.claims;
        if nonce.is_some() && claims.text("nonce") != nonce {
            return Err(refused("it belongs to another sign-in"));
        }

        // `azp`, the "authorized party", is the client that asked for the token.
        if let ProviderKind::Users(client) = &provider.kind
            && claims.text("azp").is_some_and(|party| party != client.id)
        {
            return Err(refused("it was issued to another client"));
        }

        // Ignore an unverified address: many providers let users enter any.
        if claims.values("email_verified") != ["true"] {
            claims.0.remove(EMAIL);
        }
        claims.identity(provider)
    }
}

impl Claims {
    fn text(&self, claim: &str) -> Option<&str> {
        self.0.get(claim)?.as_str().filter(|text| !text.is_empty())
    }

    /// The items of a list, or the single value of any other claim.
    fn values(&self, claim: &str) -> Vec<String> {
        match self.0.get(claim) {
            Some(Json::Array(items)) => items.iter().filter_map(scalar_text).collect(),
            value => Vec::from_iter(value.and_then(scalar_text)),
        }
    }

    fn describe(&self, claim: &str) -> String {
        match self.values(claim).join(", ").as_str() {
            "" => format!("the ID token has no `{claim}`"),
            values => format!("the ID token has `{claim}`: {}", sanitize(values)),
        }
    }

    fn identity(&self, provider: &ProviderConfig) -> Result<SsoIdentity, Error> {
        let required = |claim: &str| self.text(claim).ok_or_else(|| missing_claim_error(claim));
        let claimed = required(&provider.name_claim)?;
        let (name, subject) = match provider.kind {
            ProviderKind::Users(_) => (member_name(claimed, ""), required("sub")?),
            // The `sub` of a job differs for each branch. Jobs with the same name claim, such as
            // the repository, must be one member, so that claim is their subject too.
            ProviderKind::Jobs { .. } => (
                member_name(claimed, &format!("@{}", provider.name)),
                claimed,
            ),
        };

        Ok(SsoIdentity {
            grants: self.required_grants(provider, &name),
            name,
            issuer: provider.issuer.clone(),
            subject: subject.to_owned(),
            is_person: matches!(provider.kind, ProviderKind::Users(_)),
            session_lifetime: provider.session_lifetime,
        })
    }

    fn required_grants(&self, provider: &ProviderConfig, name: &str) -> Result<Grants, Error> {
        let grants = self.grants(provider);
        if grants != Grants::default() {
            return Ok(grants);
        }

        let claim_to_report = match provider.kind {
            ProviderKind::Users(_) => &provider.groups_claim,
            ProviderKind::Jobs { .. } => "sub",
        };
        let message = format!("the account {name} has no role in this cluster");
        Err(Error::new(Code::Forbidden, message)
            .with_detail(self.describe(claim_to_report))
            .with_help(format!(
                "ask an admin to add a binding to providers.{}",
                provider.name
            )))
    }

    /// The highest roles of all matching bindings.
    fn grants(&self, provider: &ProviderConfig) -> Grants {
        let mut matching: Vec<_> = provider
            .bindings
            .iter()
            .filter(|binding| self.satisfies(binding, &provider.groups_claim))
            .collect();
        // `set` overwrites, so apply the highest roles last.
        matching.sort_by_key(|binding| binding.role);
        let mut grants = Grants::default();
        for Binding {
            role, namespace, ..
        } in matching
        {
            grants.set(
                Some(*role),
                namespace.as_ref().unwrap_or(&role.default_scope()),
            );
        }
        grants
    }

    fn satisfies(&self, binding: &Binding, groups_claim: &str) -> bool {
        let is_in_group = binding
            .group
            .as_ref()
            .is_none_or(|group| self.matches(groups_claim, group));
        is_in_group
            && binding
                .claims
                .iter()
                .all(|(claim, pattern)| self.matches(claim, pattern))
    }

    fn matches(&self, claim: &str, pattern: &Pattern) -> bool {
        self.values(claim)
            .iter()
            .any(|value| pattern.matches(value))
    }
}

fn scalar_text(value: &Json) -> Option<String> {
    match value {
        Json::String(text) => Some(text.clone()),
        Json::Bool(_) | Json::Number(_) => Some(value.to_string()),
        Json::Null | Json::Array(_) | Json::Object(_) => None,
    }
}

/// A valid name that resembles the claim. Should two claims get the same one, it stays with the
/// subject that signed in first.
fn member_name(claim: &str, suffix: &str) -> String {
    let is_forbidden = |c: char| !is_name(c.encode_utf8(&mut [0; 4]));
    // The result is ASCII, so it can be truncated at any byte.
    let name = claim.replace(is_forbidden, "-");
    if name.len() + suffix.len() <= NAME_BYTES_MAX {
        return name + suffix;
    }
    // Add a hash, so that long claims with a common prefix stay distinct when truncated.
    let ending = format!("-{:.8}{suffix}", Digest::of(claim.as_bytes()));
    format!("{}{ending}", &name[..NAME_BYTES_MAX - ending.len()])
}

fn verification_error(error: &JwtError) -> Error {
    match error.kind() {
        ErrorKind::ExpiredSignature => refused("it has expired"),
        ErrorKind::ImmatureSignature => refused("it is not valid yet"),
        ErrorKind::InvalidIssuer => refused("it is from another issuer"),
        ErrorKind::InvalidAudience => refused("it is for another audience"),
        ErrorKind::MissingRequiredClaim(claim) | ErrorKind::InvalidClaimFormat(claim) => {
            missing_claim_error(claim)
        }
        _ => refused("its signature is invalid"),
    }
}

fn missing_claim_error(claim: &str) -> Error {
    let quality = if claim == EMAIL { "verified" } else { "valid" };
    refused(&format!("it has no {quality} `{claim}`"))
}

fn refused(reason: &str) -> Error {
    Error::new(
        Code::Forbidden,
        format!("the ID token was refused: {reason}"),
    )
    .with_help("dagmar help access")
}
