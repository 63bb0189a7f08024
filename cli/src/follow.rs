//! Shows a run on the terminal until it ends, and reports its result.
//!
//! `run`, `retry`, `resume` and `wait` all end here. A foreground run is one that this process
//! executes itself; any other run is only watched. Progress goes to stderr and the output of steps
//! to stdout. Both usually share a terminal, so the progress display is erased before other text is
//! written, and drawn again below it.

mod changed_globals;
mod end_report;

use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, after, at, never, select};
use dagmar_api::{
    Cancellation, CompletedRun, ForegroundRun, RunService, StartMode, StartedRun, check_has_ended,
    new_request_id,
};
use dagmar_daemon::clock;
use dagmar_proto::v1::RunPlan;
use dagmar_run_log::eta::Eta;
use dagmar_run_log::watch::{LogFragment, LogQuery, RunChange, WatchDetail};
use dagmar_run_log::{RunState, RunStatus};
use dagmar_standalone::signals;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::step_path::format_step_path;
use serde_json::json;

use self::end_report::report_end;
pub use self::end_report::{report, retry_hint, warn_about_python};
use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::{OutputFormat, VerbosityArguments};
use crate::render::failed_items::FailedItems;
use crate::render::failure_report::Failures;
use crate::render::live_writer::{self, LiveWriter, RedrawMode};
use crate::render::progress::ProgressView;
use crate::render::step_output::{OutputPrinter, OutputStyle};
use crate::render::text::escaped;
use crate::render::{self, Screen, events, progress};
use crate::session::{Session, print_line, print_lines};
use crate::terminal;

/// Minimum time between two redraws.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// To estimate the time left, the service must list earlier runs. So an estimate is requested
/// rarely, and not at all for a short run.
const ETA_DELAY: Duration = Duration::from_secs(1);
const ETA_INTERVAL: Duration = Duration::from_secs(10);

/// A longer gap between redraws means that the process was suspended (Ctrl-Z), so other programs
/// may have written below the display.
const SUSPENDED_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verbosity {
    Quiet,
    /// A progress display on a terminal, otherwise one line for each step.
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
        if self == Verbosity::Verbose {
            WatchDetail::AllChanges
        } else {
            WatchDetail::Steps
        }
    }
}

/// The number of each step's last attempt, by its path.
pub type LastAttempts = SortedMap<Arc<str>, u32>;

/// What is shown of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowOptions<'a> {
    pub(crate) verbosity: Verbosity,
    /// Whether the output of steps is printed.
    pub(crate) has_output: bool,
    /// The attempts before a retry, whose output is not printed again.
    pub(crate) earlier: Option<&'a LastAttempts>,
    /// The result on stdout: a line, or the run log.
    pub(crate) format: OutputFormat,
    /// Whether the result is printed at all.
    pub(crate) has_result: bool,
}

impl FollowOptions<'_> {
    pub fn from_flags(flags: VerbosityArguments, format: OutputFormat) -> Self {
        FollowOptions {
            format,
            ..FollowOptions::new(Verbosity::from_flags(flags))
        }
    }

    pub fn new(verbosity: Verbosity) -> Self {
        FollowOptions {
            verbosity,
            has_output: false,
            earlier: None,
            format: OutputFormat::Table,
            has_result: true,
        }
    }

    /// Prints nothing, not even the ID of the run.
    pub fn silent() -> Self {
        FollowOptions {
            has_result: false,
            ..FollowOptions::new(Verbosity::Quiet)
        }
    }

    /// The start mode that these options require.
    pub fn start_mode(self) -> StartMode {
        StartMode::Attached {
            detail: self.verbosity.detail(),
            terminal: None,
        }
    }
}

/// Follows a run to its end, and reports it.
///
/// If this process executes the run, Ctrl-C cancels it and a second one kills its steps. Otherwise
/// Ctrl-C only stops following.
pub fn to_end(session: &Session, started: StartedRun, options: FollowOptions<'_>) -> CommandResult {
    let StartedRun {
        run, foreground, ..
    } = started;
    let Some(foreground) = foreground else {
        return wait(session, &run, options, None);
    };

    session.set_quiet(options.verbosity == Verbosity::Quiet);
    let mut display = ProgressDisplay::new(session, &run);
    show(&mut display, options, Some(&*foreground), None)?;
    report_end(
        session,
        foreground.finish()?,
        options,
        display.has_listed_failures,
    )
}

