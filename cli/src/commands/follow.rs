//! The terminal's view of a run in this process, from its submission to its end.

use std::io::{BufWriter, ErrorKind, IsTerminal, Stdout, Write};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, after, never, select};

use dagmar_api::RunService;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::RunStatus;
use dagmar_common::record::follow::{Change, Detail, LogPiece, LogQuestion};

use crate::arguments::{AmountArguments, OutputFormat};
use crate::failure::Failure;
use crate::render::output::{OutputPrinter, OutputStyle};
use crate::render::{events, progress};
use dagmar_standalone::engine::Engine;

use super::cancel::{by_whom, request};
use super::{Session, ls, remote, stdout};

/// Minimum time between two redraws.
const REDRAW: Duration = Duration::from_millis(100);

/// After a longer pause the process was stopped (Ctrl-Z), and the lines above belong to others.
const STOPPED_FOR: Duration = Duration::from_secs(1);

/// Amount of output while a run goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verbosity {
    /// No output.
    Quiet,
    /// A status display on a terminal, else one line for each step.
    Normal,
    /// One line for every change.
    Verbose,
}

impl Verbosity {
    pub fn of(amount: AmountArguments) -> Self {
        match amount {
            AmountArguments { quiet: true, .. } => Verbosity::Quiet,
            AmountArguments { verbose: true, .. } => Verbosity::Verbose,
            AmountArguments { .. } => Verbosity::Normal,
        }
    }

    pub fn detail(self) -> Detail {
        if self == Verbosity::Verbose { Detail::Everything } else { Detail::Steps }
    }
}

/// The amount of output on the terminal while a run goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct View {
    pub verbosity: Verbosity,
    /// Whether the output of steps is printed.
    pub has_output: bool,
    /// The answer on stdout when the run has ended: a line, or its run log.
    pub answer: OutputFormat,
}

impl View {
    pub fn of(verbosity: Verbosity) -> Self {
        View { verbosity, has_output: false, answer: OutputFormat::Table }
    }
}

/// Follows a run to its end. Ctrl-C cancels the run; a second one kills the running steps.
pub fn until_end(
    session: &Session,
    engine: &dyn Engine,
    run: &RunId,
    changes: &Receiver<Change>,
    interrupts: &Receiver<()>,
    View { verbosity, has_output, .. }: View,
) -> Result<RunStatus, Failure> {
    let runs = engine.runs();
    let is_drawn = verbosity == Verbosity::Normal && session.err.is_live;
    let has_lines = verbosity != Verbosity::Quiet && !is_drawn;
    let mut display = StatusDisplay { session, runs: &*runs, run, lines: 0, last: Instant::now() };
    let mut output = StepOutput::open(&*runs, run, has_output)?;
    let (mut interrupted, mut notices) = (0, engine.notices());
    loop {
        let tick = if is_drawn { after(display.until_next()) } else { never() };
        select! {
            recv(changes) -> change => match change {
                Ok(change) => {
                    if matches!(change, Change::Ended { .. }) {
                        display.clear();
                        output.print_rest();
                    }
                    if has_lines && let Some(line) = events::line(run, &change) {
                        session.hint(&line);
                    }
                    if let Change::Ended { status, .. } = change {
                        if is_drawn {
                            display.draw()?;
                        }
                        return Ok(status);
                    }
                }
                Err(_) if interrupted > 1 => return Err(killed(run).into()),
                Err(_) if engine.is_elsewhere() => return Err(disconnected(run, &*runs).into()),
                Err(_) => return Err(lost(run, &*runs).into()),
            },
            recv(interrupts) -> _ => {
                if engine.is_elsewhere() {
                    session.hint(&remote::goes_on(run));
                    return Err(Failure::Interrupted);
                }
                interrupted += 1;
                stop(session, engine, run, interrupted)?;
                display.lines = 0;
            }
            recv(notices) -> notice => match notice {
                Ok(_) if verbosity == Verbosity::Quiet => {}
                Ok(notice) => {
                    session.hint(&notice);
                    display.lines = 0;
                }
                // The engine is shutting down; the change stream reports why.
                Err(_) => notices = never(),
            },
            recv(output.pieces) -> piece => {
                display.clear();
                output.print(piece.ok());
            }
            recv(tick) -> _ => display.draw()?,
        }
        if is_drawn && display.until_next().is_zero() {
            display.draw()?;
        }
    }
}

/// Output of steps, printed on stdout while the run goes on.
struct StepOutput {
    pieces: Receiver<Result<LogPiece, Error>>,
    is_open: bool,
    printer: OutputPrinter<BufWriter<Stdout>>,
}

impl StepOutput {
    fn open(runs: &dyn RunService, run: &RunId, is_wanted: bool) -> Result<StepOutput, Error> {
        let question = LogQuestion { follow: true, ..LogQuestion::default() };
        let pieces = if is_wanted { runs.logs(run, question)? } else { never() };
        let is_terminal = std::io::stdout().is_terminal();
        let style = OutputStyle { is_terminal, ..OutputStyle::default() };
        let printer = OutputPrinter::new(stdout(), style);
        Ok(StepOutput { pieces, is_open: is_wanted, printer })
    }

