//! Obtains the credentials with which a worker daemon authenticates to its coordinators.
//!
//! On its first start, a worker exchanges a join token for a certificate, which it keeps in its
//! data directory. A worker on the same machine as its coordinator can use that coordinator's local
//! token instead.

use std::path::Path;
use std::time::Duration;

use dagmar_api::client::connection::{
    self, AddressList, CERTIFICATE_FILE, Credentials, GivenToken, JoinToken, LocalToken,
    MemberCertificate, MemberKey,
};
use dagmar_daemon::{clock, systemd, tasks};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::WorkerId;
use dagmar_types::role::Role;

/// The extension of the file that holds the hash of the token used to obtain the certificate.
const TOKEN_HASH_EXTENSION: &str = "token";
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Finds the credentials, and joins the cluster if a new token allows it.
pub fn load_or_join(
    endpoints: &AddressList,
    token_file: Option<&Path>,
    data_dir: &Path,
) -> Result<Credentials, Error> {
    let path = data_dir.join(CERTIFICATE_FILE);
    let given = GivenToken::find(token_file);
    let join_token = match &given {
        Ok(Some(given)) => given.join_token(),
        _ => Ok(None),
    };
    // A worker that has joined needs no token, so a missing or invalid one is not an error here.
    if path.exists() {
        return match join_token {
            Ok(Some(token)) if is_new(&token, &path)? => rejoin(endpoints, &token, &path),
            _ => Ok(Credentials::Certificate(path)),
        };
    }

    let address = endpoints.first();
    match (join_token?, given?) {
        (Some(token), _) => join(endpoints, &token, &path),
        (None, Some(given)) => given.local_token(&address).map(Credentials::Token),
        (None, None) => retry_while_unreachable(endpoints, || LocalToken::discover(&address))
            .map(Credentials::Token),
    }
}

/// Whether the token differs from the one that obtained the certificate. A used token may stay in
/// its file indefinitely.
fn is_new(token: &JoinToken, path: &Path) -> Result<bool, Error> {
    match std::fs::read_to_string(path.with_extension(TOKEN_HASH_EXTENSION)) {
        Ok(used) => Ok(used.trim() != token.hash().to_string()),
        // The certificate was issued elsewhere, or the worker died before it recorded the token.
        // The token then counts as new only if the certificate has expired or does not match it.
        Err(_) => {
            let certificate = MemberCertificate::read(path)?;
            Ok(certificate.claims.check_expiry(clock::wall()).is_err()
                || !token.is_for(&certificate))
        }
    }
}

/// Replaces the existing certificate, or keeps it if the token is refused.
fn rejoin(endpoints: &AddressList, token: &JoinToken, path: &Path) -> Result<Credentials, Error> {
    match join(endpoints, token, path) {
        Err(error) if error.code == Code::Forbidden => {
            tracing::warn!("{}\nkeeping the existing certificate", error.report());
            Ok(Credentials::Certificate(path.to_owned()))
        }
        joined => joined,
    }
}

/// Exchanges the token for a certificate.
fn join(endpoints: &AddressList, token: &JoinToken, path: &Path) -> Result<Credentials, Error> {
    if token.role() != Some(Role::Worker) {
        let detail = token
            .role()
            .map_or_else(String::new, |role| format!("the token's role is {role}"));
        return Err(
            Error::new(Code::Forbidden, "the token is not a worker token")
                .with_detail(detail)
                .with_help("dagmar token create worker    on the coordinator's host"),
        );
    }

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Error::wrap(Code::Internal, "cannot start the async runtime", error))?;
    let key = MemberKey::generate()?;
    let attempt = || tasks::block_on(&runtime, connection::join(endpoints, token, &key, path));
    retry_while_unreachable(endpoints, attempt)?;
    connection::write_private_file(
        &path.with_extension(TOKEN_HASH_EXTENSION),
        &token.hash().to_string(),
    )?;
    tracing::info!(coordinator = %endpoints, certificate = %path.display(), "joined the cluster");
    Ok(Credentials::Certificate(path.to_owned()))
}

/// Retries while the coordinator is unreachable: it may start after its workers.
fn retry_while_unreachable<T>(
    endpoints: &AddressList,
    attempt: impl Fn() -> Result<T, Error>,
) -> Result<T, Error> {
    let mut last_message = String::new();
    loop {
        match attempt() {
            Err(error) if error.code == Code::Unreachable => {
                let description = error.to_string();
                if description != last_message {
                    tracing::warn!("{}\nretrying", error.report());
                    // Otherwise systemd would restart a service that waits for its coordinator.
                    systemd::ready(format_args!("connecting to {endpoints}"));
                    last_message = description;
                }
                std::thread::sleep(RETRY_DELAY);
            }
            result => return result,
        }
    }
}

/// The id that the certificate gives to this worker.
pub fn certified_worker_id(credentials: &Credentials) -> Result<Option<WorkerId>, Error> {
    let Credentials::Certificate(path) = credentials else {
        return Ok(None);
    };
    let member = MemberCertificate::read(path)?.claims.member;
    let id = member
        .filter(|member| member.role == Role::Worker)
        .and_then(|member| u128::from_str_radix(&member.name, 16).ok());
    id.map(|id| Some(WorkerId(id))).ok_or_else(|| {
        Error::new(
            Code::Forbidden,
            format!("{} is not a worker certificate", path.display()),
        )
        .with_help("dagmar token create worker    on the coordinator's host")
    })
}
