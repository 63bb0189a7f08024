//! `dagmar resume`: continues a paused or an interrupted run.

use dagmar_api::new_request_id;

use crate::exit::Exit;
use crate::failure::Done;
use crate::follow::{self, Verbosity, View};
use crate::options::AmountArguments;
use crate::session::{Session, print_line};
use clap::Args;

#[derive(Clone, Debug, Args)]
pub struct ResumeArguments {
    /// The run: a name, the beginning of one, or @latest
    #[arg(add = crate::completion::runs())]
    pub run: String,
    #[command(flatten)]
    pub amount: AmountArguments,
}

pub fn perform(session: &Session, arguments: &ResumeArguments) -> Done {
    session.set_quiet(arguments.amount.quiet);
    let run = session.resolve_run("resume", &arguments.run)?;
    let view = View::of(Verbosity::of(arguments.amount));
    let started = session.service.resume(&run, new_request_id()?, view.attached())?;
    if started.foreground.is_some() {
        return follow::to_end(session, started, view);
    }
    print_line(format!("{run} is resumed"))?;
    Ok(Exit::Success)
}
