//! `dagmar logs`: output of steps, raw for one step, else line by line with the step's name.

use std::io::IsTerminal;

use crossbeam_channel::select;

use dagmar_common::record::follow::LogQuestion;

use crate::arguments::LogsArguments;
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::render::output::{OutputPrinter, OutputStyle};

use super::find::find;
use super::{Session, show, signals, stdout};

pub fn perform(session: &Session, arguments: &LogsArguments) -> Done {
    let found = find(session, &arguments.run)?;
    let question = LogQuestion {
        path: found.path.as_deref().map(Into::into),
        attempt: found.attempt,
        follow: arguments.follow,
        ends_with_step: true,
        from: 0,
    };
    // Check the name first: a typo would otherwise show only when the run ends.
    if arguments.follow
        && let Some(path) = &found.path
        && !found.runs.run_log(&found.run)?.decode_graph()?.may_have(path)
    {
        show::check_is_there(&found)?;
    }
    let interrupts = if arguments.follow { signals::listen() } else { crossbeam_channel::never() };
    let pieces = found.runs.logs(&found.run, question)?;
    let mut has_any = false;
    let style = OutputStyle {
        asked: found.path.clone(),
        has_times: arguments.timestamps,
        is_terminal: std::io::stdout().is_terminal(),
    };
    let mut printer = OutputPrinter::new(stdout(), style);
    loop {
        select! {
            recv(pieces) -> piece => match piece {
                Ok(piece) => {
                    printer.print(&piece?, &mut |remark| session.hint(remark))?;
                    has_any = true;
                }
                Err(_) => break,
            },
            recv(interrupts) -> _ => {
                printer.finish()?;
                let run = &found.run;
                session.hint(&format!(
                    "the run continues: dagmar logs -f {run}    stop it: dagmar cancel {run}"
                ));
                return Err(Failure::Interrupted);
            }
        }
        // Followers see each line as soon as it is written.
        if pieces.is_empty() {
            printer.flush()?;
        }
    }
    printer.finish()?;
    if !has_any {
        show::check_is_there(&found)?;
    }
    Ok(Exit::Success)
}
