//! Shows a run on the terminal until it ends, and reports its result.

use std::io::{BufWriter, ErrorKind, IsTerminal, Stdout, Write};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, after, at, never, select};
use dagmar_api::{
    CompletedRun, ForegroundRun, RunService, StartMode, StartedRun, check_has_ended, new_request_id,
};
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::ids::RunId;
use dagmar_common::record::RunStatus;
use dagmar_common::record::watch::{LogFragment, LogQuery, RunChange, WatchDetail};
use dagmar_daemon::clock;
use dagmar_proto::v1::RunPlan;
use dagmar_standalone::signals;
use serde_json::json;

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::{OutputFormat, VerbosityArguments};
use crate::render::failure_report::Failures;
use crate::render::step_output::{OutputPrinter, OutputStyle};
use crate::render::unstored_files::UnstoredFiles;
use crate::render::{self, events, progress};
use crate::session::{RunTarget, Session, default_cancel_reason, print_line, print_lines, stdout};

/// Minimum time between two redraws.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// After a longer gap the process was suspended (Ctrl-Z), and the lines above belong to others.
const SUSPENDED_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verbosity {
    Quiet,
    /// A status display on a terminal, else one line for each step.
    Normal,
    /// One line for every change.
    Verbose,
}

impl Verbosity {
    pub fn from_flags(flags: VerbosityArguments) -> Self {
        match flags {
            VerbosityArguments { quiet: true, .. } => Verbosity::Quiet,
            VerbosityArguments { verbose: true, .. } => Verbosity::Verbose,
            VerbosityArguments { .. } => Verbosity::Normal,
        }
    }

    pub fn detail(self) -> WatchDetail {
        if self == Verbosity::Verbose { WatchDetail::AllChanges } else { WatchDetail::Steps }
    }
}

/// What is shown of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowOptions {
    pub verbosity: Verbosity,
    /// Whether the output of steps is printed.
    pub has_output: bool,
    /// The result on stdout: a line, or the run log.
    pub format: OutputFormat,
}

impl FollowOptions {
    pub fn from_flags(flags: VerbosityArguments, format: OutputFormat) -> Self {
        FollowOptions { verbosity: Verbosity::from_flags(flags), has_output: false, format }
    }

    pub fn new(verbosity: Verbosity) -> Self {
        FollowOptions { verbosity, has_output: false, format: OutputFormat::Table }
    }

    /// The start mode that these options require.
    pub fn start_mode(self) -> StartMode {
        StartMode::Attached { detail: self.verbosity.detail(), terminal: None }
    }
}

/// Follows a run to its end, and reports it.
///
/// If this process executes the run, Ctrl-C cancels it and a second one kills its steps. Otherwise
/// Ctrl-C only stops following.
pub fn to_end(session: &Session, started: StartedRun, options: FollowOptions) -> CommandResult {
    let StartedRun { run, foreground, .. } = started;
    let Some(foreground) = foreground else { return wait(session, &run, options, None) };
    session.set_quiet(options.verbosity == Verbosity::Quiet);
    show(session, &run, options, Some(&*foreground), None)?;
    report(session, foreground.finish()?, options)
}

/// Follows a run that another process executes, and reports its end.
pub fn wait(
    session: &Session,
    run: &RunId,
    options: FollowOptions,
    deadline: Option<Instant>,
) -> CommandResult {
    session.set_quiet(options.verbosity == Verbosity::Quiet);
    show(session, run, options, None, deadline)?;
    let summary = session.service.summary(run)?;
    let completion =
        CompletedRun { summary, has_output: true, ran_in_place: false, warnings: Vec::new() };
    report(session, completion, options)
}

/// Prints what runs in a run that has just started, and the service's warnings about it.
pub fn report_start(session: &Session, started: &StartedRun) {
    let notices = session.notices();
    for line in started.plan.iter().flat_map(render::plan::lines) {
        notices.info(format!("  {line}"));
    }
    started.warnings.iter().for_each(|warning| notices.info(warning));
}

