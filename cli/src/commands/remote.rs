//! `dagmar run --on`: a run on a cluster, submitted and followed from here.

use std::sync::Arc;

use crossbeam_channel::Receiver;

use dagmar_api::RunService;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::follow::{Change, Detail};
use dagmar_common::record::{RunSummary, Submission};

use crate::arguments::RunArguments;
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::render::failure::Failures;
use crate::render::left::LeftBehind;
use crate::render::text::escaped;
use dagmar_client::Client;
use dagmar_standalone::engine::Engine;
use dagmar_standalone::names;

use super::follow::{self, Verbosity, View};
use super::{Session, finish, own, reuse, signals};

/// Submits a run and follows it to its end, unless it is detached.
pub fn run(
    session: &Session,
    cluster: &Arc<Client>,
    asked: Option<RunId>,
    submission: Submission,
    arguments: &RunArguments,
) -> Done {
    let verbosity = Verbosity::of(arguments.amount);
    let generated = asked.is_none();
    let wanted = asked.unwrap_or_else(names::generate);
    let mut submission = Submission { run: wanted, generated, ..submission };
    let earlier = arguments.use_cached.as_ref();
    let earlier = earlier.map(|run| reuse::earlier(session, "run", run)).transpose()?;
    if let Some(earlier) = &earlier {
        reuse::note(&mut submission, &earlier.run);
    }
    let (planned, warnings) = cluster.submit_with_warnings(submission, earlier.as_ref(), None)?;
    let run = planned.run;
    if verbosity != Verbosity::Quiet {
        if let Some(earlier) = earlier {
            reuse::tell_taken(session, &run, &earlier.run, (planned.kept, &planned.steps));
        }
        warnings.iter().for_each(|warning| session.hint(&escaped(warning)));
    }
    if arguments.detach {
        own::tell_name(&run, arguments.output)?;
        if verbosity != Verbosity::Quiet {
            session.hint(&goes_on(&run));
        }
        return Ok(Exit::Success);
    }
    let view = View { verbosity, has_output: arguments.logs, answer: arguments.output };
    watch(session, cluster, &run, view)?;
    tell_end(session, &**cluster, &run, view)
}

/// Shows the progress of a run that another process works on, until it ends. Ctrl-C ends only this.
pub fn watch(
    session: &Session,
    owner: &Arc<Client>,
    run: &RunId,
    view: View,
) -> Result<(), Failure> {
    let interrupts = signals::listen();
    let engine = Elsewhere { cluster: owner.clone(), run: run.clone() };
    let changes = engine.follow(view.verbosity.detail())?;
    follow::until_end(session, &engine, run, &changes, &interrupts, view).map(|_| ())
}

/// Reports how a run has ended.
pub fn tell_end(session: &Session, runs: &dyn RunService, run: &RunId, view: View) -> Done {
    let run_log = runs.run_log(run)?;
    let summary = RunSummary::of(&run_log.record, &run_log.record.context.pipeline_file);
    let (mut failures, mut left) = (Failures::default(), LeftBehind::default());
    for entry in run_log.entries {
        let entry = entry?;
        failures.take(&entry);
        left.take(&entry);
    }
    own::tell(
        session,
        finish::Ending {
            summary,
            failures,
            left,
            has_output: true,
            lost_outputs: 0,
            copied: Ok(()),
        },
        view,
    )
}

/// The hint about a run that goes on without this process.
pub fn goes_on(run: &RunId) -> String {
    format!("the run continues: dagmar logs -f {run}    stop it: dagmar cancel {run}")
}

/// The engine of a run on a cluster, as far as a terminal needs one.
struct Elsewhere {
    cluster: Arc<Client>,
    run: RunId,
}

impl Engine for Elsewhere {
    fn runs(&self) -> Arc<dyn RunService> {
        self.cluster.clone()
    }

    fn import(
        &self,
        _submission: &Submission,
        _generation: u32,
        _steps: &[u8],
    ) -> Result<RunId, Error> {
        Err(Error::new(Code::Internal, "the coordinator itself begins a retry"))
    }

    fn follow(&self, detail: Detail) -> Result<Receiver<Change>, Error> {
        self.cluster.watch(&self.run, detail)
    }

    fn notices(&self) -> Receiver<String> {
        self.cluster.notices()
    }

    fn lost_output(&self) -> Option<String> {
        None
    }

    fn is_elsewhere(&self) -> bool {
        true
    }

    fn kill(&self) {}

    fn close(self: Box<Self>) {}
}
