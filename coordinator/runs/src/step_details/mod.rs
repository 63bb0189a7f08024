//! One step or frame: its definition, and the code, inputs and environment with which it ran.
//!
//! The web UI polls this, so the step's record comes from the timeline, which is computed where the
//! run is. The entries of a large run are not transferred.

mod sources;

use dagmar_api::steps::find_step;
use dagmar_api::{RunLog, RunService, no_such_step};
use dagmar_catalog::namespace::may_hold_data;
use dagmar_diff::recorded_run::environments;
use dagmar_diff::recorded_run::recorded_inputs::if_available;
use dagmar_proto::convert::step_kind_to_wire;
use dagmar_proto::v1;
use dagmar_run_log::display::{missing_cache_status, shorten};
use dagmar_run_log::timeline::{TimelineQuery, TimelineRow};
use dagmar_run_log::{FrameRecord, NodeRecord, NodeStatus, RunLogEntry, child_run, step_settings};
use dagmar_storage::BlobSource;
use dagmar_storage::trace::Trace;
use dagmar_types::cache_status::CacheStatus;
use dagmar_types::error::{Error, shell_quote};
use dagmar_types::graph::{Function, Graph, NodeKind, PathComponent, StepKind, Task, TaskCommand};
use dagmar_types::ids::{RunId, check_run_id};
use dagmar_types::step_path::parse_step_path;

use crate::lineage;

const COMMAND_CHARS_MAX: usize = 64 << 10;
const SETTINGS_MAX: usize = 200;
const SETTING_CHARS_MAX: usize = 2_000;
const INPUTS_MAX: usize = 1_000;
const PACKAGES_MAX: usize = 5_000;
/// A larger run is not searched for the steps that have produced an input.
const SEARCHED_STEPS_MAX: u64 = 2_000;

pub(crate) fn get(
    service: &dyn RunService,
    blobs: &dyn BlobSource,
    request: &v1::GetStepRequest,
) -> Result<v1::GetStepResponse, Error> {
    let run = check_run_id(&request.run_id)?;
    let path = parse_step_path(&request.path)?;
    // Read the row before the graph. In the other order, a step that is generated in between would
    // have a row but be missing from the graph.
    let row = row_at(service, &run, &path)?;
    let run_log = service.run_log(&run)?;
    let graph = run_log.decode_graph()?;
    let row = match row {
        Some(row) => row,
        None => {
            unreached_row(service, &run, &graph, &path)?.ok_or_else(|| no_such_step(&run, &path))?
        }
    };

    let mut response = v1::GetStepResponse {
        summary: Some((&service.summary(&run)?).into()),
        row: Some((&row).into()),
        ..Default::default()
    };
    let Some(place) = locate(&graph, &path) else {
        if is_frame(&path) {
            response.set_kind(v1::StepKind::Frame);
        }
        return Ok(response);
    };

    let step = record_of(row);
    let kind = graph.step_kind(place.section, place.node);
    response.kind = step_kind_to_wire(kind);
    response.description = graph
        .step_description(place.section, place.node)
        .unwrap_or_default()
        .to_owned();
    response.settings = settings_of(&graph, &place);
    let context = &run_log.record.context;
    let code = match step.attempts.last() {
        Some(attempt) => step.code_identity(context, &context.code_identities, attempt),
        None => context.identity_of(step.code_snapshot(context, None)),
    };
    response.code = code.cloned();
    if let NodeKind::Task(task) = graph.section(place.section).kind(place.node) {
        let task = TaskStep {
            service,
            blobs,
            graph: &graph,
            task: graph.task(task),
            step,
        };
        task.describe(run_log, &mut response)?;
    } else if kind == StepKind::Run {
        response.child_run_id = child_run::named_in(&step.reason)
            .map(|child| child.to_string())
            .unwrap_or_default();
    } else if kind == StepKind::Approval && step.has_result_without_attempt() {
        response.approval = find_step(run_log, &path)?
            .approval
            .as_deref()
            .map(Into::into);
    }
    Ok(response)
}

/// The section and the node of the step at a dot path.
fn locate(graph: &Graph, path: &str) -> Option<PathComponent> {
    graph.resolve_path(path)?.pop()
}

