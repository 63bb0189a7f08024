//! `dagmar namespace`: the namespaces of a cluster, with their weights and quotas.
//!
//! A namespace's weight sets its share of busy workers, and its quotas limit what it may use at
//! once.

use clap::{Args, Subcommand};
use dagmar_daemon::config::parse_size;
use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::Namespace;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::namespaces as render;
use crate::session::{BaseSession, print_json, print_line, print_lines};

#[derive(Clone, Debug, Args)]
pub struct NamespaceArguments {
    #[command(subcommand)]
    pub(crate) action: NamespaceAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum NamespaceAction {
    /// Create a namespace, by default with a weight of 1 and no quotas
    Create(SettingsArguments),
    /// List your namespaces with their usage and quotas
    #[command(visible_alias = "list")]
    Ls {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
        #[arg(hide_default_value = true)]
        output: OutputFormat,
    },
    /// Change the weight or the quotas of a namespace. Running steps continue
    Set(SettingsArguments),
    /// Remove an empty namespace. Its name cannot be used again
    #[command(visible_alias = "remove")]
    Rm {
        /// Namespace name
        name: Namespace,
    },
}

#[derive(Clone, Debug, Args)]
pub struct SettingsArguments {
    /// Namespace name: lowercase letters, digits and `-`
    name: Namespace,
    /// What the namespace is for
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Share of busy workers relative to other namespaces, from 1 to 1000
    #[arg(long, value_name = "N")]
    weight: Option<u32>,
    /// Most CPUs that its steps may request at once, or `unlimited`
    #[arg(long, value_name = "N", value_parser = parse_cpus)]
    cpus: Option<v1::QuotaLimit>,
    /// Most GPUs that its steps may request at once, or `unlimited`
    #[arg(long, value_name = "N", value_parser = parse_count)]
    gpus: Option<v1::QuotaLimit>,
    /// Most memory that its steps may request at once, such as 64GB, or `unlimited`
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<v1::QuotaLimit>,
    /// Most runs in progress at once, or `unlimited`. Further runs are queued
    #[arg(long, value_name = "N", value_parser = parse_count)]
    runs: Option<v1::QuotaLimit>,
}

impl SettingsArguments {
    fn changes(&self) -> v1::NamespaceChanges {
        v1::NamespaceChanges {
            description: self.description.clone(),
            weight: self.weight,
            cpu_millis: self.cpus,
            gpus: self.gpus,
            memory_bytes: self.memory,
            runs: self.runs,
        }
    }
}

pub fn execute(session: &BaseSession, action: &NamespaceAction) -> CommandResult {
    let (_, client) = session.connect_or_local()?;
    match action {
        NamespaceAction::Create(settings @ SettingsArguments { name, .. }) => {
            client.call(v1::CreateNamespaceRequest {
                name: name.to_string(),
                settings: Some(settings.changes()),
            })?;
            print_line(format!("created namespace {name}"))?;
            session.hint(&format!(
                "add a member: dagmar token create submitter --name NAME --namespace {name}"
            ));
        }
        NamespaceAction::Ls {
            output: OutputFormat::Json,
        } => {
            print_json(&client.namespaces()?.iter().map(render::json).collect())?;
        }
        NamespaceAction::Ls {
            output: OutputFormat::Table,
        } => {
            print_lines(render::table(&client.namespaces()?, &session.out))?;
        }
        NamespaceAction::Set(settings @ SettingsArguments { name, .. }) => {
            if settings.changes() == v1::NamespaceChanges::default() {
                return Err(Error::new(Code::Usage, "no setting to change")
                    .with_help("add --weight, --cpus, --gpus, --memory, --runs or --description")
                    .with_help(format!(
                        "dagmar context set CONTEXT --namespace {name}    selects it"
                    ))
                    .into());
            }
            client.call(v1::UpdateNamespaceRequest {
                name: name.to_string(),
                settings: Some(settings.changes()),
            })?;
            print_line(format!("updated namespace {name}"))?;
        }
        NamespaceAction::Rm { name } => {
            client.call(v1::RemoveNamespaceRequest {
                name: name.to_string(),
            })?;
            print_line(format!("removed namespace {name}"))?;
        }
    }
    Ok(Exit::Success)
}

fn parse_cpus(text: &str) -> Result<v1::QuotaLimit, &'static str> {
    let cpu_millis = text
        .parse::<f64>()
        .ok()
        .filter(|cpus| cpus.is_finite() && *cpus >= 0.0)
        .map(|cpus| (cpus * 1_000.0).round() as u64);
    quota_limit(text, cpu_millis).ok_or("expected a number such as 8 or 0.5, or `unlimited`")
}

fn parse_count(text: &str) -> Result<v1::QuotaLimit, &'static str> {
    quota_limit(text, text.parse().ok()).ok_or("expected a whole number, or `unlimited`")
}

fn parse_memory(text: &str) -> Result<v1::QuotaLimit, &'static str> {
    quota_limit(text, parse_size(text).ok()).ok_or("expected a size such as 64GB, or `unlimited`")
}

/// `limit` is the number that `text` was parsed to, if any. The only valid text without a number is
/// `unlimited`, which gives a quota without a limit. Returns None for invalid text.
fn quota_limit(text: &str, limit: Option<u64>) -> Option<v1::QuotaLimit> {
    if limit.is_none() && text != "unlimited" {
        return None;
    }
    Some(v1::QuotaLimit { limit })
}
