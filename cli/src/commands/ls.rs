//! `dagmar ls`: lists runs, newest first.

use clap::Args;
use dagmar_api::list_runs;
use dagmar_daemon::clock;
use dagmar_proto::v1;
use dagmar_run_log::json::{JsonWriter, SummaryJson};
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunState, RunStatus, RunSummary};
use dagmar_types::error::Error;
use dagmar_types::limits::SIZED_RUNS_MAX;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::{OutputFormat, RunFilter};
use crate::render;
use crate::render::runs::StoredSizes;
use crate::session::{Session, print_lines};
use crate::terminal::stdout;

/// How many runs are listed without `--all`. All live runs are listed, however many, and the
/// newest ended runs fill the rest.
const DEFAULT_LIMIT: usize = 20;

#[derive(Clone, Debug, Args)]
pub struct LsArguments {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
    /// Show all runs, not only the newest
    #[arg(long)]
    all: bool,
    /// Print only run IDs
    #[arg(short, long)]
    quiet: bool,
    /// Also show what each ended run takes in storage, including files that others share
    #[arg(long, conflicts_with = "quiet")]
    size: bool,
    #[command(flatten)]
    filter: RunFilter,
    /// Only runs whose ID, pipeline, tag or partition contains this text, ignoring case
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Only runs that started with this parameter. Can be repeated
    #[arg(short = 'p', long = "param", value_name = "NAME=VALUE", value_parser = parse_parameter)]
    param: Vec<(String, String)>,
}

impl LsArguments {
    fn query(&self) -> ListRunsQuery {
        ListRunsQuery {
            search: self.search.clone().unwrap_or_default(),
            parameters: self.param.iter().cloned().collect(),
            ..self.filter.query()
        }
    }
}

fn parse_parameter(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text
        .split_once('=')
        .ok_or("expected NAME=VALUE, such as region=eu")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub fn execute(session: &Session, arguments: &LsArguments) -> CommandResult {
    let (runs, has_more) = select(session, arguments)?;
    let sizes = if arguments.size {
        stored_sizes(session, &runs)?
    } else {
        StoredSizes::new()
    };

    match arguments.output {
        OutputFormat::Json => print_runs_json(&runs, &sizes)?,
        OutputFormat::Table if arguments.quiet => print_lines(runs.iter().map(|run| &run.run_id))?,
        OutputFormat::Table if runs.is_empty() && arguments.query() == ListRunsQuery::default() => {
            session.hint("no runs yet; start one with `dagmar run FILE`");
        }
        OutputFormat::Table if runs.is_empty() => session.hint("no matching runs"),
        OutputFormat::Table => print_lines(render::runs::table(
            &runs,
            &sizes,
            clock::wall(),
            &session.out,
        ))?,
    }

    if arguments.output == OutputFormat::Table {
        if !arguments.quiet
            && let Some(run) = runs.iter().find(|run| run.state() == RunState::Interrupted)
        {
            session.hint(&format!("to continue: dagmar resume {}", run.run_id));
        }
        if has_more {
            session.hint("to list older runs: dagmar ls --all");
        }
    }
    Ok(Exit::Success)
}

/// Returns the runs to show, and whether older runs are left out.
fn select(session: &Session, arguments: &LsArguments) -> Result<(Vec<RunSummary>, bool), Error> {
    let service = &*session.service;
    let query = arguments.query();
    let limit = if arguments.all {
        usize::MAX
    } else {
        DEFAULT_LIMIT
    };

    let (mut runs, has_more) = list_runs(service, query.clone(), limit)?;
    // A run that has been live for long may be older than the listed ones. Fetch all live runs, and
    // drop the oldest ended runs to make room for them.
    if has_more && query.admits(RunStatus::Running) {
        let live_query = ListRunsQuery {
            statuses: vec![RunStatus::Running],
            ..query
        };
        let (live_runs, _) = list_runs(service, live_query, usize::MAX)?;
        runs.retain(|run| live_runs.iter().all(|live| live.run_id != run.run_id));
        runs.truncate(limit.saturating_sub(live_runs.len()));
        runs.extend(live_runs);
        runs.sort_by(|a, b| (b.submitted_at, &b.run_id).cmp(&(a.submitted_at, &a.run_id)));
    }
    Ok((runs, has_more))
}

fn stored_sizes(session: &Session, runs: &[RunSummary]) -> Result<StoredSizes, Error> {
    let ended = runs.iter().filter(|run| run.ended_at.is_some());
    let ids = Vec::from_iter(ended.map(|run| run.run_id.to_string()));
    let mut sizes = StoredSizes::new();
    for chunk in ids.chunks(SIZED_RUNS_MAX) {
        let run_ids = chunk.to_vec();
        let response = session.service.sizes(v1::GetRunSizesRequest { run_ids })?;
        sizes.extend(response.size_bytes);
    }
    Ok(sizes)
}

fn print_runs_json(runs: &[RunSummary], sizes: &StoredSizes) -> std::io::Result<()> {
    let mut out = stdout();
    let mut json = JsonWriter::new(&mut out);
    json.begin_array()?;
    for run in runs {
        let size_bytes = sizes.get(run.run_id.as_str()).copied();
        json.element(SummaryJson::of(run).with_size(size_bytes))?;
    }
    json.end_array()?;
    json.finish()
}
