//! One step of a pipeline as a run of its own, for `run --step` and `shell`.
//!
//! The task is copied into a graph with one node. What it would have got from the rest of the
//! pipeline becomes the parameters of that run: the items of enclosing maps, and with `--from RUN`,
//! the values and artifacts that it had in that run.

mod failures;
mod items;
mod task_lookup;

use std::sync::Arc;

use dagmar_api::{RunLog, RunService, list_runs, no_such_attempt, no_such_step};
use dagmar_compiler::{CompiledPipeline, PipelineSource};
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunLogEntry, RunSummary, unfold};
use dagmar_types::artifact::Artifact;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{ArtifactRecord, PrecedingSteps, RunContext};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{
    self, Composite, CompositeMode, Function, Graph, NodeKind, ProcessReuse, SectionBuilder,
    StepArgument, Task, TaskCommand,
};
use dagmar_types::ids::{Digest, NodeNo, RunId, TaskNo};
use dagmar_types::parameter;
use dagmar_types::step_path::format_step_path;
use dagmar_types::value::Value;
use failures::Failures;
use task_lookup::{locate, only_task, only_task_of_frame};

use crate::SubmissionBuilder;

/// How many runs are searched for `@latest`.
const SEARCHED_RUNS_MAX: usize = 1_000;

type Values = Vec<(Arc<str>, Value)>;

/// The inputs that a step got in an earlier run.
pub struct RecordedStep {
    pub run: RunId,
    inputs: StepInputs,
}

impl SubmissionBuilder<'_> {
    /// Reads the inputs of a step in the run that `reference` refers to, and adds their values to
    /// `source`. Parameters that the user has set with `-p` override them.
    pub fn inherit_step_inputs(
        &self,
        source: &mut PipelineSource,
        reference: &str,
        path: &str,
        attempt: Option<u32>,
    ) -> Result<RecordedStep, Error> {
        let latest = if reference == "@latest" {
            self.latest_full_run(&source.recorded_file())?
        } else {
            None
        };

        let run = match latest {
            Some(run) => run,
            None => self.service.resolve(reference)?,
        };
        let run_log = self.service.run_log(&run)?;
        source.scheduled_time = run_log.record.context.scheduled_time;
        source.data_paths = run_log.record.context.data_paths.clone().into();
        let inputs = StepInputs::recorded(run_log, path, attempt)?;
        let is_recorded = |variable: &str| {
            inputs
                .values
                .iter()
                .any(|(name, _)| parameter::variable(name) == variable)
        };

        // The environment would override inherited values, but only `-p` may replace a recorded
        // input.
        source
            .environment
            .retain(|(variable, _)| !is_recorded(variable));
        source.inherited.clone_from(&inputs.values);
        Ok(RecordedStep { run, inputs })
    }

    /// The newest run, preferably of the pipeline in `file`. Single-step runs are skipped if there
    /// is a larger one, so that `@latest` keeps referring to the run that supplied their inputs.
    fn latest_full_run(&self, file: &str) -> Result<Option<RunId>, Error> {
        let (mut runs, _) = list_runs(self.service, ListRunsQuery::default(), SEARCHED_RUNS_MAX)?;
        // Reading a run log is slow, so the newest run of each pipeline decides for all its runs.
        let mut pipeline_is_in_file = SortedMap::new();
        for run in &runs {
            pipeline_is_in_file
                .entry(run.pipeline.clone())
                .or_insert_with(|| self.was_compiled_from(run, file));
        }

        if pipeline_is_in_file.values().any(|is_match| *is_match) {
            runs.retain(|run| pipeline_is_in_file[&run.pipeline]);
        }
        if runs.iter().any(|run| run.counts.total() > 1) {
            runs.retain(|run| run.counts.total() != 1);
        }
        Ok(runs.into_iter().next().map(|run| run.run_id))
    }

    fn was_compiled_from(&self, run: &RunSummary, file: &str) -> bool {
        // The summary has the file only if the pipeline has no name.
        if run.pipeline == file {
            return true;
        }
        let run_log = self.service.run_log(&run.run_id);
        run_log.is_ok_and(|log| log.record.context.pipeline_file == file)
    }

    /// Reduces the pipeline that was compiled from `source` to one step, by default its only one.
    pub fn select_step(
        &self,
        source: &PipelineSource,
        pipeline: CompiledPipeline,
        path: Option<&str>,
        recorded: Option<RecordedStep>,
    ) -> Result<CompiledPipeline, Error> {
        let full_graph = graph::decode(&pipeline.graph)
            .map_err(|error| Error::from_cause(Code::Internal, error))?;
        let (from, mut inputs) = match recorded {
            Some(RecordedStep { run, inputs }) => (Some(run), inputs),
            None => (None, StepInputs::default()),
        };
        // The names that the user has set with `-p NAME=VALUE`.
        let explicit: Vec<&str> = source
            .arguments
            .iter()
            .filter_map(|argument| argument.split_once('='))
            .map(|(name, _)| name)
            .collect();
        inputs
            .overrides
            .extend(explicit.iter().copied().map(Arc::from));
        let mut step =
            SingleStep::extract(&full_graph, path, pipeline.parameters, inputs, self.service)?;
        step.set_arguments(&explicit);
        step.check_arguments(&full_graph, from.as_ref())?;
        if self.options.is_interactive {
            step.make_interactive();
        }

        match &from {
            Some(run) => self.check_overwrites(&step, run)?,
            // Without artifacts of an earlier run, the step uses the files that are there.
            None => step.task().catalog.is_optional = true,
        }

        let context = RunContext {
            given_artifacts: step.given_artifacts(),
            preceding_steps: step.preceding_steps,
            is_single_step: true,
            // A retry must not compile the whole pipeline in place of this step.
            pipeline_digest: None,
            python_pipeline: None,
            ..pipeline.context
        };
        Ok(CompiledPipeline {
            graph: graph::encode(&step.graph).into(),
            parameters: step.parameters,
            step_count: 1,
            context,
            ..pipeline
        })
    }

    /// Fails if the artifacts that the step got in the run `from` would overwrite unsaved files in
    /// the working tree.
    fn check_overwrites(&self, step: &SingleStep, from: &RunId) -> Result<(), Error> {
        let Some(worker) = self.service.local_worker() else {
            return Ok(());
        };
        if !self.runs_in_place() {
            return Ok(());
        }
        let find = |name: &str| {
            let found = step.parameters.iter().find(|(other, _)| **other == *name);
            found.map(|(_, value)| value.clone())
        };
        // A step whose placeholders cannot be filled in will fail before it gets any files.
        if let Ok(bound) = Arc::new(step.graph.tasks[0].clone()).bind(&find) {
            worker.check_step_inputs(&bound.task, &step.artifacts, from)?;
        }
        Ok(())
    }
}