fn settings_of(graph: &Graph, place: &PathComponent) -> Vec<v1::StepSetting> {
    step_settings(graph, place.section, place.node)
        .into_iter()
        .take(SETTINGS_MAX)
        .map(|(name, value)| v1::StepSetting {
            name,
            value: shorten(value, SETTING_CHARS_MAX),
        })
        .collect()
}

fn row_at(service: &dyn RunService, run: &RunId, path: &str) -> Result<Option<TimelineRow>, Error> {
    let query = TimelineQuery {
        path: path.to_owned(),
        only_self: true,
        limit: 1,
        ..Default::default()
    };
    Ok(service.timeline(run, &query)?.rows.pop())
}

/// A dot path alternates between steps and frames: `each` is a step, `each.3` is one of its frames,
/// and `each.3.fit` is a step again.
fn is_frame(path: &str) -> bool {
    path.matches('.').count() % 2 == 1
}

/// The paths of the frames that a path leads through or ends at, outermost first.
fn frame_paths(path: &str) -> Vec<&str> {
    let ends = path
        .match_indices('.')
        .map(|(end, _)| end)
        .chain([path.len()]);
    ends.skip(1).step_by(2).map(|end| &path[..end]).collect()
}

/// The row for a path whose frame has not been opened. None if the run cannot have that path.
fn unreached_row(
    service: &dyn RunService,
    run: &RunId,
    graph: &Graph,
    path: &str,
) -> Result<Option<TimelineRow>, Error> {
    let kind_at = |path: &str| {
        let place = locate(graph, path)?;
        Some(graph.section(place.section).kind(place.node))
    };
    let is_step = kind_at(path).is_some_and(|kind| !kind.is_terminal());
    if !(is_step || (is_frame(path) && graph.may_contain(path))) {
        return Ok(None);
    }

    // The innermost enclosing composite that has a row decides whether the step can still run.
    for frame in frame_paths(path).into_iter().rev() {
        let Some((outer, key)) = frame.rsplit_once('.') else {
            continue;
        };
        let Some(NodeKind::Composite(composite)) = kind_at(outer) else {
            return Ok(None);
        };
        let Some(row) = row_at(service, run, outer)? else {
            continue;
        };

        let composite = graph.composite(composite);
        let has_ended = row.status.has_ended();
        // `each[7]` does not exist in a map of five items. A loop's count is final only when it has
        // ended.
        let has_final_count =
            row.frame_count > 0 && (composite.is_map() || (composite.is_loop() && has_ended));
        if has_final_count && key.parse().is_ok_and(|index: u32| index >= row.frame_count) {
            return Ok(None);
        }

        let (status, reason) = if row.status == NodeStatus::Skipped {
            (NodeStatus::Skipped, &*row.reason)
        } else if has_ended {
            (NodeStatus::Skipped, "not reached")
        } else {
            (NodeStatus::Waiting, "")
        };

        let kind = match locate(graph, path) {
            Some(place) => graph.step_kind(place.section, place.node),
            None => StepKind::Frame,
        };
        return Ok(Some(TimelineRow {
            path: path.into(),
            kind,
            status,
            reason: reason.into(),
            ..Default::default()
        }));
    }
    Ok(None)
}

fn record_of(row: TimelineRow) -> NodeRecord {
    NodeRecord {
        path: row.path,
        status: row.status,
        reason: row.reason,
        attempts: row.attempts,
        end_index: None,
        outputs: row.outputs,
        artifacts: row.artifacts,
        metadata: row.metadata,
        exported: Vec::new(),
        frame_count: row.frame_count,
        approval: None,
        wait_ended_at: None,
    }
}

struct TaskStep<'a> {
    service: &'a dyn RunService,
    blobs: &'a dyn BlobSource,
    graph: &'a Graph,
    task: &'a Task,
    step: NodeRecord,
}

