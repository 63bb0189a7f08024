//! `dagmar token` and `dagmar context`: cluster access for machines and users.

use std::path::Path;

use clap::{Args, Subcommand};
use dagmar_api::{RunService as _, WorkerRegistry as _};
use dagmar_client::connection::{
    self, AddressList, ApiToken, Credentials, JoinToken, MemberCertificate, MemberKey, Scheme,
};
use dagmar_client::contexts::{self, SavedContext};
use dagmar_client::{Client, runtime};
use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::member::Role;
use dagmar_common::time::Span;
use dagmar_proto::v1;

use super::worker::find_worker;
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::render::workers::id_text;
use crate::session::{Session, connect_or_local, print_line};

/// In seconds.
const HOUR: u64 = 3_600;
const DAY: u64 = 24 * HOUR;

#[derive(Clone, Debug, Args)]
pub struct TokenArguments {
    #[command(subcommand)]
    pub action: TokenAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum TokenAction {
    /// Create a join token for a worker or a user, or an API token
    Create {
        /// Role to grant: worker, viewer, submitter, operator or admin
        #[arg(value_parser = parse_role)]
        role: Role,
        /// Create an API token for this client, to be sent as `authorization: Bearer TOKEN`
        #[arg(long = "for", value_name = "PROGRAM")]
        program: Option<String>,
        /// Number of days until the API token expires
        #[arg(long, requires = "program", default_value_t = 90)]
        #[arg(value_parser = clap::value_parser!(u64).range(1..=366))]
        days: u64,
        /// Number of hours until the join token expires
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=720))]
        #[arg(conflicts_with = "program")]
        hours: u64,
        /// Maximum number of times the join token can be used
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        #[arg(conflicts_with = "program")]
        uses: u32,
        /// Print only the token
        #[arg(short, long)]
        quiet: bool,
    },
    /// Revoke the certificates and tokens of a worker, user or API client, and disconnect it
    Revoke {
        /// Name in the certificate or token, such as anna@laptop
        name: String,
        /// Treat NAME as a worker name or ID
        #[arg(long, conflicts_with = "client")]
        worker: bool,
        /// Treat NAME as a user or API client, even if a worker has the same name
        #[arg(long)]
        client: bool,
    },
}