/// What a step got in an earlier run. The default is a step that gets nothing.
#[derive(Debug, Default)]
pub struct StepInputs {
    /// Parameters of the run and outputs of earlier steps. If a name repeats, its last value wins.
    pub values: Values,
    /// The names whose values were recorded or set with `-p`. An enclosing composite does not
    /// replace them, as a map otherwise would with its item.
    overrides: Vec<Arc<str>>,
    /// The snapshot of the project that the step had.
    pub snapshot: Option<Digest>,
    artifacts: Vec<Artifact>,
    failures: Failures,
}

impl StepInputs {
    /// Reads the inputs of one attempt of a step, by default of its last.
    pub fn recorded(run_log: RunLog, path: &str, attempt: Option<u32>) -> Result<Self, Error> {
        let graph = run_log.decode_graph()?;
        // `each[3]` is short for the only task of that item.
        let full_path = only_task_of_frame(&graph, path);
        let path = full_path.as_deref().unwrap_or(path);
        let RunLog {
            record, entries, ..
        } = run_log;
        let mut found = None;
        let mut failures = Failures::for_step(path, record.status);
        for entry in entries {
            unfold(entry?, &mut |entry| {
                failures.push(&entry);
                if let RunLogEntry::Node(step) = entry
                    && *step.path == *path
                {
                    found = Some(step);
                }
                Ok::<(), Error>(())
            })?;
        }

        let run = &record.run_id;
        let step = found.ok_or_else(|| no_such_step(run, path))?;
        let chosen = match attempt {
            Some(number) => step
                .attempt(number)
                .ok_or_else(|| no_such_attempt(run, path, number))?,
            None => step.attempts.last().ok_or_else(|| did_not_run(run, path))?,
        };

        let snapshot = step.code_snapshot(&record.context, attempt);
        let recorded = under_scope_names(&graph, path, &chosen.parameters);
        let overrides = recorded.iter().map(|(name, _)| name.clone()).collect();
        let values = [&record.initial_parameters[..], &recorded].concat();
        let mut artifacts = record.context.initial_artifacts();
        artifacts.extend_from_slice(&chosen.artifacts);
        Ok(StepInputs {
            values,
            overrides,
            snapshot,
            artifacts,
            failures,
        })
    }
}

