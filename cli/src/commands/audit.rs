//! `dagmar cluster audit`: who changed what, and who was refused.

use clap::{Args, ValueEnum};
use dagmar_api::client::Client;
use dagmar_proto::convert::timestamp;
use dagmar_proto::v1;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::{OutputFormat, parse_since};
use crate::render::audit;
use crate::render::text::escaped;
use crate::session::{BaseSession, print_json, print_lines};

#[derive(Clone, Debug, Args)]
pub struct AuditArguments {
    /// Only records from this time on, such as 2h or 2026-11-20
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<WallTime>,
    /// Only records before this time
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    until: Option<WallTime>,
    /// Only the calls of this user, API client or worker
    #[arg(long, value_name = "NAME")]
    caller: Option<String>,
    /// Only the calls in this namespace [default: all that you may see]
    #[arg(id = "namespace", long, value_name = "NAME")]
    namespace: Option<Namespace>,
    /// Only the calls of this API method, such as CancelRun
    #[arg(long, value_name = "NAME")]
    method: Option<String>,
    /// Only the calls with this outcome
    #[arg(long, value_enum)]
    outcome: Option<OutcomeFilter>,
    /// Show at most this many of the newest records
    #[arg(long, value_name = "N", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Show all matching records
    #[arg(long, conflicts_with = "limit")]
    all: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OutcomeFilter {
    Succeeded,
    Denied,
    Failed,
}

pub fn execute(
    session: &BaseSession,
    client: &Client,
    arguments: &AuditArguments,
) -> CommandResult {
    let outcome = match arguments.outcome {
        None => v1::AuditOutcome::Unspecified,
        Some(OutcomeFilter::Succeeded) => v1::AuditOutcome::Succeeded,
        Some(OutcomeFilter::Denied) => v1::AuditOutcome::Denied,
        Some(OutcomeFilter::Failed) => v1::AuditOutcome::Failed,
    };

    let mut found = client.audit_records(v1::ListAuditRecordsRequest {
        start_time: arguments.since.map(timestamp),
        end_time: arguments.until.map(timestamp),
        caller: arguments.caller.clone().unwrap_or_default(),
        namespace: arguments
            .namespace
            .as_ref()
            .map(Namespace::to_string)
            .unwrap_or_default(),
        method: arguments.method.clone().unwrap_or_default(),
        outcome: outcome.into(),
        page_size: if arguments.all {
            u32::MAX
        } else {
            arguments.limit
        },
        page_token: String::new(),
    })?;
    // The API returns the newest records first. Print them in order of time, like a log.
    found.records.reverse();
    match arguments.output {
        OutputFormat::Json => print_json(&found.records.iter().map(audit::json).collect())?,
        OutputFormat::Table if found.records.is_empty() => session.hint("no matching records"),
        OutputFormat::Table => print_lines(audit::table(&found.records, &session.out))?,
    }

    for warning in &found.warnings {
        session.warn(format!("records are missing: {}", escaped(warning)));
    }

    if !found.next_page_token.is_empty() {
        session.hint("there are older records; --all shows them");
    }
    Ok(Exit::Success)
}
