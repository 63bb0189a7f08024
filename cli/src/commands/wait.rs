//! `dagmar wait`: follows runs until they end.

use std::time::Instant;

use clap::Args;
use dagmar_types::time::Span;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::follow::{self, FollowOptions, Verbosity};
use crate::options::{OutputFormat, VerbosityArguments};
use crate::session::Session;

#[derive(Clone, Debug, Args)]
pub struct WaitArguments {
    /// Runs to wait for: IDs, unique prefixes or @latest
    #[arg(required = true, add = crate::completion::runs())]
    runs: Vec<String>,
    /// Stop waiting after this duration (90s, 10m, 2h). The runs continue
    #[arg(long, value_name = "TIME", value_parser = crate::options::parse_duration)]
    timeout: Option<Span>,
    /// Stream the logs of steps
    #[arg(long, conflicts_with = "quiet")]
    logs: bool,
    /// Output format. `json` prints the run log of each run when it finishes
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(hide_default_value = true)]
    pub(crate) output: OutputFormat,
    #[command(flatten)]
    verbosity: VerbosityArguments,
}

pub fn execute(session: &Session, arguments: &WaitArguments) -> CommandResult {
    let deadline = arguments
        .timeout
        .map(|timeout| Instant::now() + timeout.as_std());
    let verbosity = Verbosity::from_flags(arguments.verbosity);
    let follow_options = FollowOptions {
        verbosity,
        has_output: arguments.logs,
        earlier: None,
        format: arguments.output,
        has_result: true,
    };

    // Resolve all names first, so that a typo is not reported only after a long wait.
    let runs = arguments
        .runs
        .iter()
        .map(|run| session.resolve_run("wait", run))
        .collect::<Result<Vec<_>, _>>()?;
    let mut exits = Vec::new();
    for run in &runs {
        exits.push(follow::wait(session, run, follow_options, deadline)?);
    }
    let worst = [Exit::Failed, Exit::Cancelled]
        .into_iter()
        .find(|exit| exits.contains(exit));
    Ok(worst.unwrap_or(Exit::Success))
}
