//! How people sign in: the device flow (RFC 8628) and the authorization code flow, both with PKCE
//! (RFC 7636). Clients keep the state of a flow, so any coordinator can serve any of its steps.

use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dagmar_proto::convert::duration;
use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::time::Span;
use reqwest::header::CONTENT_TYPE;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use url::{Url, form_urlencoded};

use super::config::{OAuthClient, SecureUrl};
use super::id_token::{SsoIdentity, UnverifiedToken};
use super::provider::{Discovery, Provider, ProviderReply};
use crate::auth::random_hex;

const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";
const POLL_SECONDS_DEFAULT: u32 = 5;

pub struct UserFlows<'a> {
    pub(super) provider: &'a Provider,
    pub(super) client: &'a OAuthClient,
}

pub enum LoginOutcome {
    Verified(SsoIdentity),
    /// The user has yet to confirm a device code.
    Pending(v1::PendingLogin),
}

#[derive(Deserialize)]
struct DeviceAuthorization {
    device_code: String,
    user_code: String,
    /// Google uses the name from a draft of the standard.
    #[serde(alias = "verification_url")]
    verification_uri: SecureUrl,
    verification_uri_complete: Option<SecureUrl>,
    expires_in: u32,
    interval: Option<u32>,
}

#[derive(Deserialize)]
struct Tokens {
    id_token: String,
}

impl UserFlows<'_> {
    pub fn provider_name(&self) -> &str {
        &self.provider.config.name
    }

    pub async fn start_device(&self) -> Result<v1::StartDeviceLoginResponse, Error> {
        let url = self
            .endpoint("device", |discovery| {
                &discovery.device_authorization_endpoint
            })
            .await?;

        // Some providers, such as Keycloak, can require PKCE in this flow too. The others have to
        // ignore parameters that they do not know.
        let verifier = random_hex::<32>()?;
        let challenge = URL_SAFE_NO_PAD.encode(Digest::of(verifier.as_bytes()).0);
        let fields = [
            ("scope", self.client.scope.as_str()),
            ("code_challenge", &challenge),
            ("code_challenge_method", "S256"),
        ];
        let device: DeviceAuthorization = self.post(url, &fields).await??;
        let seconds = |count: u32| Some(duration(Span::from_secs(count.into())));
        let url = device
            .verification_uri_complete
            .unwrap_or(device.verification_uri);
        Ok(v1::StartDeviceLoginResponse {
            // The client keeps the verifier as a part of its opaque code.
            device_code: format!("{verifier}.{}", device.device_code),
            user_code: device.user_code,
            verification_url: url.to_url().into(),
            ttl: seconds(device.expires_in),
            poll_interval: seconds(device.interval.unwrap_or(POLL_SECONDS_DEFAULT).max(1)),
        })
    }

    pub async fn poll_device(&self, code: &str) -> Result<LoginOutcome, Error> {
        let (verifier, device_code) = code.split_once('.').ok_or_else(|| {
            Error::new(
                Code::Forbidden,
                "this cluster did not issue the device code",
            )
            .with_help("dagmar login")
        })?;
        let grant = [
            ("grant_type", DEVICE_GRANT),
            ("device_code", device_code),
            ("code_verifier", verifier),
        ];
        match self.redeem(&grant).await? {
            Err(rejection) if rejection.error == "authorization_pending" => {
                Ok(LoginOutcome::Pending(v1::PendingLogin { slow_down: false }))
            }
            Err(rejection) if rejection.error == "slow_down" => {
                Ok(LoginOutcome::Pending(v1::PendingLogin { slow_down: true }))
            }
            reply => self.verify(&reply?, None).await.map(LoginOutcome::Verified),
        }
    }

    /// Returns the URL of the provider's sign-in page. The caller's redirect URI needs no check
    /// here: the provider accepts only those that are registered for the client.
    pub async fn start_browser(&self, login: &v1::StartBrowserLoginRequest) -> Result<Url, Error> {
        let mut url = self
            .endpoint("authorization", |discovery| {
                &discovery.authorization_endpoint
            })
            .await?;
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &self.client.id),
            ("scope", &self.client.scope),
            ("redirect_uri", &login.redirect_uri),
            ("state", &login.state),
            ("nonce", &login.nonce),
            ("code_challenge", &login.code_challenge),
            ("code_challenge_method", "S256"),
        ]);
        Ok(url)
    }

    pub async fn finish_browser(&self, code: &v1::AuthorizationCode) -> Result<SsoIdentity, Error> {
        let grant = [
            ("grant_type", "authorization_code"),
            ("code", &code.code),
            ("code_verifier", &code.code_verifier),
            ("redirect_uri", &code.redirect_uri),
        ];
        let tokens = self.redeem(&grant).await??;
        self.verify(&tokens, Some(&code.nonce)).await
    }

    async fn redeem(&self, grant: &[(&str, &str)]) -> Result<ProviderReply<Tokens>, Error> {
        let url = self
            .endpoint("token", |discovery| &discovery.token_endpoint)
            .await?;
        self.post(url, grant).await
    }

    /// Only the browser flow has a `nonce`.
    async fn verify(&self, tokens: &Tokens, nonce: Option<&str>) -> Result<SsoIdentity, Error> {
        let token = UnverifiedToken::parse(&tokens.id_token)?;
        self.provider.verify(&token, nonce, Instant::now()).await
    }

    async fn endpoint(
        &self,
        name: &str,
        select: fn(&Discovery) -> &Option<SecureUrl>,
    ) -> Result<Url, Error> {
        let metadata = self.provider.metadata(Instant::now()).await?;
        select(&metadata.discovery)
            .as_ref()
            .map(SecureUrl::to_url)
            .ok_or_else(|| {
                let issuer = &self.provider.config.issuer;
                Error::new(
                    Code::Usage,
                    format!("the identity provider {issuer} has no {name} endpoint"),
                )
                .with_help("ask an admin to enable it at the provider")
            })
    }

    async fn post<T: DeserializeOwned>(
        &self,
        url: Url,
        fields: &[(&str, &str)],
    ) -> Result<ProviderReply<T>, Error> {
        let form = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(fields)
            .append_pair("client_id", &self.client.id)
            .extend_pairs(
                self.client
                    .secret
                    .iter()
                    .map(|secret| ("client_secret", secret)),
            )
            .finish();
        let request = self.provider.http.post(url).body(form);
        self.provider
            .send(request.header(CONTENT_TYPE, "application/x-www-form-urlencoded"))
            .await
    }
}
