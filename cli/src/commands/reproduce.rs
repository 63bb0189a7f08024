//! `dagmar reproduce`: runs past runs again on their recorded inputs, and compares all results.
//!
//! By default it uses the recorded code, to check that a result is reproducible. With
//! `--with-changes` it uses the working tree, which makes past runs a regression test.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use dagmar_api::{ReproduceRequest, ReproducedCode, SuppliedInput, new_request_id};
use dagmar_proto::v1::{GetReproductionReportResponse as Report, ReproductionVerdict};
use dagmar_run_log::RunStatus;
use dagmar_submission::run_names;
use dagmar_submission::source::{Overrides, PipelineFile};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RunId, check_run_id};

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::follow::{self, FollowOptions, Verbosity};
use crate::render::{error, reproduction};
use crate::session::{Session, print_json, print_lines};
use crate::source;

#[derive(Clone, Debug, Args)]
pub struct ReproduceArguments {
    /// Finished run to reproduce: an ID, a unique prefix, @latest or @failed. --with-changes takes
    /// several
    #[arg(value_name = "RUN", required_unless_present = "last", add = crate::completion::runs())]
    runs: Vec<String>,
    /// Try the working tree on the inputs of the runs. Only affected steps with `cache: true` run
    #[arg(long)]
    with_changes: bool,
    /// Try the working tree on the last N successful runs of this project. Implies --with-changes
    #[arg(long, value_name = "N", conflicts_with = "runs")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    last: Option<u16>,
    /// With --last: only runs of this pipeline, such as etl or etl.yaml
    #[arg(long, value_name = "NAME", requires = "last")]
    pipeline: Option<String>,
    /// With changes: the pipeline file to try [default: that of each run]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// With changes: set a parameter instead of using its recorded value. Can be repeated
    #[arg(short = 'p', long = "param", value_name = "NAME=VALUE")]
    param: Vec<String>,
    /// With changes: take the project files that match from each run instead of the working tree.
    /// Can be repeated
    #[arg(long, value_name = "PATTERN")]
    recorded_input: Vec<String>,
    /// Give the steps a copy of a file or directory that the run lacks, such as .git or .env. PATH
    /// is relative to the project. Can be repeated
    #[arg(long, value_name = "PATH[=SOURCE]")]
    input: Vec<String>,
    /// Leave a path or an output out of the comparison, such as logs or stdout. `names:DIR` leaves
    /// out only the generated names in a directory. Can be repeated
    #[arg(long, value_name = "PATTERN")]
    ignore: Vec<String>,
    /// Also run steps with `idempotent: false`, instead of keeping their recorded results
    #[arg(long, conflicts_with_all = ["with_changes", "last"])]
    run_non_idempotent: bool,
    /// Let steps replace the results that the run has left outside the project, or the data of the
    /// partition that it has built
    #[arg(long)]
    overwrite: bool,
    /// ID of the new run [default: generated]
    #[arg(long, value_name = "ID", conflicts_with = "last")]
    run_id: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = ReportFormat::Table)]
    #[arg(hide_default_value = true)]
    output: ReportFormat,
    /// Print every output, not only those that differ
    #[arg(short, long)]
    verbose: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReportFormat {
    /// Human-readable text
    Table,
    /// Machine-readable JSON
    Json,
    /// A comment for a pull request
    Markdown,
}

impl ReproduceArguments {
    fn uses_working_tree(&self) -> bool {
        self.with_changes || self.last.is_some()
    }

    fn check(&self) -> Result<(), Error> {
        let needs_working_tree = self.runs.len() > 1
            || self.file.is_some()
            || !self.param.is_empty()
            || !self.recorded_input.is_empty();
        if needs_working_tree && !self.uses_working_tree() {
            let message = "several runs, --file, -p and --recorded-input require --with-changes";
            return Err(Error::new(Code::Usage, message)
                .with_help("dagmar reproduce RUN    repeats one run as it was recorded"));
        }

        if self.runs.len() > 1 && self.run_id.is_some() {
            return Err(Error::new(Code::Usage, "--run-id cannot name several runs")
                .with_help("omit --run-id"));
        }
        Ok(())
    }
}

