//! Single sign-on: gets an API token from a cluster for a person or a CI job, and saves it.
//!
//! This is `dagmar login`. A person confirms a code in a browser while this process polls (the
//! OAuth device flow); a CI job presents its ID token. The result is saved as a named context.

mod job_token;

use std::path::Path;
use std::time::{Duration, Instant};

use dagmar_proto::convert::{from_status, is_transport_error, span};
use dagmar_proto::v1;
use dagmar_proto::v1::login_request::Proof;
use dagmar_proto::v1::login_response::Outcome;
use dagmar_proto::v1::login_service_client::LoginServiceClient;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::namespace::Namespace;
use tokio::time::sleep;
use tonic::{Request, Status};

use crate::client::connection::{self, AddressList, ApiToken, Credentials, Scheme};
use crate::client::contexts::{self, SavedContext};

const DEFAULT_CONTEXT: &str = "cluster";
/// Covers an election, and the coordinator's requests to the provider.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// What `slow_down` adds to the poll interval (RFC 8628, section 3.5).
const SLOW_DOWN: Duration = Duration::from_secs(5);

/// A cluster to sign in to, and the context that gets the session.
pub struct LoginTarget {
    pub context: String,
    pub addresses: AddressList,
    /// The hash of the cluster's CA; None for an `https://` URL.
    authority: Option<String>,
}

impl LoginTarget {
    /// `cluster` is a saved context, a URL, or the addresses of coordinators. `context` is the name
    /// to save the session under; without `cluster`, it also selects the cluster.
    pub fn resolve(
        cluster: Option<&str>,
        context: Option<&str>,
        ca_file: Option<&Path>,
    ) -> Result<LoginTarget, Error> {
        let saved = contexts::list()?;
        let selected = select_context(&saved, cluster.or(context));
        let addresses = match selected.and_then(|selected| selected.addresses.clone()) {
            Some(addresses) => addresses,
            None => AddressList::parse_target(cluster.ok_or_else(no_cluster_error)?)?,
        };

        // A context that is already saved for this cluster supplies the default name, and the CA.
        let known = selected.or_else(|| {
            saved
                .iter()
                .find(|candidate| has_token_for(candidate, &addresses))
        });
        let context = context
            .or(known.map(|known| &*known.name))
            .unwrap_or(DEFAULT_CONTEXT)
            .to_owned();
        contexts::prepare_directory(&context)?;
        check_replaceable(&saved, &context, &addresses)?;

        let authority = trusted_authority(&addresses, ca_file, known)?;
        Ok(LoginTarget {
            context,
            addresses,
            authority,
        })
    }

    /// Signs in with the ID token of this CI job if there is one. Otherwise calls `prompt` with the
    /// code that the user must confirm, and waits for that.
    pub async fn sign_in(
        &self,
        id_token_file: Option<&Path>,
        prompt: impl FnOnce(&v1::StartDeviceLoginResponse),
    ) -> Result<v1::LoginSession, Error> {
        let connection =
            connection::connect_anonymously(&self.addresses, self.authority.as_deref());
        let mut service = LoginServiceClient::new(connection.await?);
        let session = match job_token::find(id_token_file, &self.addresses).await? {
            None => device_flow(&mut service, prompt).await?,
            Some(token) => match login(&mut service, Proof::IdToken(token)).await? {
                Outcome::Session(session) => session,
                Outcome::Pending(_) => return Err(malformed_error()),
            },
        };
        self.save(&session).await?;
        Ok(session)
    }

    async fn save(&self, session: &v1::LoginSession) -> Result<(), Error> {
        let token = ApiToken::parse(&session.token).ok_or_else(malformed_error)?;
        if let Some(authority) = self.authority.clone() {
            // Discovery adds the other coordinators to `self.addresses`, so that the saved context
            // still works if this coordinator is lost.
            let credentials = Credentials::PinnedToken {
                token: token.clone(),
                authority,
            };
            let connection = connection::connect(&self.addresses, &credentials).await?;
            connection::discover_members(&self.addresses, &credentials, connection).await;
        }

        contexts::save_token(
            &self.context,
            &self.addresses,
            &token,
            self.authority.as_deref(),
        )
    }

    /// Selects `requested`, or else keeps the context's namespace if the session has a role there.
    pub fn select_namespace(&self, requested: Option<&Namespace>) -> Result<Namespace, Error> {
        let previous = contexts::saved_namespace(&self.context)?;
        match contexts::set_namespace(&self.context, requested.or(Some(&previous))) {
            Err(error) if error.code == Code::Forbidden && requested.is_none() => {
                contexts::set_namespace(&self.context, None)
            }
            selected => selected,
        }
    }
}

