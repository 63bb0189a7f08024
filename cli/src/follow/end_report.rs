//! Prints the report at the end of a run: its result, its failures, and the commands to run next.
//!
//! The result goes to stdout, and advice goes to stderr. The advice comes from several collectors
//! in `render`, which share a single pass over the run log.

use dagmar_api::CompletedRun;
use dagmar_cache::advice::TracedSteps;
use dagmar_run_log::{RunStatus, RunSummary, display};
use dagmar_runs::python_mismatch::{self, PythonComparison};
use dagmar_types::error::{Error, shell_quote};
use dagmar_types::ids::RunId;

use super::{FollowOptions, Verbosity, changed_globals};
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::cache_report::CacheReport;
use crate::render::changed_files::ChangedProjectFiles;
use crate::render::failure_report::Failures;
use crate::render::gpu_advice::{self, GpuAdvice};
use crate::render::restored_steps::RestoredSteps;
use crate::render::unstored_files::UnstoredReport;
use crate::render::{self, progress};
use crate::session::{RunTarget, Session, print_line, print_lines};

/// Prints the result of a run, its failures, and suggested next commands.
pub fn report(
    session: &Session,
    completion: CompletedRun,
    options: FollowOptions<'_>,
) -> CommandResult {
    let has_listed_failures = false;
    report_end(session, completion, options, has_listed_failures)
}

/// Like [`report`]. `has_listed_failures` means that the progress display has already listed the
/// failed items. The report then describes only the first failed item of each step.
pub(super) fn report_end(
    session: &Session,
    completion: CompletedRun,
    options: FollowOptions<'_>,
    has_listed_failures: bool,
) -> CommandResult {
    let summary = &completion.summary;
    let run = &summary.run_id;

    // A write error is handled last, so that a closed stdout cannot hide that the run has failed.
    let printed = print_result(session, summary, options);
    if let (_, Some(help)) = display::split_help(&summary.reason) {
        session.hint(&format!("  help: {help}"));
    }
    if options.verbosity == Verbosity::Quiet {
        warn_about_python(session, run);
        warn_about_changed_files(session, &completion);
    } else {
        print_advice(session, &completion, options, has_listed_failures)?;
    }

    let exit = Exit::from_run_status(summary.status);
    // Other options mean that the logs were streamed, or that the caller wants JSON or no result.
    let has_default_options = options == FollowOptions::new(options.verbosity);
    if exit == Exit::Success && completion.has_output && has_default_options {
        session.hint(&format!("  logs   dagmar logs {run}"));
    }
    session.warn_all(&completion.warnings);
    warn_if_stale(session, run);
    changed_globals::warn(session, run);

    if options.format == OutputFormat::Json {
        session.print_run_log(&RunTarget::run(run.clone()))?;
    }
    match printed {
        Err(error) if exit == Exit::Success => Err(error.into()),
        _ => Ok(exit),
    }
}

/// Warns if the workers' Python environment differed from the submitter's. A failure to find that
/// out is ignored, so that it does not hide how the run ended.
pub fn warn_about_python(session: &Session, run: &RunId) {
    if session.service.shares_working_tree() {
        return;
    }
    let lines = python_mismatch::warning(&*session.service, run).unwrap_or_default();
    warn_with(session, &lines);
}

/// For a quiet command, which does not read the run log for advice. As above, a failure is ignored.
fn warn_about_changed_files(session: &Session, completion: &CompletedRun) {
    if completion.ran_in_place {
        return;
    }
    let Ok(run_log) = session.service.run_log(&completion.summary.run_id) else {
        return;
    };
    let mut changed = ChangedProjectFiles::default();
    for entry in run_log.entries.map_while(Result::ok) {
        changed.push(&entry);
    }
    warn_with(session, &changed.warning());
}

fn warn_with(session: &Session, lines: &[String]) {
    if !lines.is_empty() {
        session.warn(lines.join("\n"));
    }
}

/// A run can succeed although it has used invalidated results. As above, a failure is ignored.
fn warn_if_stale(session: &Session, run: &RunId) {
    let response = session.service.result_status(run).unwrap_or_default();
    if let Some(problem) = response.problem.filter(|problem| problem.stale) {
        let state = render::results::problem_text(&problem);
        session.warn(format!("{run} is {state}"));
    }
}

