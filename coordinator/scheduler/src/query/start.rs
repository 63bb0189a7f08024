//! Builds the message that tells a worker to start a trial.
//!
//! The message is not stored. The leader derives it from the state whenever it sends it.

use std::sync::Arc;

use dagmar_interpreter::rules::merge::list_names;
use dagmar_interpreter::state::lease::LeaseRow;
use dagmar_interpreter::state::run::RunRow;
use dagmar_interpreter::state::scope;
use dagmar_types::graph::{BoundTask, Return, Task, is_inside};
use dagmar_types::ids::{Fence, LogIndex, TaskNo, WorkerNo};
use dagmar_types::lease::{MapNames, Reuse, StartTrial, StepSurroundings, TrialName};

use crate::state::SchedulerState;

impl SchedulerState {
    /// The message for `worker` about the lease `fence`; None if it no longer holds that lease.
    /// Large values are shared with the state.
    pub fn start_message(&self, worker: WorkerNo, fence: Fence) -> Option<StartTrial> {
        let lease = self
            .leases
            .live(fence)
            .filter(|lease| lease.worker == worker)?;
        let run = self.runs.get(lease.run_index);
        let row = lease.node;
        let node = run.nodes.get(row);
        let frame = run.frames.get(node.frame);

        // A node whose task cannot be bound has failed before it became ready.
        let BoundTask { task, arguments } =
            run.bind(row, &task_at(run, row, run.task_of(row)?)).ok()?;
        let (scope, maps) = match &arguments {
            Some(arguments) => (scope::of_arguments(run, row, arguments), Arc::default()),
            None => (scope::of_node(run, row), scope::map_names(run, node.frame)),
        };
        let path: Arc<str> = if frame.is_root() {
            run.section(node.frame).name(frame.node(row)).into()
        } else {
            run.path(row).into()
        };

        let context = &run.context.fields;
        let code = context
            .step_snapshots
            .get(&*path)
            .copied()
            .or(context.code_snapshot);

        // A reproduction adjusts the task here rather than in the graph, so that generated steps
        // are covered too.
        let task = match &context.reproduction {
            Some(reproduction) => Arc::new(task.at_step(&path, reproduction)),
            None => task,
        };
        let project = if task.is_traced() {
            context.project.as_str().into()
        } else {
            Arc::default()
        };

        let preceding_steps = run.preceding_steps(row).map(Arc::new);
        let is_handler = preceding_steps.is_some();
        let reuse = if must_execute(run, row, &task) {
            Reuse::Nothing
        } else {
            allowed_reuse(run, row, &path, is_handler)
        };
        let outdated_checkpoint = context.outdated_checkpoints.get(&*path).copied();
        let gpu_shares = &self.workers.get(lease.worker).gpu_shares;

        let mut start = StartTrial {
            fence,
            name: trial_name(run, lease, path, maps),
            task,
            scope,
            kinds: Arc::clone(&run.graph.parameter_kinds),
            code_snapshot: code,
            preceding_steps,
            reuse,
            occurrence: run.occurrence(row),
            surroundings: surroundings(run, node.frame),
            has_namespaces: !self.namespaces().has_only_default(),
            // Imported attempts do not say whether they saved a checkpoint, so assume they did.
            may_have_checkpoint: node.has_checkpoint || run.earlier_attempts(row) > 0,
            outdated_checkpoint,
            added_work: run.added_work(row),
            build_inputs: None,
            shared_gpu: gpu_shares.device_of(lease.process.unwrap_or(fence)),
            process: lease.process,
            start_spacing: self.placer.start_spacing(lease.class),
            project,
            in_place_snapshot: context.in_place_snapshot,
            rank: None,
        };
        if let Some(gang) = self.gang_of(lease) {
            self.adapt_to_rank(&mut start, gang);
        }
        Some(start)
    }
}

fn surroundings(run: &RunRow, frame: u32) -> StepSurroundings {
    let context = &run.context.fields;
    StepSurroundings {
        pipeline_file: context.pipeline_file.as_str().into(),
        pipeline_name: context.pipeline_name.as_str().into(),
        is_in_loop: scope::is_in_loop(run, frame),
        has_kept_steps: run.imported.is_some(),
    }
}