fn did_not_run(run: &RunId, path: &str) -> Error {
    let message = format!("{} did not run in {run}", format_step_path(path));
    Error::new(Code::NotFound, message)
        .with_help(format!("dagmar show {run}"))
        .with_help(
            "dagmar run FILE --step NAME -p NAME=VALUE    runs the step with explicit values",
        )
}

/// Renames the recorded parameters of a step to the names under which the step looks them up.
///
/// For `with: {a: $b}` the run log has the value as `a`, but a new run must provide it as `b`. An
/// entry of `with` that refers to no other value is dropped, because the task itself defines it.
fn under_scope_names(graph: &Graph, path: &str, recorded: &[(Arc<str>, Value)]) -> Values {
    let Some(task) = graph.task_at(path) else {
        return recorded.to_vec();
    };
    let rename = |(name, value): &(Arc<str>, Value)| match task.argument(name) {
        Some(argument) => Some((argument.source()?.into(), value.clone())),
        None => Some((name.clone(), value.clone())),
    };
    recorded.iter().filter_map(rename).collect()
}

/// A pipeline with exactly one task.
pub struct SingleStep {
    pub graph: Graph,
    pub parameters: Values,
    artifacts: Vec<Artifact>,
    pub preceding_steps: Option<PrecedingSteps>,
}

impl SingleStep {
    /// Extracts the task at a path such as `each[3].ask` or `each[3]`, or without one the only step.
    pub fn extract(
        pipeline: &Graph,
        step: Option<&str>,
        parameters: Values,
        inputs: StepInputs,
        service: &dyn RunService,
    ) -> Result<Self, Error> {
        let location = match step {
            Some(step) => locate(pipeline, step)?,
            None => only_task(pipeline)?,
        };
        let mut parameters: SortedMap<_, _> = parameters.into_iter().collect();
        for (composite, frame) in &location.frames {
            let provided =
                frame_values(composite, *frame, &parameters, &inputs.overrides, service)?;
            parameters.extend(
                provided
                    .into_iter()
                    .filter(|(name, _)| !inputs.overrides.contains(name)),
            );
        }

        let (section, node) = location.node;
        let mut root = SectionBuilder::default();
        let is_head = true;
        root.node(
            pipeline.section(section).name(node),
            NodeKind::Task(TaskNo(0)),
            is_head,
        );
        let mut task = location.task.clone();
        if let Function::Process(TaskCommand::Python(function)) = &mut task.function {
            // One call has nothing to share a process with, and a debugger needs its own.
            function.reuse = ProcessReuse::Never;
            function.concurrency = None;
        }

        let graph = Graph {
            name: pipeline.name.clone(),
            description: pipeline.description.clone(),
            parameters: pipeline.parameters.clone(),
            // References to other partitions need the periods of this pipeline.
            settings: graph::PipelineSettings {
                partition: pipeline.settings.partition.clone(),
                ..Default::default()
            },
            tasks: vec![task],
            sections: vec![root.finish()],
            ..Graph::default()
        };
        Ok(SingleStep {
            graph: graph.finish(),
            parameters: parameters.into_iter().collect(),
            artifacts: inputs.artifacts,
            preceding_steps: inputs.failures.preceding(pipeline, section, node),
        })
    }

    /// The artifacts of the step, for the context of its run.
    pub fn given_artifacts(&self) -> Vec<ArtifactRecord> {
        self.artifacts.iter().map(Into::into).collect()
    }

    pub fn task(&mut self) -> &mut Task {
        &mut self.graph.tasks[0]
    }

