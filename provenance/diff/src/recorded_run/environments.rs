//! The recorded environments of steps.
//!
//! An attempt records its operating system, Python version and packages. If Dagmar built the
//! virtual environment, a later run can be pinned to the recorded versions instead of resolving the
//! requirements again.

use dagmar_api::RunLog;
use dagmar_api::steps::for_each_step;
use dagmar_run_log::{NodeRecord, Submission};
use dagmar_storage::BlobSource;
use dagmar_types::collections::{SortedMap, map};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{self, Graph, PythonEnvironment, PythonPin, Task};
use dagmar_types::host_environment::HostEnvironment;
use dagmar_types::ids::Digest;
use dagmar_types::time::WallTime;

use crate::recorded_run::images;

/// The environment of a step's last attempt; None if it was not recorded.
pub fn of_step(
    blobs: &dyn BlobSource,
    step: &NodeRecord,
) -> Result<Option<HostEnvironment>, Error> {
    let blob = step.metadata.environment;
    blob.map_or(Ok(None), |blob| blobs.read_environment(blob))
}

/// Makes the steps of a submission rebuild the managed environments of an archived run from their
/// locks. A step whose `python` has changed since is left alone.
pub fn pin(blobs: &dyn BlobSource, run_log: RunLog, next: &mut Submission) -> Result<(), Error> {
    let mut graph = graph::decode(&next.graph).map_err(|error| {
        Error::new(
            Code::Damaged,
            format!("cannot read the graph of {}: {error}", next.run),
        )
    })?;
    if graph
        .tasks
        .iter()
        .all(|task| task.environment.python.is_none())
    {
        return Ok(());
    }

    let pins = recorded_pins(blobs, run_log, &graph)?;
    for (task, pin) in graph.tasks.iter_mut().zip(pins) {
        if let Some((python, pin)) = task.environment.python.as_mut().zip(pin) {
            python.pin = Some(pin);
        }
    }
    next.graph = graph::encode(&graph).into();
    Ok(())
}

/// The recorded environment of one step. A later use compares greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EnvironmentUse {
    started_at: Option<WallTime>,
    blob: Digest,
}

/// For each task of a graph, the versions with which it last ran. A task that never ran gets the
/// versions of another task with the same `python`.
fn recorded_pins(
    blobs: &dyn BlobSource,
    run_log: RunLog,
    graph: &Graph,
) -> Result<Vec<Option<PythonPin>>, Error> {
    let original = images::unpinned(run_log.decode_graph()?);

    // An environment is recorded as a blob. Many steps share one, so each is read only once.
    let mut pin_by_blob = SortedMap::<Digest, Option<PythonPin>>::new();
    // The first choice for a task: the environment in which it ran last. A task in a map runs as
    // many steps, which may have had different ones.
    let mut latest_by_task = SortedMap::<&Task, EnvironmentUse>::new();
    // The second choice: any environment that was built from the same `python` setting.
    let mut blob_by_definition = SortedMap::<&PythonEnvironment, Digest>::new();

    for_each_step(run_log.entries, |step| {
        let recorded = original
            .task_at(&step.path)
            .and_then(|task| task.environment.python.as_ref());
        let Some((recorded, blob)) = recorded.zip(step.metadata.environment) else {
            return Ok(());
        };
        if let map::Entry::Vacant(new) = pin_by_blob.entry(blob) {
            new.insert(read_pin(blobs, blob)?);
        }

        // The step may have failed to build its environment.
        if pin_by_blob[&blob].is_none() {
            return Ok(());
        }
        blob_by_definition.insert(recorded, blob);

        // The recorded versions do not apply to a task whose `python` has been edited since.
        if let Some(task) = graph.task_at(&step.path)
            && definition(task).as_ref() == Some(recorded)
        {
            let started_at = step.attempts.last().map(|attempt| attempt.started_at);
            let used = EnvironmentUse { started_at, blob };
            let latest = latest_by_task.entry(task).or_insert(used);
            *latest = used.max(*latest);
        }
        Ok(())
    })?;

    let pin_of = |task: &Task| {
        let own = latest_by_task.get(task).map(|latest| &latest.blob);
        let shared = blob_by_definition.get(&definition(task)?);
        let blob = own.or(shared)?;
        pin_by_blob.get(blob)?.clone()
    };
    Ok(graph.tasks.iter().map(pin_of).collect())
}

/// The environment as the pipeline describes it.
fn definition(task: &Task) -> Option<PythonEnvironment> {
    Some(PythonEnvironment {
        pin: None,
        ..task.environment.python.clone()?
    })
}

fn read_pin(blobs: &dyn BlobSource, blob: Digest) -> Result<Option<PythonPin>, Error> {
    let python = blobs
        .read_environment(blob)?
        .and_then(|environment| environment.python);
    Ok(python
        .filter(|python| python.is_managed)
        .and_then(|python| python.pin()))
}
