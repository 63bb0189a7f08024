//! `dagmar context`: joins clusters, and manages the saved credentials.
//!
//! A context is a saved name for a cluster's addresses, a credential and a namespace, as in
//! kubectl. A direct connection uses a client certificate, obtained with a join token. An
//! `https://` URL uses an API token instead.

use std::path::Path;

use clap::{Args, Subcommand};
use dagmar_api::RunService as _;
use dagmar_api::client::connection::{
    self, AddressList, Credentials, GivenToken, MemberCertificate, MemberKey, Scheme,
};
use dagmar_api::client::contexts::{self, SavedContext};
use dagmar_api::client::{Client, runtime};
use dagmar_daemon::tasks;
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::role::Role;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::{BaseSession, print_line};

#[derive(Clone, Debug, Args)]
pub struct ContextArguments {
    #[command(subcommand)]
    pub(crate) action: ContextAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ContextAction {
    /// Join a cluster with the token in --token-file, and save it as a context for --on
    Add {
        /// Name of the new context
        name: String,
        /// Coordinator addresses (HOST or HOST:PORT) separated by commas, or an https:// URL
        address: String,
    },
    /// Make a context use the namespace in --namespace, or else the first one that you have
    Set {
        /// Name of the context
        name: String,
    },
    /// List saved contexts
    #[command(visible_alias = "list")]
    Ls,
    /// Remove a context and delete its certificate or token
    #[command(visible_alias = "remove")]
    Rm {
        /// Name of the context
        name: String,
    },
}

pub fn execute(session: &BaseSession, action: &ContextAction) -> CommandResult {
    match action {
        ContextAction::Add { name, address } => add(session, name, address),
        ContextAction::Set { name } => {
            let namespace = contexts::set_namespace(name, session.namespace_flag())?;
            print_line(format!("context {name} uses namespace {namespace}"))?;
            Ok(Exit::Success)
        }
        ContextAction::Ls => list(),
        ContextAction::Rm { name } => {
            contexts::remove(name)?;
            Ok(Exit::Success)
        }
    }
}

fn add(session: &BaseSession, name: &str, address: &str) -> CommandResult {
    let endpoints = AddressList::parse_target(address)?;
    let given = GivenToken::find(session.token_file.as_deref())?;
    let Submitter { name: member, role } = match endpoints.first().scheme {
        Scheme::Direct => join(name, &endpoints, given)?,
        Scheme::Https => save_api_token(name, &endpoints, given)?,
    };
    print_line(format!("joined {endpoints} as {member} ({role})"))?;
    let namespace = contexts::set_namespace(name, session.namespace_flag())?;
    if !namespace.is_default() {
        print_line(format!("context {name} uses namespace {namespace}"))?;
    }
    session.hint(&format!("try: dagmar ls --on {}", shell_quote(name)));
    Ok(Exit::Success)
}

/// Saves the token if the cluster accepts it.
fn save_api_token(
    name: &str,
    url: &AddressList,
    given: Option<GivenToken>,
) -> Result<Submitter, Error> {
    let token = given
        .ok_or_else(|| connection::no_api_token_error(&url.first()))?
        .api_token()?;
    let caller = Client::connect(url, &Credentials::ApiToken(token.clone()))?.caller()?;
    contexts::save_token(name, url, &token, None)?;
    Ok(caller)
}

/// Exchanges a join token for a certificate.
fn join(
    name: &str,
    endpoints: &AddressList,
    given: Option<GivenToken>,
) -> Result<Submitter, Error> {
    let no_token = || {
        Error::new(
            Code::Forbidden,
            "a join token is required to join a cluster",
        )
        .with_help("dagmar token create submitter --name NAME    on the coordinator's machine")
    };

    let given = given.ok_or_else(no_token)?;
    let token = given.join_token()?.ok_or_else(no_token)?;
    if token.role() == Some(Role::Worker) {
        return Err(
            Error::new(Code::Forbidden, "this is a worker token, not a user token")
                .with_help(format!(
                    "dagmar worker --join {endpoints} --token-file FILE"
                ))
                .with_help(
                    "dagmar token create submitter --name NAME    on the coordinator's machine",
                ),
        );
    }

    let key = MemberKey::generate()?;
    let certificate_file = contexts::save_certificate(name, |path| {
        tasks::block_on(&runtime()?, connection::join(endpoints, &token, &key, path))
    })?;
    discover_coordinators(endpoints, &certificate_file);
    let holder = MemberCertificate::read(&certificate_file)?.claims.member;
    Ok(holder
        .map(|member| Submitter {
            name: member.name,
            role: member.role.to_string(),
        })
        .unwrap_or_default())
}

/// Saves the addresses of all coordinators, so that the context can reach any of them.
fn discover_coordinators(endpoints: &AddressList, certificate_file: &Path) {
    let credentials = Credentials::Certificate(certificate_file.to_owned());
    let result = runtime().and_then(|runtime| {
        let connection = tasks::block_on(&runtime, connection::connect(endpoints, &credentials))?;
        // This adds the addresses that it finds to `endpoints`.
        tasks::block_on(
            &runtime,
            connection::discover_members(endpoints, &credentials, connection),
        );
        MemberCertificate::save_addresses(certificate_file, endpoints)
    });
    // The join has succeeded, and the context works with the addresses that the user gave.
    if let Err(error) = result {
        tracing::warn!("cannot discover the other coordinators: {error}");
    }
}

fn list() -> CommandResult {
    for context in contexts::list()? {
        let SavedContext {
            name,
            addresses,
            role,
            expires_at,
            ..
        } = context;
        let address =
            addresses.map_or_else(String::new, |addresses| addresses.to_comma_separated());
        let role = role.map_or("member", Role::as_str);
        let expiry_time = expires_at.rfc3339();
        let expiry_date = &expiry_time[.."YYYY-MM-DD".len()];
        let namespace = match contexts::saved_namespace(&name)? {
            saved if saved.is_default() => String::new(),
            saved => format!("  namespace {saved}"),
        };
        print_line(format!(
            "{name:<16} {address:<24} {role:<10} until {expiry_date}{namespace}"
        ))?;
    }
    Ok(Exit::Success)
}