/// Like [`to_end`], but leaves stdout to the caller, and suggests no further commands.
pub fn on_stderr(session: &Session, started: StartedRun) -> Result<RunStatus, Failure> {
    let StartedRun {
        run, foreground, ..
    } = started;
    let options = FollowOptions::new(Verbosity::Normal);
    show(
        &mut ProgressDisplay::new(session, &run),
        options,
        foreground.as_deref(),
        None,
    )?;
    if let Some(foreground) = foreground {
        session.warn_all(&foreground.finish()?.warnings);
    }

    let summary = session.service.summary(&run)?;
    session.hint(&progress::end_line(&summary, &session.err));

    let mut failures = Failures::default();
    if summary.counts.failed > 0 {
        for entry in session.service.run_log(&run)?.entries {
            failures.push(&entry?);
        }
    }

    for line in failures.lines(run.as_str(), &session.err).iter() {
        session.hint(line);
    }
    Ok(summary.status)
}

/// Follows a run that another process executes, and reports its end.
pub fn wait(
    session: &Session,
    run: &RunId,
    options: FollowOptions<'_>,
    deadline: Option<Instant>,
) -> CommandResult {
    session.set_quiet(options.verbosity == Verbosity::Quiet);
    let mut display = ProgressDisplay::new(session, run);
    show(&mut display, options, None, deadline)?;
    let summary = session.service.summary(run)?;
    // Only the executing process knows these facts. Assume whatever makes the report look for them
    // in the run log.
    let completion = CompletedRun {
        summary,
        has_output: true,
        ran_in_place: false,
        may_use_cache: true,
        may_have_notes: true,
        warnings: Vec::new(),
    };
    report_end(session, completion, options, display.has_listed_failures)
}

