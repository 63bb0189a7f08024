//! `dagmar wait`: waits for the end of runs, wherever they go on.

use std::io::Write;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, after, never, select};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::follow::{Change, Detail};
use dagmar_common::record::{RunStatus, RunSummary};

use crate::arguments::WaitArguments;
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::reference::Reference;
use crate::render::progress::end_line;

use super::find::{Found, find};
use super::{Session, signals, stdout};

/// The pause before another look at a run that has just changed hands.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(100);

pub fn perform(session: &Session, arguments: &WaitArguments) -> Done {
    let interrupts = signals::listen();
    let late = arguments.timeout.map(|it| Instant::now() + it.as_std());
    // The names first, so that a typo does not wait for the runs before it.
    let mut runs = Vec::new();
    for text in &arguments.runs {
        Reference::parse_run("wait", text)?;
        runs.push(find(session, text)?.run);
    }
    let (mut has_failed, mut was_cancelled) = (false, false);
    for run in runs {
        let summary = until_end(session, &run, late, &interrupts)?;
        let mut out = stdout();
        match arguments.quiet {
            true => writeln!(out, "{run}")?,
            false => writeln!(out, "{}", end_line(&summary, &session.out))?,
        }
        out.flush()?;
        has_failed |= summary.status == RunStatus::Failed;
        was_cancelled |= summary.status == RunStatus::Cancelled;
    }
    Ok(match (has_failed, was_cancelled) {
        (true, _) => Exit::Failed,
        (false, true) => Exit::Cancelled,
        (false, false) => Exit::Success,
    })
}

fn until_end(
    session: &Session,
    run: &RunId,
    late: Option<Instant>,
    interrupts: &Receiver<()>,
) -> Result<RunSummary, Failure> {
    let mut gone = 0;
    loop {
        let found = find(session, run.as_str())?;
        if found.is_interrupted {
            return Err(Error::new(Code::Interrupted, format!("{run} is interrupted"))
                .with_detail("its process is gone, so it does not go on by itself")
                .with_help(format!("dagmar resume {run}"))
                .into());
        }
        match follow(&found, late, interrupts) {
            // The owner of a run that has just ended is away before its archive is there.
            Err(Failure::Error(it)) if it.code == Code::Unreachable && gone < 20 => gone += 1,
            Ok(None) => {}
            Ok(Some(summary)) => return Ok(summary),
            Err(failure) => return Err(failure),
        }
        std::thread::sleep(LOOK_AGAIN_AFTER);
    }
}

/// Follows a run until it has ended; None if it has to be looked for again.
fn follow(
    found: &Found,
    late: Option<Instant>,
    interrupts: &Receiver<()>,
) -> Result<Option<RunSummary>, Failure> {
    let run = &found.run;
    let summary = || Ok::<_, Error>(found.runs.progress(run, 0)?.summary);
    let now = summary()?;
    if now.status != RunStatus::Running {
        return Ok(Some(now));
    }
    let changes = found.runs.watch(run, Detail::Steps)?;
    let timer =
        late.map_or_else(never, |late| after(late.saturating_duration_since(Instant::now())));
    loop {
        select! {
            recv(changes) -> change => match change {
                Ok(Change::Ended { .. }) | Err(_) => return Ok(None),
                Ok(_) => {}
            },
            recv(interrupts) -> _ => return Err(Failure::Interrupted),
            recv(timer) -> _ => {
                return Err(Error::new(Code::StillRunning, format!("{run} still runs"))
                    .with_detail("it goes on; only the wait has ended")
                    .with_help(format!("dagmar why {run}"))
                    .into());
            }
        }
    }
}
