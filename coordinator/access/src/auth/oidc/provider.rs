//! Requests to one identity provider, and the cache of its endpoints and signing keys.

use std::fmt::Display;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use dagmar_types::error::{Code, Error, escape_invisible, sanitize};
use http_body_util::{BodyExt as _, Limited};
use jsonwebtoken::jwk::Jwk;
use reqwest::header::ACCEPT;
use reqwest::redirect::Policy;
use reqwest::{Body, Certificate, Client, RequestBuilder};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use super::config::{ProviderConfig, SecureUrl};
use super::id_token::{SsoIdentity, UnverifiedToken};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// How long endpoints and keys are cached, and so how long a withdrawn key may stay trusted.
pub const METADATA_LIFETIME: Duration = Duration::from_secs(600);
/// A token with an unknown key causes a refresh, and anybody can present one. This interval keeps
/// such tokens from flooding the provider.
pub const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(10);

pub struct Provider {
    pub(crate) config: ProviderConfig,
    pub(crate) http: Client,
    /// The result of the last successful refresh. It stays readable while another one runs.
    cached: Mutex<Option<Arc<Metadata>>>,
    /// The last refresh, even if it failed. Locked during a refresh, so that concurrent callers
    /// wait and share its result.
    last_refresh: tokio::sync::Mutex<Option<Refresh>>,
}

struct Refresh {
    started_at: Instant,
    result: Result<Arc<Metadata>, Error>,
}

pub struct Metadata {
    pub(crate) discovery: Discovery,
    keys: Vec<Jwk>,
    expires_at: Instant,
}

/// The discovery document. A CI system's document has only the first two fields.
#[derive(Deserialize)]
pub struct Discovery {
    issuer: String,
    jwks_uri: SecureUrl,
    pub(crate) authorization_endpoint: Option<SecureUrl>,
    pub(crate) device_authorization_endpoint: Option<SecureUrl>,
    pub(crate) token_endpoint: Option<SecureUrl>,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Json>,
}

/// An error response of OAuth (RFC 6749, section 5.2).
#[derive(Deserialize)]
pub struct Rejection {
    pub(crate) error: String,
    error_description: Option<String>,
}

/// A well-formed response of a provider.
pub type ProviderReply<T> = Result<T, Rejection>;

impl Provider {
    /// Does not contact the provider, so a coordinator also starts while it is down.
    pub fn new(config: ProviderConfig) -> Result<Provider, Error> {
        let setup_error = |error: reqwest::Error| {
            Error::new(
                Code::Usage,
                format!("cannot set up TLS for providers.{}", config.name),
            )
            .with_detail(root_cause(&error))
            .with_help("check its `ca_file`, or install the package ca-certificates")
        };

        let mut http = Client::builder()
            .user_agent(concat!("dagmar/", env!("CARGO_PKG_VERSION")))
            // A redirect could lead to a URL without TLS.
            .redirect(Policy::none())
            .timeout(REQUEST_TIMEOUT);
        if config.discovery_url.is_loopback() {
            http = http.no_proxy();
        }
        if let Some(path) = &config.ca_file {
            let pem = std::fs::read(path).map_err(|error| Error::storage("read", path, &error))?;
            http = http.tls_certs_only(Certificate::from_pem_bundle(&pem).map_err(setup_error)?);
        }

        let http = http.build().map_err(setup_error)?;
        Ok(Provider {
            config,
            http,
            cached: Mutex::default(),
            last_refresh: Default::default(),
        })
    }

    pub async fn verify(
        &self,
        token: &UnverifiedToken<'_>,
        nonce: Option<&str>,
        now: Instant,
    ) -> Result<SsoIdentity, Error> {
        let mut metadata = self.metadata(now).await?;
        // The provider may have rotated its keys since they were cached.
        if token.find_key(&metadata.keys).is_none() {
            metadata = self.refresh(now).await?;
        }
        token.verify(&self.config, &metadata.keys, nonce)
    }