fn trial_name(run: &RunRow, lease: &LeaseRow, path: Arc<str>, maps: Arc<[MapNames]>) -> TrialName {
    let row = lease.node;
    let node = run.nodes.get(row);
    let frame = run.frames.get(node.frame);
    let context = &run.context.fields;
    TrialName {
        run: run.number,
        namespace: run.namespace.clone(),
        run_id: run.id.clone(),
        origin: context.export_time.unwrap_or(run.submitted),
        tag: run.tag.clone(),
        scheduled_time: context.scheduled_time,
        tracker_variables: context
            .tracker
            .iter()
            .flat_map(|tracker| tracker.variables.clone())
            .collect(),
        path,
        node: frame.node(row),
        attempt: run.current_attempt(row),
        indices: if frame.is_root() {
            Arc::default()
        } else {
            scope::item_numbers(run, node.frame)
        },
        maps,
        call_identity: run.call_identity(row),
        is_in_stream: run.is_inside_stream(row),
        granted: LogIndex(lease.granted_at),
    }
}

/// Returns whether the step must run, whichever stored results exist.
fn must_execute(run: &RunRow, row: u32, task: &Task) -> bool {
    let frame = run.nodes.get(row).frame;
    let step = run.section(frame).name(run.frames.get(frame).node(row));
    // A stored result would contain steps that repeat the calls of the earlier attempts.
    let has_calls = run.calls_group(row).is_some();
    has_calls || (task.cache.is_some() && run.context.fields.forces(step))
}

/// Which stored result a trial may take instead of running. `is_handler` is set for failure
/// handlers and finalizers, whose work depends on how the steps before them ended.
fn allowed_reuse(run: &RunRow, row: u32, path: &str, is_handler: bool) -> Reuse {
    let failed_attempts = run.nodes.get(row).failed_attempts;
    let rerun_steps = &run.context.fields.rerun_steps;
    if failed_attempts > 0 {
        return Reuse::Nothing;
    }
    if run.earlier_attempts(row) == 0 {
        // `--use-cached` imports the trace of a step that runs only because an earlier one does.
        return match run
            .imported_at(row)
            .and_then(|record| record.metadata.trace)
        {
            Some(trace) if rerun_steps.is_empty() && !is_handler => Reuse::ResultWithTrace(trace),
            _ => Reuse::Cache,
        };
    }

    // The step ran in an earlier generation, and a retry of the run starts it again.
    let is_named_by_user = rerun_steps.iter().any(|named| is_inside(path, named));
    if is_named_by_user {
        Reuse::Nothing
    } else if rerun_steps.is_empty() && !is_handler {
        // An earlier step has run again, which may have left this step's inputs unchanged.
        Reuse::OwnResult
    } else {
        Reuse::Cache
    }
}

/// The task of a trial: that of the graph, with two adjustments that are known only at run time.
/// A retry may get more memory, and a reducer returns the names that its map's items have written.
fn task_at(run: &RunRow, row: u32, task: TaskNo) -> Arc<Task> {
    let task = &run.graph.tasks[task.0 as usize];
    let with_more_memory = run.memory_increases.get(&row).map(|memory_increase| {
        let mut placement = task.placement.clone();
        placement.amounts.clone_from(&memory_increase.amounts);
        Arc::new(Task {
            placement,
            ..(**task).clone()
        })
    });
    let task = with_more_memory.as_ref().unwrap_or(task);
    let frame = run.frames.get(run.nodes.get(row).frame);
    if frame.is_root() || !run.groups.get(frame.group).is_reducer(frame.item) {
        return Arc::clone(task);
    }

    let lists = list_names(&run.groups.get(frame.group).inputs).into_iter();
    let returns = lists.map(|name| Return::named(&name));
    Arc::new(Task {
        returns: returns.collect(),
        ..(**task).clone()
    })
}
