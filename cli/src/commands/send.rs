//! `dagmar send`: lets a run of this directory go on on a cluster.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_api::{RunAccess, RunService};
use dagmar_common::context::{Checkpoint, RunTransfer};
use dagmar_common::data::DataFile;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::large;
use dagmar_common::record::again::RetrySelection;
use dagmar_common::record::again::Taken;
use dagmar_common::record::{NodeStatus, RunLogEntry, RunRecord, RunStatus, Submission, spread};
use dagmar_runs::archive::Archive;
use dagmar_runs::retry::taken;
use dagmar_storage::BlobStore;
use dagmar_worker::stages::{key_of_sent, store_kept};

use crate::arguments::SendArguments;
use crate::failure::Done;
use crate::render::text::escaped;
use dagmar_client::Client;
use dagmar_standalone::{Project, git, live, sent};

use super::find::find;
use super::follow::{Verbosity, View};
use super::{Session, causes, finish, own, pause, retry, reuse, run};

pub fn perform(session: &Session, arguments: &SendArguments) -> Done {
    let Some(cluster) = &session.cluster else {
        return Err(Error::new(Code::Usage, "no cluster is named").into());
    };
    let here = &session.local();
    here.project.check_state()?;
    let (on, verbosity) = (&*arguments.context, Verbosity::of(arguments.amount));
    {
        // The process of a run ends only after its last client.
        let found = find(here, &arguments.run)?;
        if !found.is_interrupted {
            // A run stays paused until the cluster has its files. No file travels twice.
            pause::cancel(session, &*found.runs, &found.run, &format!("on {on}"), &|| {
                let draft = pause::draft(&here.project, &*found.runs, &found.run)?;
                prepare([here, session], (cluster, on), &draft, Verbosity::Quiet).map(drop)
            })?;
        }
    }
    finish::clean_up(&here.project)?;
    let archive = reuse::ended(here, "send", &arguments.run)?;
    let (submission, taken, kept) = prepare([here, session], (cluster, on), &archive, verbosity)?;
    let name = submission.run.clone();
    if let Some(changed) = own::changed_file(here, &archive.manifest.record.context) {
        session.hint(&format!("{changed}; {name} continues with the submitted version"));
    }
    // The note comes first, since a run may begin there although no answer arrives.
    sent::note(&here.project, &name, taken.generation, on)?;
    let submitted = cluster
        .submit(dagmar_api::SubmitRequest {
            reuse: Some(dagmar_api::Reuse::Taken(taken.clone())),
            ..submission.into()
        })
        .map(|it| ((), it.warnings));
    if submitted.is_err() && check_name(cluster, &archive, on).is_ok() {
        sent::forget(&here.project, &name)?;
    }
    let (_, warnings) = submitted?;
    if verbosity != Verbosity::Quiet {
        let kept = retry::keeps(kept);
        session.hint(&format!("{name}  goes on on {on}: {kept}"));
        let here = format!("dagmar logs {name}");
        session.hint(&format!("  the output until now stays in this directory: {here}"));
        warnings.iter().for_each(|warning| session.hint(&escaped(warning)));
    }
    if arguments.detach {
        return crate::follow::report_detached(session, &name, arguments.output);
    }
    let view = View { answer: arguments.output, ..View::of(verbosity) };
    crate::follow::wait(session, &name, view, None)
}

