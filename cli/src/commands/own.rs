//! Local runs for the commands that do not use only the service yet.

use dagmar_common::context::RunContext;
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::record::Submission;
use dagmar_runs::{ImportedSteps, Launch};
use dagmar_standalone::foreground::{self, FirstCommand};
use dagmar_standalone::live::Live;
use dagmar_standalone::pipeline_files::{self, ChangedFile};
use dagmar_standalone::{Project, names};

use super::Session;
use crate::failure::Done;
use crate::follow::{self, View};

pub fn claim(project: &Project, asked: Option<RunId>) -> Result<Live, Error> {
    let is_generated = asked.is_none();
    foreground::claim(project, &asked.unwrap_or_else(names::generate), is_generated)
}

pub enum First {
    Submit(Submission),
    Import { submission: Submission, generation: u32, steps: Vec<u8> },
}

pub fn run_to_end(session: &Session, live: Live, first: First, view: View) -> Done {
    let launch = match first {
        First::Submit(submission) => Launch { submission, import: None },
        First::Import { submission, generation, steps } => {
            Launch { submission, import: Some(ImportedSteps { generation, steps }) }
        }
    };
    let command = FirstCommand::Launch(Box::new(launch));
    let started = foreground::start(&session.directory, live, command, view.verbosity.detail())?;
    follow::to_end(session, started, view)
}

pub fn is_project_of(session: &Session, context: &RunContext) -> bool {
    pipeline_files::is_project_of(session.project.root(), context)
}

pub fn changed_file(session: &Session, context: &RunContext) -> Option<ChangedFile> {
    pipeline_files::changed(session.project.root(), context)
}
