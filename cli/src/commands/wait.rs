//! `dagmar wait`: follows runs until they end.

use std::time::Instant;

use crate::arguments::WaitArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::follow::{self, Verbosity, View};
use crate::session::Session;

pub fn perform(session: &Session, arguments: &WaitArguments) -> Done {
    let deadline = arguments.timeout.map(|timeout| Instant::now() + timeout.as_std());
    let verbosity = Verbosity::of(arguments.amount);
    let view = View { verbosity, has_output: arguments.logs, answer: arguments.output };
    // Resolve all names first, so that a typo is not reported only after a long wait.
    let runs = arguments.runs.iter().map(|run| session.resolve_run("wait", run));
    let runs = runs.collect::<Result<Vec<_>, _>>()?;
    let exits = runs.iter().map(|run| follow::wait(session, run, view, deadline));
    let exits = exits.collect::<Result<Vec<_>, _>>()?;
    let worst = [Exit::Failed, Exit::Cancelled].into_iter().find(|exit| exits.contains(exit));
    Ok(worst.unwrap_or(Exit::Success))
}
