//! Single sign-on with OpenID Connect: turns what an identity provider says into a name and roles.
//!
//! Only signing in depends on a provider. The session that follows is an ordinary API token.

mod config;
mod flows;
mod id_token;
mod provider;

use std::path::Path;
use std::time::Instant;

use config::ProviderKind;
use dagmar_types::error::{Code, Error};
pub use flows::{LoginOutcome, UserFlows};
pub use id_token::SsoIdentity;
use id_token::UnverifiedToken;
use provider::Provider;

/// The providers that the operator trusts; by default none.
#[derive(Default)]
pub struct IdentityProviders(Vec<Provider>);

impl IdentityProviders {
    pub fn load(path: &Path) -> Result<IdentityProviders, Error> {
        let text =
            std::fs::read_to_string(path).map_err(|error| Error::storage("read", path, &error))?;
        let providers = config::parse(path, &text)?.into_iter().map(Provider::new);
        providers.collect::<Result<_, _>>().map(IdentityProviders)
    }

    pub fn for_users(&self) -> Result<UserFlows<'_>, Error> {
        let flows = self
            .0
            .iter()
            .find_map(|provider| match &provider.config.kind {
                ProviderKind::Users(client) => Some(UserFlows { provider, client }),
                ProviderKind::Jobs { .. } => None,
            });
        flows.ok_or_else(|| {
            Error::new(Code::Usage, "this cluster has no single sign-on for users")
                .with_help("ask an admin for a token")
                .with_help("dagmar help access    explains how to set it up")
        })
    }

    /// Verifies the token of a CI job. The ID token of a person is never accepted from a caller,
    /// who may have found it anywhere.
    pub async fn verify_job(&self, id_token: &str) -> Result<SsoIdentity, Error> {
        let token = UnverifiedToken::parse(id_token)?;
        let provider = self
            .0
            .iter()
            .find(|Provider { config, .. }| {
                matches!(config.kind, ProviderKind::Jobs { .. }) && token.is_addressed_to(config)
            })
            .ok_or_else(|| token.unknown_provider_error())?;
        provider.verify(&token, None, Instant::now()).await
    }
}

#[cfg(test)]
mod tests;