    pub async fn metadata(&self, now: Instant) -> Result<Arc<Metadata>, Error> {
        let cached = self
            .cached
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        match cached {
            Some(metadata) if now < metadata.expires_at => Ok(metadata),
            _ => self.refresh(now).await,
        }
    }

    async fn refresh(&self, now: Instant) -> Result<Arc<Metadata>, Error> {
        let mut last = self.last_refresh.lock().await;
        if let Some(last) = last
            .as_ref()
            .filter(|refresh| now < refresh.started_at + REFRESH_INTERVAL_MIN)
        {
            return last.result.clone();
        }

        let result = self.fetch_metadata(now).await.map(Arc::new);
        match &result {
            Ok(metadata) => {
                *self.cached.lock().unwrap_or_else(PoisonError::into_inner) =
                    Some(metadata.clone());
            }
            Err(error) => tracing::warn!(cause = error.details.join("; "), "{error}"),
        }

        *last = Some(Refresh {
            started_at: now,
            result: result.clone(),
        });
        result
    }

    async fn fetch_metadata(&self, now: Instant) -> Result<Metadata, Error> {
        let discovery: Discovery = self.get(&self.config.discovery_url).await?;
        if discovery.issuer != self.config.issuer {
            let cause = format!(
                "its discovery document names the issuer {}",
                discovery.issuer
            );
            return Err(self.unavailable(cause));
        }

        let KeySet { keys } = self.get(&discovery.jwks_uri).await?;
        // A key of an unknown kind must not hide the others.
        let keys = keys
            .into_iter()
            .filter_map(|key| serde_json::from_value(key).ok())
            .collect();
        Ok(Metadata {
            discovery,
            keys,
            expires_at: now + METADATA_LIFETIME,
        })
    }

    async fn get<T: DeserializeOwned>(&self, url: &SecureUrl) -> Result<T, Error> {
        let response = self.send(self.http.get(url.to_url())).await?;
        response.map_err(|rejection| self.unavailable(rejection.error))
    }

    /// Fails only if the provider gave no usable response.
    pub async fn send<T: DeserializeOwned>(
        &self,
        request: RequestBuilder,
    ) -> Result<ProviderReply<T>, Error> {
        let response = request
            .header(ACCEPT, "application/json")
            .send()
            .await
            .map_err(|error| self.unavailable(root_cause(&error)))?;
        let status = response.status();
        let url = response.url().clone();
        let body = Limited::new(Body::from(response), RESPONSE_BYTES_MAX)
            .collect()
            .await
            .map_err(|error| self.unavailable(root_cause(&*error)))?
            .to_bytes();
        if status.is_success() {
            let parsed = serde_json::from_slice(&body).map(Ok);
            return parsed.map_err(|error| self.unavailable(format_args!("{url}: {error}")));
        }

        match serde_json::from_slice(&body) {
            Ok(rejection) if status.is_client_error() => Ok(Err(rejection)),
            _ => Err(self.unavailable(format_args!("{url}: HTTP status {status}"))),
        }
    }

    fn unavailable(&self, cause: impl Display) -> Error {
        let message = format!(
            "the identity provider {} is unavailable",
            self.config.issuer
        );
        Error::new(Code::Unreachable, message)
            .with_detail(escape_invisible(&cause.to_string()))
            .with_help("try again later, or ask an admin to check the coordinator's --sso file")
    }
}

impl From<Rejection> for Error {
    fn from(
        Rejection {
            error,
            error_description,
        }: Rejection,
    ) -> Error {
        let message = format!(
            "the identity provider refused the sign-in: {}",
            sanitize(&error)
        );
        let details = Vec::from_iter(error_description.as_deref().map(escape_invisible));
        Error {
            details,
            ..Error::new(Code::Forbidden, message)
        }
        .with_help("sign in again, or ask an admin to check the client at the provider")
    }
}

fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
