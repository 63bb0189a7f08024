//! `dagmar.v1.LoginService`: single sign-on.
//!
//! The caller proves that it has signed in at an identity provider, with a device code, an
//! authorization code from a browser, or the ID token of a CI job. `auth::oidc` verifies that, and
//! the caller gets an ordinary API token with a short lifetime.

use std::sync::Arc;

use dagmar_access::auth::caller::Caller;
use dagmar_access::auth::members::Members;
use dagmar_access::auth::oidc::{IdentityProviders, LoginOutcome};
use dagmar_proto::convert::MalformedMessage;
use dagmar_proto::transport::RpcServer;
use dagmar_proto::v1;
use dagmar_proto::v1::login_request::Proof;
use dagmar_proto::v1::login_response::Outcome;
use dagmar_proto::v1::login_service_server::LoginService;
use dagmar_types::error::{Code, Error};
use tokio::sync::Semaphore;
use tonic::Request;

use crate::grpc::handlers::blocking;

/// Calls that wait for a provider. Their callers are anonymous, and so have no quota.
const PROVIDER_CALLS_MAX: usize = 64;

pub struct LoginGrpc {
    providers: Arc<IdentityProviders>,
    members: Arc<Members>,
    permits: Arc<Semaphore>,
}

impl LoginGrpc {
    pub fn server(providers: IdentityProviders, members: Arc<Members>) -> RpcServer {
        let permits = Arc::new(Semaphore::new(PROVIDER_CALLS_MAX));
        LoginService::into_server(LoginGrpc {
            providers: Arc::new(providers),
            members,
            permits,
        })
    }

    /// Runs `work` in a task of its own, so that a caller cannot evade the limits on requests to a
    /// provider by disconnecting.
    async fn with_providers<T, F>(
        &self,
        work: impl FnOnce(Arc<IdentityProviders>) -> F,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let permit = self.permits.clone().try_acquire_owned().map_err(|_| {
            Error::new(Code::Busy, "too many sign-ins are in progress")
                .with_help("try again in a moment")
        })?;
        let work = work(self.providers.clone());
        let task = tokio::spawn(async move {
            let _permit = permit;
            work.await
        });
        let panicked = |_| Err(Error::new(Code::Internal, "the request handler panicked"));
        task.await.unwrap_or_else(panicked)
    }
}

async fn verify(providers: Arc<IdentityProviders>, proof: Proof) -> Result<LoginOutcome, Error> {
    match proof {
        Proof::DeviceCode(code) => providers.for_users()?.poll_device(&code).await,
        Proof::AuthorizationCode(code) => providers
            .for_users()?
            .finish_browser(&code)
            .await
            .map(LoginOutcome::Verified),
        Proof::IdToken(token) => providers
            .verify_job(&token)
            .await
            .map(LoginOutcome::Verified),
    }
}

impl LoginService for LoginGrpc {
    async fn get_login_options(
        &self,
        _: Request<v1::GetLoginOptionsRequest>,
    ) -> Result<v1::GetLoginOptionsResponse, Error> {
        let provider = self
            .providers
            .for_users()
            .map(|flows| flows.provider_name().to_owned());
        Ok(v1::GetLoginOptionsResponse {
            provider: provider.unwrap_or_default(),
        })
    }

    async fn start_device_login(
        &self,
        _: Request<v1::StartDeviceLoginRequest>,
    ) -> Result<v1::StartDeviceLoginResponse, Error> {
        self.with_providers(|providers| async move { providers.for_users()?.start_device().await })
            .await
    }

    async fn start_browser_login(
        &self,
        request: Request<v1::StartBrowserLoginRequest>,
    ) -> Result<v1::StartBrowserLoginResponse, Error> {
        let login = request.into_inner();
        let url = self.with_providers(|providers| async move {
            providers.for_users()?.start_browser(&login).await
        });
        Ok(v1::StartBrowserLoginResponse {
            authorization_url: url.await?.into(),
        })
    }

    async fn login(&self, request: Request<v1::LoginRequest>) -> Result<v1::LoginResponse, Error> {
        let proof = request
            .into_inner()
            .proof
            .ok_or(MalformedMessage("proof"))?;
        let outcome = match self
            .with_providers(|providers| verify(providers, proof))
            .await?
        {
            LoginOutcome::Pending(pending) => Outcome::Pending(pending),
            LoginOutcome::Verified(identity) => Outcome::Session(
                blocking(&self.members, |members| members.sign_in(identity)).await?,
            ),
        };

        Ok(v1::LoginResponse {
            outcome: Some(outcome),
        })
    }

    async fn logout(
        &self,
        request: Request<v1::LogoutRequest>,
    ) -> Result<v1::LogoutResponse, Error> {
        let caller = Caller::of(request.extensions());
        blocking(&self.members, move |members| members.sign_out(&caller)).await?;
        Ok(v1::LogoutResponse {})
    }
}