/// Prints the plan of a run that has just started, and the service's warnings about it.
pub fn report_start(session: &Session, started: &StartedRun) {
    let notices = session.notices();
    for line in started.plan.iter().flat_map(render::plan::lines) {
        notices.info(format!("  {line}"));
    }
    for warning in started.warnings.iter() {
        notices.info(warning);
    }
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

/// Shows the progress, the notices and the step output of a run until the run ends.
fn show(
    display: &mut ProgressDisplay<'_>,
    options: FollowOptions<'_>,
    foreground: Option<&dyn ForegroundRun>,
    deadline: Option<Instant>,
) -> Result<(), Failure> {
    let session = display.session;
    let run = display.run;
    let service = &*session.service;
    let (interrupts, changes, mut notices) = match foreground {
        Some(foreground) => (
            foreground.interrupts(),
            foreground.changes(),
            foreground.notices(),
        ),
        None => (
            signals::listen(),
            service.watch(run, options.verbosity.detail())?,
            never(),
        ),
    };

    let mut follower = Follower::start(display, options, foreground)?;
    let timeout = deadline.map_or_else(never, at);
    loop {
        let tick = follower.next_redraw();
        select! {
            recv(changes) -> change => {
                let Ok(change) = change else {
                    return follower.explain_disconnection();
                };
                follower.show_change(&change)?;
                if matches!(change, RunChange::Ended { .. }) {
                    return Ok(());
                }
            }
            recv(interrupts) -> _ => follower.interrupt()?,
            recv(notices) -> notice => match notice {
                Ok(notice) => {
                    follower.make_room();
                    session.notices().info(notice);
                }
                // The engine is stopping, and the stream of changes reports why.
                Err(_) => notices = never(),
            },
            recv(follower.output.fragments) -> fragment => {
                follower.output.print(fragment.ok(), follower.display);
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
        follower.redraw_if_due()?;
    }
}

/// Shares the terminal between the progress of a run, its events and the output of its steps.
struct Follower<'a, 'session> {
    display: &'a mut ProgressDisplay<'session>,
    output: StepOutput,
    /// Present if this process executes the run.
    foreground: Option<&'a dyn ForegroundRun>,
    /// Whether progress is shown as a display that is redrawn in place.
    draws_display: bool,
    /// Whether changes are printed as lines.
    prints_events: bool,
    interrupt_count: u32,
}

impl<'a, 'session> Follower<'a, 'session> {
    fn start(
        display: &'a mut ProgressDisplay<'session>,
        options: FollowOptions<'_>,
        foreground: Option<&'a dyn ForegroundRun>,
    ) -> Result<Self, Error> {
        let session = display.session;
        let run = display.run;
        let service = &*session.service;
        let draws_display = options.verbosity == Verbosity::Normal && session.err.is_live;
        let prints_events = options.verbosity != Verbosity::Quiet && !draws_display;

        if prints_events
            && foreground.is_none()
            && let Ok(summary) = service.summary(run)
            && summary.state() == RunState::Queued
        {
            session.hint(&format!(
                "{run} is queued behind other runs: dagmar why {run}"
            ));
        }

        // The display draws the progress bars of steps above its own lines, so they are drawn on
        // stdout only if there is no display.
        let mode = if draws_display {
            RedrawMode::Never
        } else {
            RedrawMode::of(session.out)
        };
        let output = StepOutput::open(service, run, options, mode)?;
        Ok(Follower {
            display,
            output,
            foreground,
            draws_display,
            prints_events,
            interrupt_count: 0,
        })
    }

    fn next_redraw(&self) -> Receiver<Instant> {
        if self.draws_display {
            after(self.display.time_until_redraw())
        } else {
            never()
        }
    }

    fn redraw_if_due(&mut self) -> Result<(), Error> {
        if self.draws_display && self.display.time_until_redraw().is_zero() {
            self.display.draw()?;
        }
        Ok(())
    }

    /// Removes everything that is redrawn in place, before a line on stderr.
    fn make_room(&mut self) {
        self.display.clear();
        self.output.erase_bars();
    }

    fn show_change(&mut self, change: &RunChange) -> Result<(), Error> {
        if self.draws_display
            && let RunChange::Step(step) = change
        {
            self.display.failed_items.push(step);
        }

        if !self.prints_events
            && let RunChange::Warning { path, message, .. } = change
        {
            self.make_room();
            let text = format!("{}: {message}", format_step_path(path));
            self.display.session.warn(escaped(&text));
        }

        let has_ended = matches!(change, RunChange::Ended { .. });
        // Output arrives on a separate stream, and can lag behind the end of the run.
        if has_ended {
            self.display.clear();
            self.output.print_rest(self.display);
        }
        if self.prints_events
            && let Some(line) = events::line(self.display.run, change)
        {
            self.output.erase_bars();
            self.display.session.hint(&line);
        }
        if has_ended && self.draws_display {
            self.display.draw()?;
        }
        Ok(())
    }

    /// Handles Ctrl-C as [`to_end`] describes.
    fn interrupt(&mut self) -> Result<(), Failure> {
        let session = self.display.session;
        let run = self.display.run;
        let Some(foreground) = self.foreground else {
            session.hint(&detach_hint(run));
            return Err(Failure::Interrupted);
        };

        self.interrupt_count += 1;
        self.make_room();
        if self.is_kill_requested() {
            session.hint("killing the running steps");
        } else {
            session.hint(&format!(
                "cancelling {run}; press Ctrl-C again to kill its steps"
            ));
        }

        // Record the cancellation before the kill, so that `resume` does not start the cleanup steps
        // again.
        let reason = Cancellation::by(dagmar_daemon::user::name(), "");
        let cancelled = session.service.cancel(run, new_request_id()?, &reason);
        if self.is_kill_requested() {
            foreground.kill();
        }

        match cancelled {
            // The run ended before the cancellation arrived.
            Err(error) if error.code == Code::RunEnded => Ok(()),
            other => other.map_err(Failure::from),
        }
    }

    fn is_kill_requested(&self) -> bool {
        self.interrupt_count > 1
    }

    /// The outcome if the stream of changes closes before it has reported the end of the run.
    fn explain_disconnection(&self) -> Result<(), Failure> {
        let service = &*self.display.session.service;
        let run = self.display.run;
        match self.foreground {
            Some(_) if self.is_kill_requested() => Err(killed_error(run).into()),
            Some(_) => Err(engine_stopped(service, run).into()),
            None => Ok(check_has_ended(service, run)?),
        }
    }
}

fn timeout_error(run: &RunId) -> Error {
    Error::new(Code::StillRunning, format!("{run} is still running"))
        .with_detail("the wait timed out; the run continues")
        .with_help(format!("dagmar why {run}"))
}

fn killed_error(run: &RunId) -> Error {
    Error::new(
        Code::Interrupted,
        format!("{run} was killed before its end was recorded"),
    )
    .with_help(format!(
        "dagmar resume {run}    records the end without running any step"
    ))
}

/// The error of a stopped engine, with its cause, which is usually a failed disk write.
pub fn engine_stopped(service: &dyn RunService, run: &RunId) -> Error {
    let causes = service
        .summary(run)
        .err()
        .map(|error| error.details)
        .unwrap_or_default();
    let message = format!("{run} is interrupted: its engine stopped before the run ended");
    causes
        .into_iter()
        .fold(Error::new(Code::Interrupted, message), Error::with_detail)
        .with_detail("its state is saved, and none of its steps is running")
        .with_help(format!("dagmar resume {run}    after fixing the cause"))
}

/// Step output, printed on stdout while the run is in progress.
struct StepOutput {
    fragments: Receiver<Result<LogFragment, Error>>,
    /// Whether more fragments may arrive. If not, receiving from `fragments` blocks forever.
    is_open: bool,
    /// The attempts before a retry, whose output is skipped.
    earlier: LastAttempts,
    /// Prints to a buffer instead of `out`. A fragment may complete no line, and the display is erased
    /// only if the buffer has received text.
    printer: OutputPrinter<Vec<u8>>,
    out: LiveWriter<terminal::Output>,
}

impl StepOutput {
    fn open(
        runs: &dyn RunService,
        run: &RunId,
        options: FollowOptions<'_>,
        mode: RedrawMode,
    ) -> Result<StepOutput, Error> {
        let query = LogQuery {
            follow: true,
            ..LogQuery::default()
        };
        let fragments = if options.has_output {
            runs.logs(run, query)?
        } else {
            never()
        };

        let is_terminal = terminal::is_stdout_terminal();
        let style = OutputStyle {
            is_terminal,
            ..OutputStyle::default()
        };
        let printer = OutputPrinter::new(Vec::new(), style);
        let out = LiveWriter::new(terminal::data_stdout(), mode);
        let earlier = options.earlier.cloned().unwrap_or_default();
        Ok(StepOutput {
            fragments,
            is_open: options.has_output,
            earlier,
            printer,
            out,
        })
    }

    fn is_earlier(&self, fragment: &LogFragment) -> bool {
        self.earlier
            .get(&fragment.path)
            .is_some_and(|last| fragment.attempt <= *last)
    }

    /// Prints one fragment, or the unfinished lines if `fragment` is None because the stream has
    /// ended. If stdout is closed, printing stops but the run continues.
    fn print(
        &mut self,
        fragment: Option<Result<LogFragment, Error>>,
        display: &mut ProgressDisplay<'_>,
    ) {
        let is_end = fragment.is_none();
        if self.write(fragment, display).is_err() || is_end {
            // A closed channel is always ready, and would make the `select!` loop spin.
            self.fragments = never();
            self.is_open = false;
            display.bars.clear();
        }
    }

    fn write(
        &mut self,
        fragment: Option<Result<LogFragment, Error>>,
        display: &mut ProgressDisplay<'_>,
    ) -> std::io::Result<()> {
        match fragment {
            Some(Ok(fragment)) if self.is_earlier(&fragment) => {}
            Some(Ok(fragment)) => self.printer.print(&fragment, &mut |_| {})?,
            // Unreadable output is reported by `logs`, with all details.
            Some(Err(_)) => {}
            None => self.printer.finish()?,
        }

        let text = std::mem::take(self.printer.writer());
        if !text.is_empty() {
            display.clear();
            self.out.write_all(&text)?;
        }
        // Redraw only after catching up, not for each fragment of a burst.
        if self.fragments.is_empty() {
            display.bars = self.printer.live_lines().collect();
            self.out.draw(display.bars.clone())?;
        }
        Ok(())
    }

    /// Makes room for a line on stderr.
    fn erase_bars(&mut self) {
        // If stdout is closed, `print` notices that with the next fragment.
        let _ = self.out.draw(Vec::new());
    }

    /// Prints what is left once the run has ended.
    fn print_rest(&mut self, display: &mut ProgressDisplay<'_>) {
        while self.is_open {
            let fragment = self.fragments.recv();
            self.print(fragment.ok(), display);
        }
    }
}

/// The progress of a run on stderr: a few lines that are redrawn in place, below the failed items.
struct ProgressDisplay<'a> {
    session: &'a Session,
    run: &'a RunId,
    view: ProgressView,
    /// The lines that steps are redrawing.
    bars: Vec<String>,
    failed_items: FailedItems,
    has_listed_failures: bool,
    eta: Option<Eta>,
    eta_due: Instant,
    /// The lines that the next redraw replaces.
    drawn: Vec<String>,
    last_drawn: Instant,
}

impl<'a> ProgressDisplay<'a> {
    fn new(session: &'a Session, run: &'a RunId) -> Self {
        let now = Instant::now();
        ProgressDisplay {
            session,
            run,
            view: ProgressView::new(session.namespace_flag().cloned()),
            bars: Vec::new(),
            failed_items: FailedItems::default(),
            has_listed_failures: false,
            eta: None,
            eta_due: now + ETA_DELAY,
            drawn: Vec::new(),
            last_drawn: now,
        }
    }

    fn time_until_redraw(&self) -> Duration {
        REDRAW_INTERVAL.saturating_sub(self.last_drawn.elapsed())
    }

    /// The terminal as it is now: it may have been resized.
    fn screen(&self) -> Screen {
        Screen::stderr(self.session.color)
    }

    /// Removes the display before other output.
    fn clear(&mut self) {
        if !self.drawn.is_empty() {
            self.replace(&[], Vec::new(), &self.screen());
        }
    }

    /// Updates the display, unless the shell has put this process in the background.
    fn draw(&mut self) -> Result<(), Error> {
        let owns_terminal = is_terminal_owner();
        // The shell may have written since the last draw. Forget the old display, since erasing
        // that many lines would remove the shell's text.
        if !owns_terminal || self.last_drawn.elapsed() > SUSPENDED_AFTER {
            self.drawn.clear();
        }
        let result = if owns_terminal {
            self.fetch_and_draw()
        } else {
            Ok(())
        };
        self.last_drawn = Instant::now();
        result
    }

    fn fetch_and_draw(&mut self) -> Result<(), Error> {
        let service = &self.session.service;
        let screen = self.screen();
        let mut lines = live_writer::fitted(self.bars.iter().cloned(), &screen);
        let below = Screen {
            height: screen.height - lines.len(),
            ..screen
        };
        let progress = match service.progress(self.run, progress::steps_that_fit(&below)) {
            // Keep the last display until the coordinator is back or the change stream ends.
            Err(error) if error.code == Code::Unreachable => return Ok(()),
            progress => progress?,
        };

        if self.eta_due <= Instant::now() {
            // The display is useful without an estimate.
            self.eta = service.eta(self.run).unwrap_or_default();
            self.eta_due = Instant::now() + ETA_INTERVAL;
        }

        let failures = self.failed_items.take_lines(&screen);
        self.has_listed_failures |= !failures.is_empty();
        lines.extend(self.view.lines(progress, self.eta, clock::wall(), &below));
        self.replace(&failures, lines, &screen);
        Ok(())
    }

    /// Replaces the display with permanent lines and a new display, in one write to avoid flicker.
    fn replace(&mut self, permanent: &[String], lines: Vec<String>, screen: &Screen) {
        if self.session.take_stderr_written() {
            // A notice was printed below the display. Erasing works upwards from the cursor and would
            // remove the notice, so leave the old display on the screen.
            self.drawn.clear();
        }
        let mut text = progress::erase(&self.drawn, screen);
        for line in permanent.iter().chain(&lines) {
            text += line;
            text.push('\n');
        }
        // A closed terminal must not stop the run.
        let _ = terminal::stderr().write_all(text.as_bytes());
        self.drawn = lines;
    }
}

/// Whether this process may draw on the terminal; a run in the background stays silent.
fn is_terminal_owner() -> bool {
    let own_group = rustix::process::getpgrp();
    rustix::termios::tcgetpgrp(rustix::stdio::stderr())
        .is_ok_and(|foreground_group| foreground_group == own_group)
}
