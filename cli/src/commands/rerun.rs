//! `dagmar rerun`: a new run of what an earlier run was: its graph and its parameters.

use dagmar_common::record::Submission;

use crate::arguments::RerunArguments;
use crate::failure::Done;
use crate::reference::Reference;
use dagmar_common::ids::check_run_id;

use super::find::find;
use super::follow::{Verbosity, View};
use super::own::{self, First};
use super::{Session, finish, retry};

pub fn perform(session: &Session, arguments: &RerunArguments) -> Done {
    Reference::parse_run("rerun", &arguments.run)?;
    let earlier = find(session, &arguments.run)?;
    let asked = arguments.run_id.as_deref().map(check_run_id).transpose()?;
    let run_log = earlier.runs.run_log(&earlier.run)?;
    let mut submission =
        Submission::again(run_log.record, run_log.graph, dagmar_api::new_request_id()?);
    if session.cluster.is_some() {
        return super::run::submit_again(
            session,
            asked,
            submission,
            View::of(Verbosity::of(arguments.amount)),
        );
    }
    finish::clean_up(&session.project)?;
    let verbosity = Verbosity::of(arguments.amount);
    retry::choose_project(session, &mut submission, verbosity)?;
    let live = own::claim(&session.project, asked)?;
    live.note_jobs(submission.context.jobs)?;
    if verbosity != Verbosity::Quiet {
        session.hint(&format!("{}  repeats {}", live.run(), earlier.run));
        if let Some(changed) = own::changed_file(session, &submission.context) {
            session
                .hint(&format!("{changed}; {} continues with the submitted version", live.run()));
        }
    }
    submission.run = live.run().clone();
    own::run_to_end(session, live, First::Submit(submission), View::of(verbosity))
}