/// The worst verdict among the runs decides the exit code.
pub fn execute(session: &Session, arguments: &ReproduceArguments) -> CommandResult {
    arguments.check()?;
    // A local run can change the current directory, so resolve the sources first.
    let inputs = arguments.input.iter().map(|text| parse_input(text));
    let inputs = inputs.collect::<Result<Vec<_>, _>>()?;
    let mut reports = Vec::new();
    for original in originals(session, arguments)? {
        let report = match reproduce(session, arguments, &inputs, &original) {
            Ok(Some(report)) => report,
            Ok(None) => return Ok(Exit::Cancelled),
            // A run whose files are gone counts as not verified, and does not stop the others.
            Err(Failure::Error(refusal)) if refusal.code == Code::FilesMissing => {
                for line in error::lines(&refusal, &session.err).iter() {
                    session.hint(line);
                }
                reproduction::refused(&original, &refusal)
            }
            Err(failure) => return Err(failure),
        };

        if arguments.output == ReportFormat::Table {
            print_lines(reproduction::lines(
                &report,
                arguments.uses_working_tree(),
                arguments.verbose,
            ))?;
            if let Some(line) = reproduction::advice(&report) {
                session.hint(&line);
            }
        }
        reports.push(report);
    }

    match (arguments.output, &reports[..]) {
        // The loop has printed each report, and a single one needs no summary.
        (ReportFormat::Table, [_]) => {}
        (ReportFormat::Table, _) => print_lines([reproduction::summary(&reports)])?,
        // `--with-changes` accepts several runs, so it always prints an array.
        (ReportFormat::Json, [report]) if !arguments.uses_working_tree() => {
            print_json(&reproduction::json(report))?
        }
        (ReportFormat::Json, _) => print_json(&reports.iter().map(reproduction::json).collect())?,
        (ReportFormat::Markdown, _) => print_lines(reproduction::markdown(&reports))?,
    }

    let has = |verdict| reports.iter().any(|report| report.verdict() == verdict);
    Ok(if has(ReproductionVerdict::Different) {
        Exit::Failed
    } else if has(ReproductionVerdict::NotVerified) {
        Exit::NotVerified
    } else {
        Exit::Success
    })
}

/// Parses `PATH` or `PATH=SOURCE`.
fn parse_input(text: &str) -> Result<SuppliedInput, Error> {
    // The name of a partition, such as `data/year=2026`, has a `=` of its own.
    let (path, source) = match text.split_once('=') {
        Some((path, source)) if !Path::new(text).exists() => (path, Some(source)),
        _ => (text, None),
    };
    let source = source
        .map(std::path::absolute)
        .transpose()
        .map_err(|error| Error::wrap(Code::Usage, format!("invalid --input `{text}`"), error))?;
    Ok(SuppliedInput {
        path: path.into(),
        source,
    })
}

fn originals(session: &Session, arguments: &ReproduceArguments) -> Result<Vec<RunId>, Error> {
    let Some(count) = arguments.last else {
        return arguments
            .runs
            .iter()
            .map(|run| session.resolve_run("reproduce", run))
            .collect();
    };

    let file = given_file(session, arguments)?;
    let builder = session.submission_builder();
    let runs = builder.last_runs(count.into(), arguments.pipeline.as_deref(), file.as_ref())?;
    if runs.is_empty() {
        return Err(
            Error::new(Code::NotFound, "this project has no successful run to try")
                .with_help("dagmar ls --all")
                .with_help("add --file FILE to include the runs of that file by other users"),
        );
    }
    Ok(runs)
}

fn given_file(
    session: &Session,
    arguments: &ReproduceArguments,
) -> Result<Option<PipelineFile>, Error> {
    let locate = |file| source::locate(session, "reproduce --with-changes --file", Some(file));
    arguments.file.as_deref().map(locate).transpose()
}

/// None if the new run was cancelled.
fn reproduce(
    session: &Session,
    arguments: &ReproduceArguments,
    inputs: &[SuppliedInput],
    original: &RunId,
) -> Result<Option<Report>, Failure> {
    let code = if arguments.uses_working_tree() {
        let record = session.service.run_log(original)?.record;
        let file = given_file(session, arguments)?;
        let overrides = Overrides {
            parameters: arguments.param.clone(),
            ..Overrides::default()
        };
        let submission = session
            .submission_builder()
            .with_inputs_of(&record, file, overrides)?;
        let recorded_inputs = arguments.recorded_input.clone();
        ReproducedCode::Changed {
            submission: Box::new(submission),
            recorded_inputs,
        }
    } else {
        ReproducedCode::Recorded {
            runs_non_idempotent: arguments.run_non_idempotent,
        }
    };

    let request = ReproduceRequest {
        request: new_request_id()?,
        original: original.clone(),
        run: arguments
            .run_id
            .as_deref()
            .map_or_else(|| Ok(run_names::generate()), check_run_id)?,
        is_id_generated: arguments.run_id.is_none(),
        code,
        inputs: inputs.to_vec(),
        ignored: arguments.ignore.clone(),
        overwrite: arguments.overwrite,
        submitter: None,
    };
    let mode = FollowOptions::new(Verbosity::Normal).start_mode();
    let started = session.service.reproduce(request, mode)?;
    let run = started.run.clone();
    let verb = if arguments.uses_working_tree() {
        "trying the changes on"
    } else {
        "reproducing"
    };

    session.hint(&format!("{run}  {verb} {original}"));
    follow::report_start(session, &started);
    if follow::on_stderr(session, started)? == RunStatus::Cancelled {
        return Ok(None);
    }
    Ok(Some(session.service.reproduction_report(&run)?))
}
