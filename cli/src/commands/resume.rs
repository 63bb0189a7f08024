//! `dagmar resume`: continues a paused run, or an interrupted one with its submitted graph.

use std::io::Write;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;

use crate::arguments::ResumeArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::Reference;
use dagmar_standalone::live::{self, Live, Standing};

use super::find::{choose, find, taken_over};
use super::follow::{Verbosity, View};
use super::own::First;
use super::{Session, finish, own, pause, stdout};

pub fn perform(session: &Session, arguments: &ResumeArguments) -> Done {
    let reference = Reference::parse_run("resume", &arguments.run)?;
    if session.cluster.is_some() {
        let found = find(session, &arguments.run)?;
        return match pause::end(&*found.runs, &found.run)? {
            true => goes_on(&found.run),
            false => Err(Error::new(Code::Usage, format!("{} is not paused", found.run))
                .with_detail("runs on a cluster go on by themselves")
                .with_help(format!("dagmar why {}    says what it waits for", found.run))
                .into()),
        };
    }
    finish::clean_up(&session.project)?;
    let run = choose(session, &reference)?;
    match live::look(&session.project, &run)? {
        Some(Standing::Interrupted) => {}
        Some(Standing::Owned(owner)) => {
            if pause::end(&*find(session, &arguments.run)?.runs, &run)? {
                return goes_on(&run);
            }
            let pid = owner.pid;
            let error = Error::new(
                Code::StillRunning,
                format!("{run} is neither paused nor interrupted: process {pid} works on it"),
            );
            return Err(error.with_help(format!("dagmar logs -f {run}")).into());
        }
        Some(Standing::Ended) | None => return Err(ended(&run).into()),
    }
    let Some(live) = Live::adopt(&session.project, &run)? else {
        return Err(taken_over(&run).into());
    };
    let view = View::of(Verbosity::of(arguments.amount));
    own::run_to_end(session, live, First::Resume, view)
}

fn goes_on(run: &RunId) -> Done {
    let mut out = stdout();
    writeln!(out, "{run} goes on")?;
    out.flush()?;
    Ok(Exit::Success)
}

fn ended(run: &RunId) -> Error {
    Error::new(
        Code::RunEnded,
        format!("{run} has ended; only paused and interrupted runs can be resumed"),
    )
    .with_help(format!("dagmar show {run}"))
}