fn print_result(
    session: &Session,
    summary: &RunSummary,
    options: FollowOptions<'_>,
) -> std::io::Result<()> {
    if !options.has_result {
        return Ok(());
    }

    let run = &summary.run_id;
    let is_quiet = options.verbosity == Verbosity::Quiet;
    match options.format {
        OutputFormat::Table if is_quiet => print_line(run),
        OutputFormat::Table => {
            let end = progress::end_line(summary, &session.out);
            print_lines(std::iter::once(end).chain(result_line(session, run)))
        }
        OutputFormat::Json if is_quiet => Ok(()),
        OutputFormat::Json => {
            session.hint(&progress::end_line(summary, &session.err));
            Ok(())
        }
    }
}

/// Prints what is notable about the steps, such as cache lookups and failures, and what to run next.
fn print_advice(
    session: &Session,
    completion: &CompletedRun,
    options: FollowOptions<'_>,
    has_listed_failures: bool,
) -> Result<(), Error> {
    let summary = &completion.summary;
    let run = &summary.run_id;

    let mut failures = Failures::default();
    let mut unstored = UnstoredReport::default();
    let mut changed = ChangedProjectFiles::default();
    let mut restored = RestoredSteps::default();
    let mut cache = CacheReport::of(summary);
    let mut traced = TracedSteps::default();
    let mut gpus = GpuAdvice::default();
    let mut python = None;
    if may_have_notable_steps(completion) {
        let run_log = session.service.run_log(run)?;
        if !session.service.shares_working_tree() {
            python = PythonComparison::of(&run_log);
        }
        for entry in run_log.entries {
            let entry = entry?;
            failures.push(&entry);
            unstored.push(&entry);
            changed.push(&entry);
            cache.push(&entry);
            traced.push(&entry);
            restored.push(&entry);
            gpus.push(&entry);
            if let Some(python) = &mut python {
                python.push(entry);
            }
        }
    }

    let retry = retry_hint(run, summary.status, failures.first_unknown_step());
    if has_listed_failures {
        failures.keep_first_items();
    }
    if options.has_output {
        failures.keep_error_lines();
    }
    let failure_lines = failures.lines(run.as_str(), &session.err);
    let has_failures = !failure_lines.is_empty();

    let advice = if traced.may_need_advice() {
        dagmar_cache::advice::find(&*session.service, run)
    } else {
        Vec::new()
    };
    let mut lines = cache.lines(run, &advice);
    lines.extend(restored.lines(run));
    lines.extend(gpus.lines());
    lines.extend(unstored.lines());
    lines.extend(failure_lines);
    if has_failures {
        lines.push(format!("  show   dagmar show {run}"));
    }
    lines.extend(retry);
    for line in lines {
        session.hint(&line);
    }
    warn_with(session, &changed.warning());
    if let Some(python) = python {
        warn_with(
            session,
            &python.warning(&*session.service).unwrap_or_default(),
        );
    }
    Ok(())
}

/// Whether the run log is worth reading, which is slow for a large run.
fn may_have_notable_steps(completion: &CompletedRun) -> bool {
    let may_have_unstored_files = !completion.ran_in_place;
    completion.summary.counts.failed > 0
        || may_have_unstored_files
        || completion.may_use_cache
        || completion.may_have_notes
        || gpu_advice::is_long(&completion.summary)
}

/// The value that the run has returned. An unreadable run log gives None rather than an error, so
/// that the exit code still reports how the run ended.
fn result_line(session: &Session, run: &RunId) -> Option<String> {
    let run_log = session.service.run_log(run).ok()?;
    render::runs::result(&run_log.record, &run_log.graph).map(|result| format!("  result {result}"))
}

/// The command that retries a failed run. `unknown_step` is a step that is not idempotent and may
/// already have run. A retry repeats such a step only if `--step` names it.
pub fn retry_hint(run: &RunId, status: RunStatus, unknown_step: Option<String>) -> Option<String> {
    if status != RunStatus::Failed {
        return None;
    }
    Some(match unknown_step {
        None => format!("  retry  dagmar retry {run}"),
        Some(step) => {
            let step = shell_quote(&step);
            format!("  retry  dagmar retry {run} --step {step}    the step may already have run")
        }
    })
}
