//! `dagmar token`: grants and revokes access to a cluster.
//!
//! A join token is short-lived, and is exchanged for a client certificate by a user or a worker. An
//! API token (`--for`) is itself the credential, and is sent with each request.

use clap::{Args, Subcommand};
use dagmar_api::client::Client;
use dagmar_api::client::connection::{Address, Scheme};
use dagmar_environment::host::resources::parse_label;
use dagmar_proto::convert::{duration, role_to_wire};
use dagmar_proto::v1;
use dagmar_proto::v1::revoke_request::Target;
use dagmar_types::error::shell_quote;
use dagmar_types::role::Role;
use dagmar_types::time::Span;
use dagmar_types::token_lifetimes::{
    API_TOKEN_DAYS_DEFAULT, API_TOKEN_DAYS_MAX, JOIN_TOKEN_HOURS_DEFAULT, JOIN_TOKEN_HOURS_MAX,
};

use super::member::{RoleScope, parse_role};
use super::worker::find_worker;
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::members as render;
use crate::session::{BaseSession, print_json, print_line, print_lines};

const SECONDS_PER_HOUR: u64 = 3_600;
const SECONDS_PER_DAY: u64 = 24 * SECONDS_PER_HOUR;

#[derive(Clone, Debug, Args)]
pub struct TokenArguments {
    #[command(subcommand)]
    pub(crate) action: TokenAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum TokenAction {
    /// Create a join token for workers or a user, or an API token
    Create(CreateArguments),
    /// List the tokens that have not expired
    #[command(visible_alias = "list")]
    Ls {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
        #[arg(hide_default_value = true)]
        output: OutputFormat,
    },
    /// Revoke one token, or all certificates and tokens of a member
    Revoke {
        /// ID of a token, or name or ID of a member
        name: String,
        /// Revoke the worker with this name or ID, and the token with which it has joined
        #[arg(long, conflicts_with = "external")]
        worker: bool,
        /// Revoke a user of your own certificate authority who has not connected yet
        #[arg(long)]
        external: bool,
    },
}

#[derive(Clone, Debug, Args)]
pub struct CreateArguments {
    /// Role to grant: worker, viewer, submitter, operator or admin
    #[arg(value_parser = parse_role)]
    role: Role,
    /// Unique name of the user who joins with the token. Optional for a fleet of workers
    #[arg(long, conflicts_with = "program")]
    name: Option<String>,
    /// Create an API token for the client of this name, to be sent as `authorization: Bearer TOKEN`
    #[arg(long = "for", value_name = "NAME")]
    program: Option<String>,
    /// If the member exists and has this role, give it another token
    #[arg(long)]
    reuse: bool,
    #[command(flatten)]
    scope: RoleScope,
    /// Label that the workers may have (repeatable) [default: any]
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Allow the workers no labels
    #[arg(long, conflicts_with = "label")]
    no_labels: bool,
    /// Number of days until the API token expires
    #[arg(long, requires = "program", default_value_t = API_TOKEN_DAYS_DEFAULT)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=API_TOKEN_DAYS_MAX))]
    days: u64,
    /// Number of hours until the join token expires
    #[arg(long, default_value_t = JOIN_TOKEN_HOURS_DEFAULT, conflicts_with = "program")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=JOIN_TOKEN_HOURS_MAX))]
    hours: u64,
    /// Maximum number of times the join token can be used
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[arg(conflicts_with = "program")]
    uses: u32,
    /// Print only the token
    #[arg(short, long)]
    quiet: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true, conflicts_with = "quiet")]
    output: OutputFormat,
}

pub fn execute(session: &BaseSession, action: &TokenAction) -> CommandResult {
    let (endpoints, client) = session.connect_or_local()?;
    match action {
        TokenAction::Create(arguments) => {
            return create(session, &client, &endpoints.first(), arguments);
        }
        TokenAction::Ls { output } => {
            let members = client.call(v1::ListIdentitiesRequest {})?.members;
            if *output == OutputFormat::Json {
                print_json(&render::tokens_json(&members))?;
            } else if members.iter().all(|member| member.tokens.is_empty()) {
                session.hint("there are no tokens: dagmar token create ROLE --name NAME");
            } else {
                print_lines(render::token_table(&members, &session.out))?;
            }
        }
        TokenAction::Revoke {
            name,
            worker,
            external,
        } => {
            let target = if *worker {
                Target::WorkerId(find_worker(&client, name)?.worker_id)
            } else if *external {
                Target::ExternalName(name.clone())
            } else {
                Target::Name(name.clone())
            };

            client.call(v1::RevokeRequest {
                target: Some(target),
            })?;
            print_line(format!("revoked {name}"))?;
            if *worker {
                session.hint("its join token admits no more workers; those that have joined stay");
            }
        }
    }
    Ok(Exit::Success)
}