/// The context with this name. Without a name, the only context, or else the default one.
fn select_context<'a>(saved: &'a [SavedContext], name: Option<&str>) -> Option<&'a SavedContext> {
    if name.is_none() && saved.len() == 1 {
        return saved.first();
    }
    let name = name.unwrap_or(DEFAULT_CONTEXT);
    saved.iter().find(|candidate| candidate.name == name)
}

fn has_token_for(context: &SavedContext, addresses: &AddressList) -> bool {
    context.has_any_of(addresses) && !matches!(context.credentials, Credentials::Certificate(_))
}

/// A login must never overwrite a certificate, or the token of another cluster.
fn check_replaceable(
    saved: &[SavedContext],
    context: &str,
    addresses: &AddressList,
) -> Result<(), Error> {
    let existing = saved.iter().find(|candidate| candidate.name == context);
    if existing.is_none_or(|existing| has_token_for(existing, addresses)) {
        return Ok(());
    }

    let message = format!("the context {context} has a certificate, or another address");
    Err(Error::new(Code::Usage, message)
        .with_help("--context NAME    saves the session under another name")
        .with_help(format!("dagmar context rm {context}")))
}

/// The hash of the CA that verifies the cluster. None for a URL, which the system's CAs verify.
fn trusted_authority(
    addresses: &AddressList,
    ca_file: Option<&Path>,
    known: Option<&SavedContext>,
) -> Result<Option<String>, Error> {
    match (addresses.first().scheme, ca_file) {
        (Scheme::Https, None) => Ok(None),
        (Scheme::Https, Some(_)) => {
            let message = "--ca-file does not work with a URL";
            Err(Error::new(Code::Usage, message)
                .with_help("omit https:// to trust the cluster's own certificate authority")
                .with_help("export SSL_CERT_FILE=FILE    to trust another private one"))
        }
        (Scheme::Direct, Some(path)) => connection::read_authority_hash(path).map(Some),
        (Scheme::Direct, None) => match known.map(|known| &known.credentials) {
            Some(Credentials::PinnedToken { authority, .. }) => Ok(Some(authority.clone())),
            _ => Err(unknown_authority_error(addresses)),
        },
    }
}

async fn device_flow(
    service: &mut LoginServiceClient,
    prompt: impl FnOnce(&v1::StartDeviceLoginResponse),
) -> Result<v1::LoginSession, Error> {
    let started = service
        .start_device_login(request(v1::StartDeviceLoginRequest {}))
        .await;
    let device = started.map_err(|status| to_error(&status))?.into_inner();
    let (ttl, interval) = device
        .ttl
        .zip(device.poll_interval)
        .ok_or_else(malformed_error)?;
    let ttl = span(&ttl).as_std();
    let mut interval = span(&interval).as_std();
    prompt(&device);
    let started_at = Instant::now();
    loop {
        sleep(interval).await;
        let has_expired = started_at.elapsed() >= ttl;
        match login(service, Proof::DeviceCode(device.device_code.clone())).await {
            Ok(Outcome::Session(session)) => return Ok(session),
            Ok(Outcome::Pending(_)) if has_expired => {
                let message = format!("the code {} has expired", sanitize(&device.user_code));
                return Err(Error::new(Code::Forbidden, message).with_help("dagmar login"));
            }
            Ok(Outcome::Pending(v1::PendingLogin { slow_down: true })) => interval += SLOW_DOWN,
            Ok(Outcome::Pending(_)) => {}
            Err(error) if error.code.is_transient() && !has_expired => tracing::warn!("{error}"),
            Err(error) => return Err(error),
        }
    }
}

async fn login(service: &mut LoginServiceClient, proof: Proof) -> Result<Outcome, Error> {
    let response = service
        .login(request(v1::LoginRequest { proof: Some(proof) }))
        .await;
    response
        .map_err(|status| to_error(&status))?
        .into_inner()
        .outcome
        .ok_or_else(malformed_error)
}

fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

fn to_error(status: &Status) -> Error {
    if is_transport_error(status) {
        return Error::new(Code::Unreachable, "lost the connection to the coordinator")
            .with_help("rerun the command");
    }
    from_status(status)
}

fn malformed_error() -> Error {
    Error::new(Code::Newer, "cannot read the coordinator's response")
        .with_help("install the version of Dagmar that the cluster runs")
}

fn no_cluster_error() -> Error {
    Error::new(Code::Usage, "no cluster to sign in to")
        .with_help("dagmar login https://HOST")
        .with_help("dagmar login CONTEXT    with a name from `dagmar context ls`")
}

fn unknown_authority_error(addresses: &AddressList) -> Error {
    Error::new(
        Code::Usage,
        format!("cannot verify {addresses} without its certificate authority"),
    )
    .with_help(format!(
        "dagmar login {addresses} --ca-file authority.pem    with the file from an admin"
    ))
    .with_help("dagmar login https://HOST    if the cluster has a public certificate")
}