    /// Lets `-p a=1` replace the entry `a: $b` of the step's `with`, unless the pipeline declares a
    /// parameter `a`. `explicit` has the names that were set with `-p`.
    fn set_arguments(&mut self, explicit: &[&str]) {
        let Graph {
            tasks,
            parameters: declared,
            ..
        } = &mut self.graph;
        let arguments = tasks
            .iter_mut()
            .flat_map(|task| task.arguments.iter_mut().flatten());
        for argument in arguments {
            let name = argument.name().to_owned();
            if explicit.contains(&name.as_str())
                && declared.iter().all(|parameter| parameter.name != name)
                && let Some((_, value)) = self.parameters.iter().find(|(other, _)| **other == *name)
            {
                *argument = StepArgument::Value {
                    name,
                    value: value.clone(),
                };
            }
        }
    }

    /// Fails if `with` refers to values that the step does not have, and says where they come from.
    fn check_arguments(&self, pipeline: &Graph, from: Option<&RunId>) -> Result<(), Error> {
        let has = |source: &str| self.parameters.iter().any(|(name, _)| **name == *source);
        let arguments = self
            .graph
            .tasks
            .iter()
            .flat_map(|task| task.arguments.iter().flatten());
        let sources = arguments.filter_map(|argument| Some((argument.name(), argument.source()?)));
        let missing: Vec<_> = sources.filter(|(_, source)| !has(source)).collect();
        if missing.is_empty() {
            return Ok(());
        }

        let step = self.graph.root().name(NodeNo(0));
        let mut error = Error::new(Code::Usage, format!("{step} needs values from other steps"));
        for (name, source) in &missing {
            error = error.with_detail(describe_origin(pipeline, name, source));
        }

        let error = match from {
            Some(run) => error.with_detail(format!("the step had other inputs in {run}")),
            None => error.with_help("add --from RUN to use the inputs that it had in that run"),
        };
        // Suggest `-p` only for a name that `set_arguments` would accept.
        let settable = missing.iter().find(|(name, _)| {
            !parameter::is_hidden(name)
                && pipeline
                    .parameters
                    .iter()
                    .all(|declared| declared.name != *name)
        });
        Err(match settable {
            Some((name, _)) => error.with_help(format!("add -p {name}=VALUE to give it a value")),
            None => error,
        })
    }

    /// For a step that a person operates: it always runs, once, and without a time limit.
    pub fn make_interactive(&mut self) {
        let task = self.task();
        task.time_limit = None;
        task.max_attempts = 1;
        task.cache = None;
        // Debuggers do not work under the tracer.
        task.trace = false;
    }
}

/// Says where the entry `name: $source` of a step's `with` gets its value in the whole pipeline.
fn describe_origin(pipeline: &Graph, name: &str, source: &str) -> String {
    let mut steps = pipeline.steps();
    let producer =
        steps.find(|(_, task)| task.returns.iter().any(|returned| returned.name == source));
    let argument = if parameter::is_hidden(name) {
        "an argument".to_owned()
    } else {
        format!("`{name}`")
    };
    match producer {
        Some((path, _)) => format!("{argument} comes from the step {}", format_step_path(&path)),
        None => format!("{argument} comes from `{source}`"),
    }
}

/// The values that a composite gives to the steps of one frame, such as the item of a map.
fn frame_values(
    composite: &Composite,
    frame: u32,
    outer: &SortedMap<Arc<str>, Value>,
    overrides: &[Arc<str>],
    service: &dyn RunService,
) -> Result<Values, Error> {
    let index = |name: &Option<String>| -> Values {
        name.iter()
            .map(|name| (name.as_str().into(), Value::from_json(&frame.into())))
            .collect()
    };
    Ok(match &composite.mode {
        CompositeMode::Map {
            items, index_as, ..
        } => {
            let mut values = index(index_as);
            let is_item_given = items
                .item_names()
                .all(|name| overrides.iter().any(|overridden| **overridden == *name));
            if !is_item_given {
                values.extend(items::item_values(items, frame, outer, service)?);
            }
            values
        }
        CompositeMode::Loop { index_as, .. } => index(index_as),
        CompositeMode::Nested { arguments, .. } | CompositeMode::Dynamic { arguments, .. } => {
            let value =
                |argument: &StepArgument| argument.resolve(&|name| outer.get(name).cloned()).ok();
            arguments
                .iter()
                .filter_map(|argument| Some((argument.name().into(), value(argument)?)))
                .collect()
        }
        CompositeMode::Parallel { .. } | CompositeMode::Conditional { .. } => Values::new(),
    })
}
