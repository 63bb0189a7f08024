//! Parses and validates the TOML file of `--sso`, which configures single sign-on.
//!
//! Each provider is an OpenID Connect issuer, either for people or for CI jobs. Its role bindings
//! grant roles to the holders of ID tokens with certain claims, such as a group.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::member::is_name;
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::role::Role;
use dagmar_types::time::Span;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use url::{Host, Url};

/// The member name of a CI job is `CLAIM@PROVIDER`. A short provider name leaves room for the
/// claim.
const PROVIDER_NAME_BYTES_MAX: usize = 20;
const USER_SESSION: Span = Span::from_secs(12 * 3_600);
const JOB_SESSION: Span = Span::from_secs(3_600);
/// Sessions are limited because they keep their roles even if the provider revokes them.
const SESSION_MAX: Span = Span::from_secs(7 * 24 * 3_600);

pub struct ProviderConfig {
    pub(crate) name: String,
    /// Not normalised, because tokens must contain exactly this text.
    pub(crate) issuer: String,
    pub(crate) discovery_url: SecureUrl,
    pub(crate) kind: ProviderKind,
    pub(crate) name_claim: String,
    pub(crate) groups_claim: String,
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) session_lifetime: Span,
    pub(crate) bindings: Vec<Binding>,
}

pub enum ProviderKind {
    /// People sign in, and the coordinator fetches their ID tokens.
    Users(OAuthClient),
    /// Jobs present the ID tokens that their CI system gave them.
    Jobs { audience: String },
}

/// Dagmar's registration at a provider.
pub struct OAuthClient {
    pub(crate) id: String,
    pub(crate) secret: Option<String>,
    pub(crate) scope: String,
}

/// Grants a role to whoever meets all of its conditions.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Binding {
    pub(crate) group: Option<Pattern>,
    #[serde(default)]
    pub(crate) claims: SortedMap<String, Pattern>,
    #[serde(deserialize_with = "role")]
    pub(crate) role: Role,
    /// None for the role's default scope.
    #[serde(default, deserialize_with = "namespace")]
    pub(crate) namespace: Option<NamespaceSet>,
}

/// A text in which one `*` may stand for any characters.
#[derive(Deserialize)]
#[serde(try_from = "String")]
pub struct Pattern(String);

/// An `https://` URL, or an `http://` URL on loopback: the network can neither read nor change its
/// traffic.
#[derive(Clone, Deserialize)]
#[serde(try_from = "String")]
pub struct SecureUrl(Url);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    providers: SortedMap<String, ProviderTable>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProviderTable {
    issuer: String,
    client_id: Option<String>,
    client_secret: Option<String>,
    scopes: Option<Vec<String>>,
    audience: Option<String>,
    name_claim: Option<String>,
    groups_claim: Option<String>,
    ca_file: Option<PathBuf>,
    #[serde(default, deserialize_with = "session_lifetime")]
    session_lifetime: Option<Span>,
    bindings: Vec<Binding>,
}

/// Parses the `text` of the file at `path`.
pub fn parse(path: &Path, text: &str) -> Result<Vec<ProviderConfig>, Error> {
    let file: File = toml::from_str(text).map_err(|error| {
        // Report only the line number: the line itself may hold the client secret.
        let before = error
            .span()
            .and_then(|span| text.get(..span.start))
            .unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        invalid(path, format_args!("line {line}: {}", error.message()))
    })?;

    // Two providers would share a redirect URI, so one could get the other's authorization codes.
    let for_users = file
        .providers
        .values()
        .filter(|table| table.client_id.is_some());
    if for_users.count() > 1 {
        return Err(invalid(path, "only one provider can have a `client_id`"));
    }

    file.providers
        .into_iter()
        .map(|(name, table)| table.validate(path, name))
        .collect()
}

fn invalid(path: &Path, reason: impl Display) -> Error {
    Error::new(Code::Usage, format!("{}: {reason}", path.display())).with_help("dagmar help access")
}