#[derive(Clone, Debug, Args)]
pub struct ContextArguments {
    #[command(subcommand)]
    pub action: ContextAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ContextAction {
    /// Join a cluster with the token in --token-file, and save it as a context for --on
    Add {
        /// Name of the new context
        name: String,
        /// Coordinator addresses (HOST or HOST:PORT) separated by commas, or an https:// URL
        address: String,
        /// Your user name in the cluster [default: USER@HOST]
        #[arg(long = "as", value_name = "NAME")]
        member: Option<String>,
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

fn parse_role(text: &str) -> Result<Role, String> {
    let role = Role::parse(text).filter(|role| *role != Role::Peer);
    role.ok_or_else(|| "expected worker, viewer, submitter, operator or admin".to_owned())
}

/// Requests a token from the coordinator at `on`, or by default from the one on this machine.
pub fn token(
    session: &Session,
    on: Option<&str>,
    token_file: Option<&Path>,
    action: &TokenAction,
) -> CommandResult {
    let (endpoints, client) = connect_or_local(on, token_file)?;
    let address = endpoints.first();
    let (role, hours, uses, quiet) = match action {
        TokenAction::Create { role, program: Some(program), days, quiet, .. } => {
            let created =
                client.create_token(*role, Span::from_secs(days * DAY), 1, Some(program))?;
            print_line(created.token)?;
            if !quiet {
                session.hint(&format!(
                    "valid for {days} days; {program} must send it as `authorization: Bearer \
                     TOKEN`"
                ));
                session.hint(&format!("to revoke it: dagmar token revoke {program}"));
            }
            return Ok(Exit::Success);
        }
        TokenAction::Create { role, hours, uses, quiet, .. } => (role, hours, uses, quiet),
        TokenAction::Revoke { name, worker, client: is_client } => {
            let workers = if *is_client { Vec::new() } else { client.workers()? };
            let worker = worker_to_revoke(&workers, name, *worker)?;
            client.remove_member(worker.as_ref().unwrap_or(name))?;
            print_line(format!("revoked all certificates and tokens of {name}"))?;
            if worker.is_none() {
                session.hint(
                    "check the spelling: the cluster has no list of users to verify the name \
                     against",
                );
            }
            return Ok(Exit::Success);
        }
    };
    let created = client.create_token(*role, Span::from_secs(hours * HOUR), *uses, None)?;
    if *quiet {
        print_line(created.token)?;
        return Ok(Exit::Success);
    }
    // An address that works from here also works from other hosts, unless it is loopback. A URL
    // does not accept client certificates.
    let is_unsuitable = address.is_loopback() || address.scheme == Scheme::Https;
    let address = if is_unsuitable { created.address } else { address.to_string() };
    if address.is_empty() {
        return Err(Error::new(Code::Forbidden, "the coordinator only accepts local connections")
            .with_detail("join tokens are only needed on other machines")
            .with_help("dagmar coordinator --listen 0.0.0.0:7420    accepts remote connections")
            .into());
    }
    let join = match role {
        Role::Worker => format!("dagmar worker --join {address}"),
        _ => format!("dagmar context add cluster {address}"),
    };
    print_line(format!("echo {} | {join} --token-file -", created.token))?;
    let within = if *hours == 1 { "hour".to_owned() } else { format!("{hours} hours") };
    let times = if *uses == 1 { "once".to_owned() } else { format!("{uses} times") };
    session.hint(&format!(
        "run this command on the other machine within the next {within}; it can be used {times}"
    ));
    Ok(Exit::Success)
}

/// The id of the worker that `name` refers to; None for a user or an API client. Workers and
/// clients both choose their own names, so only a full id is unambiguous.
fn worker_to_revoke(
    workers: &[v1::WorkerSummary],
    name: &str,
    is_worker: bool,
) -> Result<Option<String>, Error> {
    if let Some(id) = workers.iter().map(id_text).find(|id| id == name) {
        return Ok(Some(id));
    }
    match find_worker(workers, name) {
        found if is_worker => found.map(|worker| Some(id_text(worker))),
        Err(error) if error.code == Code::NotFound => Ok(None),
        _ => {
            let name = shell_quote(name);
            let message = format!(
                "{name} is ambiguous: it matches a worker, and may also be a user or API client"
            );
            Err(Error::new(Code::Ambiguous, message)
                .with_help(format!("dagmar token revoke --worker {name}"))
                .with_help(format!(
                    "dagmar token revoke --client {name}    for a user or API client"
                )))
        }
    }
}

pub fn context(
    session: &Session,
    token_file: Option<&Path>,
    action: &ContextAction,
) -> CommandResult {
    match action {
        ContextAction::Add { name, address, member } => {
            add(session, name, address, member.as_deref(), token_file)
        }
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

fn add(
    session: &Session,
    name: &str,
    address: &str,
    member: Option<&str>,
    token_file: Option<&Path>,
) -> CommandResult {
    let endpoints = AddressList::parse_target(address)?;
    let Submitter { name: member, role } = match endpoints.first().scheme {
        Scheme::Direct => join(name, &endpoints, member, token_file)?,
        Scheme::Https if member.is_some() => {
            return Err(Error::new(Code::Usage, "--as does not work with a URL")
                .with_detail("an API token already contains a name")
                .into());
        }
        Scheme::Https => save_api_token(name, &endpoints, token_file)?,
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
    token_file: Option<&Path>,
) -> Result<Submitter, Error> {
    let token = ApiToken::find(token_file)?;
    let token = token.ok_or_else(|| connection::no_api_token_error(&url.first()))?;
    let caller = Client::connect(url, &Credentials::ApiToken(token.clone()))?.caller()?;
    contexts::save_token(name, url, &token)?;
    Ok(caller)
}

/// Exchanges a join token for a certificate.
fn join(
    name: &str,
    endpoints: &AddressList,
    member: Option<&str>,
    token_file: Option<&Path>,
) -> Result<Submitter, Error> {
    let no_token = || {
        Error::new(Code::Forbidden, "a join token is required to join a cluster")
            .with_help("dagmar token create submitter    on the coordinator's machine")
    };
    let file = connection::explicit_token_file(token_file).ok_or_else(no_token)?;
    let token = JoinToken::parse(&connection::read_token_text(&file)?).ok_or_else(no_token)??;
    if token.role() == Some(Role::Worker) {
        return Err(Error::new(Code::Forbidden, "this is a worker token, not a user token")
            .with_help(format!("dagmar worker --join {endpoints} --token-file FILE"))
            .with_help("dagmar token create submitter    on the coordinator's machine"));
    }
    let member = member.map_or_else(default_member_name, str::to_owned);
    let key = MemberKey::generate()?;
    let path = contexts::save_certificate(name, |path| {
        runtime()?.block_on(connection::join(endpoints, &token, &key, &member, path))
    })?;
    discover_coordinators(endpoints, &path);
    let role = MemberCertificate::read(&path)?.claims.member.map(|member| member.role);
    Ok(Submitter { name: member, role: role.map_or("member", Role::as_str).to_owned() })
}

/// Saves the addresses of all coordinators, so that the context can reach any of them.
fn discover_coordinators(endpoints: &AddressList, path: &Path) {
    let credentials = Credentials::Certificate(path.to_owned());
    let result = runtime().and_then(|runtime| {
        let connection = runtime.block_on(connection::connect(endpoints, &credentials))?;
        runtime.block_on(connection::discover_members(endpoints, &credentials, connection));
        MemberCertificate::save_addresses(path, endpoints)
    });
    if let Err(error) = result {
        tracing::warn!("cannot discover the other coordinators: {error}");
    }
}

/// The user and host name, as shown in the cluster's listings.
fn default_member_name() -> String {
    let user = std::env::var("USER").unwrap_or_else(|_| "user".to_owned());
    let member_name = format!("{user}@{}", dagmar_daemon::host_name());
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    member_name.chars().map(|c| if is_plain(c) { c } else { '-' }).take(64).collect()
}

fn list() -> CommandResult {
    for SavedContext { name, addresses, role, expires_at, .. } in contexts::list()? {
        let address = addresses.map_or_else(String::new, |it| it.to_comma_separated());
        let (role, until) = (role.map_or("member", Role::as_str), expires_at.rfc3339());
        let namespace = Some(contexts::saved_namespace(&name)?).filter(|it| !it.is_default());
        let namespace = namespace.map_or_else(String::new, |it| format!("  namespace {it}"));
        print_line(format!(
            "{name:<16} {address:<24} {role:<10} until {}{namespace}",
            &until[..10]
        ))?;
    }
    Ok(Exit::Success)
}