    /// Prints one piece; None if there are no more. If stdout is closed, the run continues.
    fn print(&mut self, piece: Option<Result<LogPiece, Error>>) {
        let printed = match piece {
            Some(Ok(piece)) => self.printer.print(&piece, &mut |_| {}),
            // Unreadable output is reported by `logs`, with all details.
            Some(Err(_)) => Ok(()),
            None => Err(ErrorKind::BrokenPipe.into()),
        };
        let is_last = self.pieces.is_empty();
        if printed.and_then(|()| if is_last { self.printer.flush() } else { Ok(()) }).is_err() {
            (self.pieces, self.is_open) = (never(), false);
        }
    }

    /// Prints what is left once the run has ended.
    fn print_rest(&mut self) {
        while self.is_open {
            let piece = self.pieces.recv();
            self.print(piece.ok());
        }
        // A closed stdout has no reader who misses it.
        let _ = self.printer.finish();
    }
}

/// Waits for the first change of a detached run; None if none came in time.
pub fn until_begin(changes: &Receiver<Change>, patience: Duration) -> Option<Change> {
    changes.recv_timeout(patience).ok()
}

fn stop(session: &Session, engine: &dyn Engine, run: &RunId, times: u32) -> Result<(), Error> {
    if times > 1 {
        session.hint("killing the running steps");
        // Recorded first: a run that is resumed after the kill does not begin its clean-ups again.
        let recorded = engine.runs().cancel(run, request()?, &by_whom());
        engine.kill();
        return match recorded {
            Err(error) if error.code == Code::RunEnded => Ok(()),
            other => other,
        };
    }
    session.hint(&format!("cancelling {run}; press Ctrl-C again to kill its steps"));
    match engine.runs().cancel(run, request()?, &by_whom()) {
        // The run ended while Ctrl-C was pressed; the change stream delivers its end.
        Err(error) if error.code == Code::RunEnded => Ok(()),
        other => other,
    }
}

/// Error after a kill. The cancel is durable but the ends of the killed steps are not: `resume`
/// records them.
fn killed(run: &RunId) -> Error {
    Error::new(Code::Interrupted, format!("{run} was killed before its end was recorded"))
        .with_help(format!("dagmar resume {run}    to record it; no step runs again"))
}

/// Error after the connection to a cluster broke.
fn disconnected(run: &RunId, runs: &dyn RunService) -> Error {
    let why = runs.list().err().map(|error| error.message);
    let error = Error::new(Code::Unreachable, format!("the connection broke; {run} goes on"));
    why.into_iter().fold(error, Error::with_detail).with_help(format!("dagmar show {run}"))
}

/// Error after the engine stopped early, with the engine's own reason.
fn lost(run: &RunId, runs: &dyn RunService) -> Error {
    let why = runs.list().err().map(|error| error.details).unwrap_or_default();
    // Usually the disk refused a write; a bug would have been reported by its panic.
    let error = Error::new(
        Code::Interrupted,
        format!("{run} is interrupted: its engine stopped before the run ended"),
    );
    why.into_iter()
        .fold(error, Error::with_detail)
        .with_detail("its log is on disk, and none of its steps is running")
        .with_help(format!("dagmar resume {run}    once that is fixed"))
}

/// A status display of a few lines that is redrawn in place.
struct StatusDisplay<'a> {
    session: &'a Session,
    runs: &'a dyn RunService,
    run: &'a RunId,
    /// Lines of the last display that are still on the screen.
    lines: usize,
    last: Instant,
}

impl StatusDisplay<'_> {
    fn until_next(&self) -> Duration {
        REDRAW.saturating_sub(self.last.elapsed())
    }

    /// Makes room for other output.
    fn clear(&mut self) {
        // A closed terminal must not stop the run.
        let _ = std::io::stderr().write_all(self.erasure().as_bytes());
    }

    /// Moves to the start of the last display and clears everything below.
    fn erasure(&mut self) -> String {
        match std::mem::take(&mut self.lines) {
            0 => String::new(),
            lines => format!("\u{1b}[{lines}A\u{1b}[J"),
        }
    }

    fn draw(&mut self) -> Result<(), Error> {
        let pause = self.last.elapsed();
        self.last = Instant::now();
        if pause > STOPPED_FOR {
            self.lines = 0;
        }
        if !is_in_front() {
            self.lines = 0;
            return Ok(());
        }
        let screen = &self.session.err;
        let most = progress::steps_that_fit(screen);
        let progress = match self.runs.progress(self.run, most) {
            // The last picture stays until the coordinator is back, or the changes end.
            Err(error) if error.code == Code::Unreachable => return Ok(()),
            progress => progress?,
        };
        let lines = progress::lines(&progress, ls::now(), screen);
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
fn is_in_front() -> bool {
    let ours = rustix::process::getpgrp();
    rustix::termios::tcgetpgrp(std::io::stderr()).is_ok_and(|front| front == ours)
}
