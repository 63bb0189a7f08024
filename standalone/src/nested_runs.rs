//! Runs that are started by a step of another run.
//!
//! A step may call `dagmar run` itself. These checks refuse the cases in which the inner run would
//! be killed, lost or deadlocked. The enclosing step is recognized by a variable in the environment
//! of this process or of an ancestor.

use dagmar_compiler::Configuration;
use dagmar_compiler::places::{self, Place, Workload};
use dagmar_environment::local::{parent_processes, pool_locks};
use dagmar_environment::task::variables::ON_CLUSTER;
use dagmar_run_log::Submission;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{self, Wait};
use dagmar_types::pool::PoolId;

use crate::Project;

/// Refuses to detach a run from a step, whose end would kill it.
pub fn check_detachable() -> Result<(), Error> {
    let Some(step) = enclosing_step() else {
        return Ok(());
    };
    let message = format!(
        "--detach cannot be used inside a step ({})",
        step.display_name()
    );
    Err(Error::new(Code::Usage, message)
        .with_detail(
            "all processes of a step, including detached runs, are killed when the step ends",
        )
        .with_help("rerun without --detach, so that the step waits for the run"))
}

/// Refuses to start a local run inside a step on a cluster, because its record would be deleted
/// with the step's workspace. Call it only if the user has given neither `--on` nor `--local`.
pub fn check_not_on_cluster() -> Result<(), Error> {
    let step = enclosing_step().filter(|step| step.is_on_cluster);
    let Some(step) = step else { return Ok(()) };
    let message = format!(
        "`dagmar run` in the cluster step {} needs --on or --local",
        step.display_name()
    );
    Err(Error::new(Code::Usage, message)
        .with_detail("a local run would be deleted with the step's workspace, and leave no record")
        .with_help("`type: dag` runs another pipeline as a part of this run")
        .with_help("dagmar run --on ADDRESS    submits a separate run (Python: on=ADDRESS)")
        .with_help("dagmar run --local    runs in the workspace anyway (Python: local=True)"))
}

/// The step that started this process.
struct EnclosingStep {
    /// Run, step and attempt.
    trial: String,
    is_on_cluster: bool,
}

impl EnclosingStep {
    /// Reads the step from a process's environment; None if the process is not in a step.
    fn from_environment(variable: impl Fn(&str) -> Option<String>) -> Option<EnclosingStep> {
        let is_on_cluster = variable(ON_CLUSTER).is_some();
        variable(parent_processes::TRIAL_VARIABLE).map(|trial| EnclosingStep {
            trial,
            is_on_cluster,
        })
    }

    fn display_name(&self) -> String {
        sanitize(&self.trial)
    }
}

/// The step in which this process runs, even if it was started with an empty environment.
fn enclosing_step() -> Option<EnclosingStep> {
    let of_ancestor =
        |pid| EnclosingStep::from_environment(|name| parent_processes::initial_variable(pid, name));
    EnclosingStep::from_environment(|name| std::env::var(name).ok())
        .or_else(|| parent_processes::pids().find_map(of_ancestor))
}

/// Refuses a run that would deadlock because the enclosing step holds the only slot of a pool.
pub fn check_pools(project: &Project, graph: &graph::Graph) -> Result<(), Error> {
    let mut required: Vec<PoolId> = graph.tasks.iter().filter_map(PoolId::of).collect();
    required.dedup();
    let Some(enclosing) = enclosing_step() else {
        return Ok(());
    };

    // Pools name their holders without the attempt, which follows the last colon.
    let enclosing_holder = enclosing.trial.rsplit_once(':').map(|(step, _)| step);
    let is_held_by_enclosing = |pool: &PoolId| {
        let occupancy = pool_locks::occupancy(&project.mutexes(), pool);
        occupancy.size == Some(1)
            && occupancy
                .holders
                .iter()
                .any(|holder| Some(holder.as_str()) == enclosing_holder)
    };
    let Some(pool) = required.into_iter().find(is_held_by_enclosing) else {
        return Ok(());
    };

    let key = pool.key();
    let step = enclosing.display_name();
    let message = format!(
        "this run would deadlock on the {key} {}",
        sanitize(&pool.name)
    );
    Err(Error::new(Code::Usage, message)
        .with_detail(format!(
            "{step} holds the {key} and is waiting for this run"
        ))
        .with_help(format!("change or remove `{key}` in one of the two steps")))
}

/// Refuses a pipeline with a step of `type: run`: a directory has no deployed pipelines. Clients
/// check this too, but not for a recorded graph.
pub fn refuse_child_runs(submission: &Submission) -> Result<(), Error> {
    let is_child = |wait: &Wait| matches!(wait, Wait::Run { .. });
    // Most graphs have no such step, so decode only the waits at first. A malformed graph is
    // reported when it is submitted.
    let waits = graph::decode_waits(&submission.graph).unwrap_or_default();
    if submission.context.is_mocked() || !waits.iter().any(is_child) {
        return Ok(());
    }

    let graph = submission.decode_graph()?;
    let workload = Workload {
        graph: &graph,
        configuration: &Configuration::default(),
        parameters: &[],
        is_precompiled: true,
    };
    let place = Place::Local { machine: None };
    match places::review(workload, place).refused.first() {
        Some(refused) => {
            Err(Error::new(Code::Usage, refused.message(place)).with_help(refused.limitation.help))
        }
        None => Ok(()),
    }
}