/// Sends all files that the run needs. Returns its next generation, the results of that, and the
/// number of steps that keep theirs.
fn prepare(
    [here, session]: [&Session; 2],
    (cluster, on): (&Client, &str),
    archive: &Archive,
    verbosity: Verbosity,
) -> Result<(Submission, Taken, u64), Error> {
    let record = &archive.manifest.record;
    check_name(cluster, archive, on)?;
    sent::check_is_here(&here.project, &record.run_id)?;
    let plan = retry::planned(here, archive, |_| Ok(RetrySelection::Failed))?;
    // Only the current project is sent, and `again` forgets the others.
    let mut submission =
        Submission::again(record.clone(), archive.graph()?, dagmar_api::new_request_id()?);
    let context = &mut submission.context;
    let (code, store) = (
        run::copy_project(session, &archive.graph()?, verbosity)?,
        BlobStore::open(&here.project.catalog())?,
    );
    context.code_snapshot = Some(code);
    context.code_identities =
        git::for_context(&archive.manifest.code, here.project.root(), dagmar_daemon::clock::wall());
    let (then, now) = (reuse::projects(archive, &store)?, causes::project(session, code)?);
    let edited: BTreeSet<&str> = then.all.iter().flat_map(|then| then.edited(&now)).collect();
    let edited_files = edited.into_iter().map(str::to_owned).collect();
    let transfer = context.transfer.insert(RunTransfer { edited_files, checkpoints: Vec::new() });
    let given = record.parameters_at_start.iter();
    let given = given.flat_map(|(name, value)| large::blobs_of(name, value));
    let mut blobs: Vec<Digest> = plan.blobs().map(|(blob, ..)| blob).chain(given).collect();
    for (key, list) in kept_folders(&here.project, &store, archive, code)? {
        let files = DataFile::listed(&store.content(list)?)?;
        blobs.extend(files.iter().map(|file| file.blob).chain([list]));
        transfer.checkpoints.push(Checkpoint { key: Some(key), listing: Some(list) });
    }
    cluster.send_blobs(&store, blobs.into_iter())?;
    Ok((submission, taken(&plan, record.generation + 1)?, plan.kept()))
}

/// The lists of the files that steps `keep` for their next attempts, each behind the key that a
/// worker asks for. The run goes on with the project `code`.
fn kept_folders(
    project: &Project,
    store: &BlobStore,
    archive: &Archive,
    code: Digest,
) -> Result<Vec<(Digest, Digest)>, Error> {
    let run_log = archive.run_log()?;
    let (graph, run) = (run_log.decode_graph()?, &run_log.record.run_id);
    if run_log.record.context.code_snapshot.is_some() {
        let lists = live::kept_lists(project, run).into_iter();
        return Ok(lists.filter(|(_, list)| store.has(*list)).collect());
    }
    // The folders lie in this directory, and all items of a map have the same ones.
    let (mut lists, mut found) = (BTreeMap::new(), Vec::new());
    for entry in run_log.entries {
        spread(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry
                && node.status != NodeStatus::Succeeded
                && !node.attempts.is_empty()
                && let Some(task) = causes::task_at(&graph, &node.path)
                && !task.keep.is_empty()
            {
                let list =
                    lists.entry(task).or_insert_with(|| store_kept(store, task, project.root()));
                found.extend(list.clone()?.map(|list| (key_of_sent(run, &node.path, code), list)));
            }
            Ok::<(), Error>(())
        })?;
    }
    Ok(found)
}

/// Refuses if the cluster has another run of this name, or a later generation of this one.
fn check_name(cluster: &Client, archive: &Archive, on: &str) -> Result<(), Error> {
    let record = &archive.manifest.record;
    let run = &record.run_id;
    let there = match cluster.run_log(run) {
        Err(error) if error.code == Code::NotFound => return Ok(()),
        run_log => run_log?.record,
    };
    if there.status == RunStatus::Running {
        return Err(Error::new(Code::StillRunning, format!("{run} goes on on {on} already"))
            .with_help(format!("dagmar logs -f {run} --on {on}")));
    }
    let own = archive.earlier()?.into_iter().map(|earlier| earlier.manifest.record);
    let is_same = |one: &RunRecord| {
        (one.generation, one.submitted, one.graph)
            == (there.generation, there.submitted, there.graph)
    };
    if is_same(record) || own.into_iter().any(|one| is_same(&one)) {
        return Ok(());
    }
    Err(Error::new(Code::RunIdTaken, format!("{on} has a run {run} that is not this one"))
        .with_detail("it is another run, or this one has gone on there")
        .with_help(format!("dagmar show {run} --on {on}")))
}