/// Prints the result of a dry run.
pub fn report_plan(plan: &RunPlan, output: OutputFormat) -> CommandResult {
    match output {
        OutputFormat::Json => print_line(format!("{:#}", render::plan::json(plan)))?,
        OutputFormat::Table => print_lines(render::plan::lines(plan))?,
    }
    Ok(Exit::Success)
}

/// Prints the name of a run that continues without this process.
pub fn report_detached(session: &Session, run: &RunId, output: OutputFormat) -> CommandResult {
    match output {
        OutputFormat::Json => print_line(json!({ "run_id": run.as_str() }))?,
        OutputFormat::Table => print_line(run)?,
    }
    session.notices().info(detach_hint(run));
    Ok(Exit::Success)
}

pub fn detach_hint(run: &RunId) -> String {
    format!("the run continues: dagmar logs -f {run}    stop it: dagmar cancel {run}")
}

fn show(
    session: &Session,
    run: &RunId,
    FollowOptions { verbosity, has_output, .. }: FollowOptions,
    foreground: Option<&dyn ForegroundRun>,
    deadline: Option<Instant>,
) -> Result<(), Failure> {
    let service = &*session.service;
    let (interrupts, changes, mut notices) = match foreground {
        Some(run) => (run.interrupts(), run.changes(), run.notices()),
        None => (signals::listen(), service.watch(run, verbosity.detail())?, never()),
    };
    let is_drawn = verbosity == Verbosity::Normal && session.err.is_live;
    let has_lines = verbosity != Verbosity::Quiet && !is_drawn;
    let mut display = StatusDisplay { session, run, lines: 0, last_drawn: Instant::now() };
    let mut output = StepOutput::open(service, run, has_output)?;
    let timeout = deadline.map_or_else(never, at);
    let mut interrupt_count = 0;
    loop {
        let tick = if is_drawn { after(display.until_next()) } else { never() };
        select! {
            recv(changes) -> change => {
                let Ok(change) = change else {
                    return match foreground {
                        Some(_) if interrupt_count > 1 => Err(killed_error(run).into()),
                        Some(_) => Err(engine_stopped(service, run).into()),
                        None => Ok(check_has_ended(service, run)?),
                    };
                };
                let has_ended = matches!(change, RunChange::Ended { .. });
                if has_ended {
                    display.clear();
                    output.print_rest();
                }
                if has_lines && let Some(line) = events::line(run, &change) {
                    session.hint(&line);
                }
                if has_ended {
                    if is_drawn {
                        display.draw()?;
                    }
                    return Ok(());
                }
            }
            recv(interrupts) -> _ => {
                let Some(foreground) = foreground else {
                    session.hint(&detach_hint(run));
                    return Err(Failure::Interrupted);
                };
                interrupt_count += 1;
                stop(session, run, foreground, interrupt_count)?;
            }
            recv(notices) -> notice => match notice {
                Ok(notice) => session.notices().info(notice),
                // The engine is stopping, and the stream of changes reports why.
                Err(_) => notices = never(),
            },
            recv(output.fragments) -> fragment => {
                display.clear();
                output.print(fragment.ok());
            }
            recv(timeout) -> _ => {
                // An ended run is reported however short the timeout is.
                if service.summary(run)?.status != RunStatus::Running {
                    return Ok(());
                }
                return Err(timeout_error(run).into());
            }
            recv(tick) -> _ => {}
        }
        if is_drawn && display.until_next().is_zero() {
            display.draw()?;
        }
    }
}