impl ProviderTable {
    fn validate(self, path: &Path, name: String) -> Result<ProviderConfig, Error> {
        let error = |reason: &str| invalid(path, format_args!("providers.{name}: {reason}"));
        if !is_name(&name) || name.len() > PROVIDER_NAME_BYTES_MAX {
            return Err(error(&format!(
                "a name consists of up to {PROVIDER_NAME_BYTES_MAX} letters, digits, `.`, `-` and `_`"
            )));
        }

        // A binding without conditions would admit everybody: a public provider, such as GitHub
        // Actions, gives anybody a token for any audience.
        let is_unconditional =
            |binding: &Binding| binding.group.is_none() && binding.claims.is_empty();
        if self.bindings.iter().any(is_unconditional) {
            return Err(error("every binding needs a `group` or `claims`"));
        }

        let base = self.issuer.trim_end_matches('/');
        let discovery_url = SecureUrl::try_from(format!("{base}/.well-known/openid-configuration"))
            .map_err(|reason| error(&format!("invalid `issuer`: {reason}")))?;
        let (kind, default_name_claim, default_lifetime) = match (self.client_id, self.audience) {
            (Some(id), None) => {
                let scopes = self
                    .scopes
                    .map_or("email profile".to_owned(), |scopes| scopes.join(" "));
                let scope = format!("openid {scopes}").trim_end().to_owned();
                let client = OAuthClient {
                    id,
                    secret: self.client_secret,
                    scope,
                };
                (ProviderKind::Users(client), "email", USER_SESSION)
            }
            (None, Some(_)) if self.client_secret.is_some() || self.scopes.is_some() => {
                return Err(error("`client_secret` and `scopes` need a `client_id`"));
            }
            (None, Some(audience)) => (ProviderKind::Jobs { audience }, "sub", JOB_SESSION),
            _ => {
                return Err(error(
                    "set either `client_id` for people, or `audience` for CI jobs",
                ));
            }
        };

        Ok(ProviderConfig {
            name,
            issuer: self.issuer,
            discovery_url,
            kind,
            name_claim: self
                .name_claim
                .unwrap_or_else(|| default_name_claim.to_owned()),
            groups_claim: self.groups_claim.unwrap_or_else(|| "groups".to_owned()),
            // A relative path starts in the directory of the `--sso` file.
            ca_file: self.ca_file.map(|file| path.with_file_name("").join(file)),
            session_lifetime: self.session_lifetime.unwrap_or(default_lifetime),
            bindings: self.bindings,
        })
    }
}

impl ProviderConfig {
    pub fn audience(&self) -> &str {
        match &self.kind {
            ProviderKind::Users(client) => &client.id,
            ProviderKind::Jobs { audience } => audience,
        }
    }
}

impl Pattern {
    pub fn matches(&self, text: &str) -> bool {
        match self.0.split_once('*') {
            Some((start, end)) => text
                .strip_prefix(start)
                .is_some_and(|rest| rest.ends_with(end)),
            None => text == self.0,
        }
    }
}

impl TryFrom<String> for Pattern {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.matches('*').count() > 1 {
            return Err("expected at most one `*`");
        }
        Ok(Pattern(text))
    }
}

impl SecureUrl {
    pub fn to_url(&self) -> Url {
        self.0.clone()
    }

    pub fn is_loopback(&self) -> bool {
        self.0.host().is_some_and(|host| match host {
            Host::Domain(name) => name == "localhost",
            Host::Ipv4(address) => address.is_loopback(),
            Host::Ipv6(address) => address.is_loopback(),
        })
    }
}

impl TryFrom<String> for SecureUrl {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match Url::parse(&text).map(SecureUrl) {
            Ok(url) if url.0.scheme() == "https" => Ok(url),
            Ok(url) if url.0.scheme() == "http" && url.is_loopback() => Ok(url),
            _ => Err("expected an https:// URL"),
        }
    }
}

fn role<'de, D: Deserializer<'de>>(input: D) -> Result<Role, D::Error> {
    Role::parse(&String::deserialize(input)?)
        .filter(|role| !role.is_for_machines())
        .ok_or_else(|| D::Error::custom("expected viewer, submitter, operator or admin"))
}

fn namespace<'de, D: Deserializer<'de>>(input: D) -> Result<Option<NamespaceSet>, D::Error> {
    Ok(Some(match String::deserialize(input)?.as_str() {
        "*" => NamespaceSet::All,
        name => NamespaceSet::single(name.parse().map_err(D::Error::custom)?),
    }))
}

fn session_lifetime<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Span>, D::Error> {
    Span::parse_with_unit(&String::deserialize(input)?)
        .filter(|span| (Span::from_secs(1)..=SESSION_MAX).contains(span))
        .map(Some)
        .ok_or_else(|| D::Error::custom("expected a duration from 1s to 7d, such as 12h"))
}