impl TaskStep<'_> {
    fn describe(&self, run_log: RunLog, response: &mut v1::GetStepResponse) -> Result<(), Error> {
        let step = &self.step;
        let trace = match step.metadata.trace {
            Some(blob) => if_available(Trace::load(self.blobs, blob))?,
            None => None,
        };
        let complete_trace = trace.as_ref().filter(|trace| trace.is_complete());
        response.traced = complete_trace.is_some();
        response.command = shorten(self.command(), COMMAND_CHARS_MAX);
        response.sources = sources::of_task(self, &run_log.record, complete_trace)?;
        response.environment = self.environment()?;
        response.cache = self.cache();
        if step.status == NodeStatus::Failed
            && let Some(attempt) = step.attempts.last()
        {
            response.error_line = attempt.error_line().to_owned();
        }

        if step.deciding_attempt().is_some() || trace.is_some() {
            let run_log = self.with_relevant_entries(run_log)?;
            let (inputs, omitted) =
                lineage::inputs_of(self.blobs, run_log, &step.path, trace.as_ref(), INPUTS_MAX)?;
            response.inputs = inputs;
            response.omitted_input_count = omitted as u64;
        }
        Ok(())
    }

    fn command(&self) -> String {
        let Function::Process(command) = &self.task.function else {
            return String::new();
        };
        match command {
            TaskCommand::Argv(argv) => {
                Vec::from_iter(argv.iter().map(|argument| shell_quote(argument))).join(" ")
            }
            TaskCommand::Script { text, .. } => text.clone(),
            TaskCommand::Python(function) => function.path.clone(),
            TaskCommand::Notebook(notebook) => notebook.path.clone(),
        }
    }

    fn environment(&self) -> Result<Option<v1::StepEnvironment>, Error> {
        let mut environment = v1::StepEnvironment::default();
        if let Some(host) = environments::of_step(self.blobs, &self.step)? {
            let python = host.python.unwrap_or_default();
            environment.system = format!("{}, {}", host.os, host.architecture);
            environment.python = python.version;
            environment.packages = python.packages.into_iter().take(PACKAGES_MAX).collect();
        }

        environment.image = match (&self.task.environment.container, self.step.metadata.image()) {
            (Some(name), Some(digest)) if !name.contains('@') && !digest.contains('@') => {
                format!("{name}@{digest}")
            }
            (_, digest) => digest.unwrap_or_default(),
        };
        Ok((environment != v1::StepEnvironment::default()).then_some(environment))
    }

    fn cache(&self) -> Option<v1::CacheLookup> {
        if self.task.cache.is_none() || !self.step.status.has_ended() {
            return None;
        }
        let reasons = match self.step.metadata.cache.as_deref() {
            Some(CacheStatus::Hit { from, up_to_date }) => {
                let (run_id, step) = from.split_once('/').unwrap_or((from, ""));
                let run_id = run_id.to_owned();
                let step = step.to_owned();
                return Some(v1::CacheLookup {
                    is_hit: true,
                    run_id,
                    step,
                    reasons: Vec::new(),
                    up_to_date_files: up_to_date.clone(),
                });
            }
            Some(miss) => {
                let (cause, details) = miss.explain_miss();
                cause.into_iter().chain(details).collect()
            }
            None => vec![missing_cache_status(self.step.status).to_owned()],
        };

        Some(v1::CacheLookup {
            reasons,
            ..Default::default()
        })
    }

    /// Reduces the log of a large run to what is needed to list this step's inputs: the step, and
    /// its frames in maps over files, whose labels tell which file the step got.
    fn with_relevant_entries(&self, mut run_log: RunLog) -> Result<RunLog, Error> {
        let record = &run_log.record;
        let step = &self.step;
        if record.counts.total() <= SEARCHED_STEPS_MAX {
            return Ok(run_log);
        }

        let holds_data = |name: &str| {
            let given = step
                .attempts
                .last()
                .and_then(|attempt| attempt.parameter(name));
            given
                .or(record.initial_value(name))
                .is_some_and(may_hold_data)
        };

        let mut entries = vec![RunLogEntry::Node(step.clone())];
        let composites = self.graph.composites_around(&step.path);
        for (composite, frame) in composites.into_iter().zip(frame_paths(&step.path)) {
            if composite
                .items()
                .is_some_and(|items| items.source_names().any(holds_data))
                && let Some(row) = row_at(self.service, &record.run_id, frame)?
            {
                entries.push(RunLogEntry::Frame(FrameRecord {
                    path: row.path,
                    label: row.label,
                    status: row.status,
                    added: None,
                }));
            }
        }
        run_log.entries = Box::new(entries.into_iter().map(Ok));
        Ok(run_log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_leads_through_its_frames() {
        assert_eq!(frame_paths("a"), [""; 0]);
        assert_eq!(frame_paths("a.1.b"), ["a.1"]);
        assert_eq!(frame_paths("a.1.b.left"), ["a.1", "a.1.b.left"]);
    }
}