/// Cancels the run, and from the second interrupt on, kills its steps.
fn stop(
    session: &Session,
    run: &RunId,
    foreground: &dyn ForegroundRun,
    interrupt_count: u32,
) -> Result<(), Error> {
    let kills = interrupt_count > 1;
    if kills {
        session.hint("killing the running steps");
    } else {
        session.hint(&format!("cancelling {run}; press Ctrl-C again to kill its steps"));
    }
    // Recorded before the kill, so that `resume` does not start the cleanup steps again.
    let cancelled = session.service.cancel(run, new_request_id()?, &default_cancel_reason());
    if kills {
        foreground.kill();
    }
    match cancelled {
        Err(error) if error.code == Code::RunEnded => Ok(()),
        other => other,
    }
}

/// Prints the result of a run, its failures, and suggested next commands.
pub fn report(
    session: &Session,
    completion: CompletedRun,
    options: FollowOptions,
) -> CommandResult {
    let CompletedRun { summary, has_output, ran_in_place, warnings } = completion;
    let (run, is_quiet) = (&summary.run_id, options.verbosity == Verbosity::Quiet);
    // The run has ended whether or not anyone reads stdout.
    let printed = match options.format {
        OutputFormat::Table if is_quiet => print_line(run),
        OutputFormat::Table => print_line(progress::end_line(&summary, &session.out)),
        OutputFormat::Json if is_quiet => Ok(()),
        OutputFormat::Json => {
            session.hint(&progress::end_line(&summary, &session.err));
            Ok(())
        }
    };
    if !is_quiet {
        let (mut failures, mut unstored) = (Failures::default(), UnstoredFiles::default());
        if summary.counts.failed > 0 || !ran_in_place {
            for entry in session.service.run_log(run)?.entries {
                let entry = entry?;
                failures.push(&entry);
                unstored.push(&entry);
            }
        }
        let retry = retry_hint(run, summary.status, failures.first_unknown_step());
        let failures = failures.lines(run.as_str(), &session.err);
        let show = (!failures.is_empty()).then(|| format!("  look   dagmar show {run}"));
        for line in unstored.lines().into_iter().chain(failures).chain(show).chain(retry) {
            session.hint(&line);
        }
    }
    let exit = Exit::from_run_status(summary.status);
    if exit == Exit::Success && has_output && options == FollowOptions::new(options.verbosity) {
        session.hint(&format!("  logs   dagmar logs {run}"));
    }
    warnings.iter().for_each(|warning| session.notices().warn(warning));
    if options.format == OutputFormat::Json {
        session.print_run_log(&RunTarget::run(run.clone()))?;
    }
    match printed {
        Err(error) if exit == Exit::Success => Err(error.into()),
        _ => Ok(exit),
    }
}

/// The command that retries a failed run. `unknown_step` is a step that may have run, and runs
/// again only if it is named.
pub fn retry_hint(run: &RunId, status: RunStatus, unknown_step: Option<String>) -> Option<String> {
    (status == RunStatus::Failed).then(|| match unknown_step {
        None => format!("  again  dagmar retry {run}    keeps the results that are still valid"),
        Some(step) => {
            let step = shell_quote(&step);
            format!("  again  dagmar retry {run} --step {step}    it may have run already")
        }
    })
}

fn timeout_error(run: &RunId) -> Error {
    Error::new(Code::StillRunning, format!("{run} still runs"))
        .with_detail("only the wait has ended")
        .with_help(format!("dagmar why {run}"))
}

fn killed_error(run: &RunId) -> Error {
    Error::new(Code::Interrupted, format!("{run} was killed before its end was recorded"))
        .with_help(format!("dagmar resume {run}    to record it; no step runs again"))
}

/// The error of a stopped engine, with its cause, which is usually a failed disk write.
fn engine_stopped(service: &dyn RunService, run: &RunId) -> Error {
    let causes = service.summary(run).err().map(|error| error.details).unwrap_or_default();
    let message = format!("{run} is interrupted: its engine stopped before the run ended");
    causes
        .into_iter()
        .fold(Error::new(Code::Interrupted, message), Error::with_detail)
        .with_detail("its log is on disk, and none of its steps is running")
        .with_help(format!("dagmar resume {run}    once that is fixed"))
}

