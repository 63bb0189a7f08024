//! `dagmar send`: lets a run of this directory go on on a cluster.

use std::collections::BTreeSet;

use dagmar_catalog::Store;
use dagmar_common::ids::Digest;
use dagmar_common::large;
use dagmar_common::problem::{Code, Problem};
use dagmar_common::record::again::forget_other_projects;
use dagmar_common::record::{RunRecord, RunStatus, Submission};
use dagmar_common::value::Value;
use dagmar_coordinator::history::archive::Archive;
use dagmar_coordinator::history::retry::{EDITED, taken};
use dagmar_coordinator::services::Runs;
use dagmar_coordinator_core::retry::Wanted;

use crate::arguments::SendArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::local::client::Client;
use crate::local::git;
use crate::render::text::escaped;

use super::find::find;
use super::follow::{Verbosity, View};
use super::{Session, cancel, causes, finish, ls, own, pause, remote, retry, reuse, run};

pub fn perform(session: &Session, arguments: &SendArguments) -> Done {
    let Some(cluster) = &session.cluster else {
        return Err(Problem::new(Code::Usage, "no cluster is named").into());
    };
    let here = &Session { cluster: None, ..session.clone() };
    here.project.check_owner()?;
    {
        // The process of a run ends only after its last client.
        let found = find(here, &arguments.run)?;
        if !found.is_interrupted {
            pause::cancel(session, &*found.runs, &found.run, &|| {
                let draft = pause::draft(&here.project, &*found.runs, &found.run)?;
                check_name(cluster, &draft, &arguments.context)?;
                retry::planned(here, &draft, |_| Ok(Wanted::Failed)).map(drop)
            })?;
        }
    }
    finish::clean_up(&here.project)?;
    let archive = reuse::ended(here, "send", &arguments.run)?;
    let record = archive.manifest.record.clone();
    let (name, generation) = (record.run_id.clone(), record.generation + 1);
    check_name(cluster, &archive, &arguments.context)?;
    let plan = retry::planned(here, &archive, |_| Ok(Wanted::Failed))?;
    let verbosity = Verbosity::of(arguments.amount);
    let mut context = record.context.to_json();
    if let Some(changed) = own::changed_file(here, &context) {
        changed.tell(session, &name);
    }
    let (code, store) = (
        run::copy_project(session, &archive.graph()?, verbosity)?,
        Store::open(&here.project.catalog())?,
    );
    context[run::CODE] = code.to_string().into();
    context[run::IDENTITIES] =
        git::for_context(&archive.manifest.code, here.project.root(), ls::now());
    let (then, now) = (reuse::projects(&archive, &store)?, causes::project(session, code)?);
    let edited: BTreeSet<&str> = then.all.iter().flat_map(|then| then.edited(&now)).collect();
    // Only the project of today travels.
    forget_other_projects(&mut context);
    context[EDITED] = edited.into_iter().collect();
    let given = record.parameters_at_start.iter();
    let given = given.flat_map(|(name, value)| large::blobs_of(name, value));
    let blobs: Vec<Digest> = plan.blobs().map(|(blob, ..)| blob).chain(given).collect();
    cluster.send_blobs(&store, blobs.into_iter())?;

    let mut submission = Submission::again(record, archive.graph()?, cancel::request()?);
    submission.context = Value::from_json(&context);
    let taken = taken(&plan, generation)?;
    let (_, warnings) = cluster.submit_with_warnings(submission, None, Some(&taken))?;
    if verbosity != Verbosity::Quiet {
        let (on, kept) = (&arguments.context, retry::keeps(plan.kept()));
        session.hint(&format!("{name}  goes on on {on}: {kept}"));
        let here = format!("dagmar logs {name}");
        session.hint(&format!("  the output until now stays in this directory: {here}"));
        warnings.iter().for_each(|warning| session.hint(&escaped(warning)));
    }
    if arguments.detach {
        own::tell_name(&name, arguments.output)?;
        return Ok(Exit::Success);
    }
    let view = View { answer: arguments.output, ..View::of(verbosity) };
    remote::watch(session, cluster, &name, view)?;
    remote::tell_end(session, &**cluster, &name, view)
}

/// Refuses if the cluster has another run of this name, or a later generation of this one.
fn check_name(cluster: &Client, archive: &Archive, on: &str) -> Result<(), Problem> {
    let record = &archive.manifest.record;
    let run = &record.run_id;
    let there = match cluster.story(run) {
        Err(problem) if problem.code == Code::NotFound => return Ok(()),
        story => story?.record,
    };
    if there.status == RunStatus::Running {
        return Err(Problem::new(Code::StillRunning, format!("{run} goes on on {on} already"))
            .try_this(format!("dagmar logs -f {run} --on {on}")));
    }
    let own = archive.earlier()?.into_iter().map(|earlier| earlier.manifest.record);
    let is_same = |one: &RunRecord| {
        (one.generation, one.submitted, one.graph)
            == (there.generation, there.submitted, there.graph)
    };
    if is_same(record) || own.into_iter().any(|one| is_same(&one)) {
        return Ok(());
    }
    Err(Problem::new(Code::RunIdTaken, format!("{on} has a run {run} that is not this one"))
        .because("it is another run, or this one has gone on there")
        .try_this(format!("dagmar show {run} --on {on}")))
}