fn create(
    session: &BaseSession,
    client: &Client,
    address: &Address,
    arguments: &CreateArguments,
) -> CommandResult {
    let created = client.call(arguments.request())?;
    if arguments.output == OutputFormat::Json {
        print_json(&render::created_json(&created))?;
    } else if arguments.quiet {
        print_line(created.token)?;
    } else if let Some(program) = &arguments.program {
        let days = arguments.days;
        print_line(created.token)?;
        session.hint(&format!(
            "valid for {days} days; {program} must send it as `authorization: Bearer TOKEN`"
        ));
        session.hint(&format!(
            "to revoke it: dagmar token revoke {}",
            created.token_id
        ));
    } else {
        print_join_instructions(session, &created, address, arguments)?;
    }
    Ok(Exit::Success)
}

fn print_join_instructions(
    session: &BaseSession,
    created: &v1::CreateTokenResponse,
    used_address: &Address,
    arguments: &CreateArguments,
) -> std::io::Result<()> {
    let public_address = address_for_other_machines(used_address, created);
    let is_local_only = public_address.is_none();
    let address = public_address.unwrap_or_else(|| used_address.to_string());
    print_line(format!(
        "echo {} | {} --token-file -",
        created.token,
        arguments.join_command(&address)
    ))?;

    let machine = if is_local_only {
        "coordinator's"
    } else {
        "other"
    };
    let within = match arguments.hours {
        1 => "hour".to_owned(),
        hours => format!("{hours} hours"),
    };
    let times = match arguments.uses {
        1 => "once".to_owned(),
        uses => format!("{uses} times"),
    };
    session.hint(&format!(
        "run this command on the {machine} machine within the next {within}; it can be used {times}"
    ));
    if is_local_only {
        session.hint("to accept other machines: dagmar coordinator --listen 0.0.0.0:7420");
    }
    Ok(())
}

/// The address at which another machine can join: the one that this command has used, or else the
/// one that the coordinator reports. None if the coordinator serves only its own machine.
fn address_for_other_machines(
    used_address: &Address,
    created: &v1::CreateTokenResponse,
) -> Option<String> {
    // Joining gives a client certificate, which an `https://` URL does not accept.
    if !used_address.is_loopback() && used_address.scheme != Scheme::Https {
        return Some(used_address.to_string());
    }
    (!created.address.is_empty()).then(|| created.address.clone())
}

impl CreateArguments {
    fn request(&self) -> v1::CreateTokenRequest {
        let api_token = self.program.is_some();
        let seconds = if api_token {
            self.days * SECONDS_PER_DAY
        } else {
            self.hours * SECONDS_PER_HOUR
        };

        let labels = self
            .label
            .iter()
            .cloned()
            .map(|(key, value)| v1::Label { key, value });
        let restricts_labels = self.no_labels || !self.label.is_empty();
        v1::CreateTokenRequest {
            role: role_to_wire(self.role),
            ttl: Some(duration(Span::from_secs(seconds))),
            max_uses: self.uses,
            name: self
                .program
                .as_ref()
                .or(self.name.as_ref())
                .cloned()
                .unwrap_or_default(),
            api_token,
            namespaces: self.scope.names(),
            all_namespaces: self.scope.all_namespaces,
            allowed_labels: restricts_labels.then(|| v1::AllowedLabels {
                labels: labels.collect(),
            }),
            reuse: self.reuse,
        }
    }

    fn join_command(&self, address: &str) -> String {
        if self.role != Role::Worker {
            return format!("dagmar context add cluster {address}");
        }
        let namespaces = self
            .scope
            .names()
            .into_iter()
            .map(|name| format!(" --namespace {name}"));
        let labels = self
            .label
            .iter()
            .map(|(key, value)| format!(" --label {key}={}", shell_quote(value)));
        format!(
            "dagmar worker --join {address}{}",
            String::from_iter(namespaces.chain(labels))
        )
    }
}