/// Step output, printed on stdout while the run is in progress.
struct StepOutput {
    fragments: Receiver<Result<LogFragment, Error>>,
    is_open: bool,
    printer: OutputPrinter<BufWriter<Stdout>>,
}

impl StepOutput {
    fn open(runs: &dyn RunService, run: &RunId, is_enabled: bool) -> Result<StepOutput, Error> {
        let query = LogQuery { follow: true, ..LogQuery::default() };
        let fragments = if is_enabled { runs.logs(run, query)? } else { never() };
        let is_terminal = std::io::stdout().is_terminal();
        let style = OutputStyle { is_terminal, ..OutputStyle::default() };
        let printer = OutputPrinter::new(stdout(), style);
        Ok(StepOutput { fragments, is_open: is_enabled, printer })
    }

    /// Prints one fragment; None if there are no more. If stdout is closed, the run continues.
    fn print(&mut self, fragment: Option<Result<LogFragment, Error>>) {
        let printed = match fragment {
            Some(Ok(fragment)) => self.printer.print(&fragment, &mut |_| {}),
            // Unreadable output is reported by `logs`, with all details.
            Some(Err(_)) => Ok(()),
            None => Err(ErrorKind::BrokenPipe.into()),
        };
        let is_last = self.fragments.is_empty();
        if printed.and_then(|()| if is_last { self.printer.flush() } else { Ok(()) }).is_err() {
            (self.fragments, self.is_open) = (never(), false);
        }
    }

    /// Prints what is left once the run has ended.
    fn print_rest(&mut self) {
        while self.is_open {
            let fragment = self.fragments.recv();
            self.print(fragment.ok());
        }
        // Ignore a closed stdout: nobody is reading it.
        let _ = self.printer.finish();
    }
}

/// A status display of a few lines that is redrawn in place.
struct StatusDisplay<'a> {
    session: &'a Session,
    run: &'a RunId,
    /// Lines of the last display that are still on the screen.
    lines: usize,
    last_drawn: Instant,
}

impl StatusDisplay<'_> {
    fn until_next(&self) -> Duration {
        REDRAW_INTERVAL.saturating_sub(self.last_drawn.elapsed())
    }

    /// Removes the display before other output.
    fn clear(&mut self) {
        // A closed terminal must not stop the run.
        let _ = std::io::stderr().write_all(self.erasure().as_bytes());
    }

    /// Moves to the start of the last display and clears everything below.
    fn erasure(&mut self) -> String {
        if self.session.take_stderr_written() {
            // Other lines are below the display now.
            self.lines = 0;
        }
        match std::mem::take(&mut self.lines) {
            0 => String::new(),
            lines => format!("\u{1b}[{lines}A\u{1b}[J"),
        }
    }

    fn draw(&mut self) -> Result<(), Error> {
        let gap = self.last_drawn.elapsed();
        self.last_drawn = Instant::now();
        if gap > SUSPENDED_AFTER {
            self.lines = 0;
        }
        if !is_foreground_process() {
            self.lines = 0;
            return Ok(());
        }
        let screen = &self.session.err;
        let max_steps = progress::steps_that_fit(screen);
        let progress = match self.session.service.progress(self.run, max_steps) {
            // Keep the last display until the coordinator is back or the change stream ends.
            Err(error) if error.code == Code::Unreachable => return Ok(()),
            progress => progress?,
        };
        let lines = progress::lines(&progress, clock::wall(), screen);
        let mut text = self.erasure();
        for line in &lines {
            text += line;
            text.push('\n');
        }
        // A closed terminal must not stop the run.
        let _ = std::io::stderr().write_all(text.as_bytes());
        self.lines = lines.len();
        Ok(())
    }
}

/// Whether this process may draw on the terminal; a run in the background stays silent.
fn is_foreground_process() -> bool {
    let own_group = rustix::process::getpgrp();
    rustix::termios::tcgetpgrp(std::io::stderr())
        .is_ok_and(|foreground_group| foreground_group == own_group)
}
