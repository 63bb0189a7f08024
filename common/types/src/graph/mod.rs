//! The compiled graph: sections of nodes in compressed rows, and the tables they point into.
//!
//! The compiler turns a pipeline into a [`Graph`], and the coordinator runs it. A [`Section`] is a
//! DAG of nodes: the whole pipeline, or the body of a map, branch or loop. A node refers by index
//! to a [`Task`], which runs a process, to a [`Wait`], or to a [`Composite`], which runs other
//! sections.

mod arguments;
mod assembler;
mod attached_streams;
mod backoff;
mod builder;
mod cache;
mod calls;
mod codec;
mod composite;
mod condition;
mod decode_error;
mod decoder;
mod description;
mod duplicate_names;
mod field_numbers;
mod footprint_meter;
mod invariants;
mod map;
mod merge;
mod name_rules;
mod parameter;
mod pass_env;
mod path;
mod path_sizes;
mod placement;
mod process_setup;
mod project_defaults;
mod rank;
mod recorded_definitions;
mod replay;
mod required_level;
mod secret_masking;
mod section;
mod settings;
mod step_kind;
mod stream;
mod task;
mod task_fields;
mod verifier;
mod wait;
mod wire;

pub use arguments::{BindError, BoundTask, StepArgument};
pub use assembler::GraphAssembler;
pub use attached_streams::{AttachedStreams, CommandInput};
pub use backoff::Backoff;
pub use builder::SectionBuilder;
pub use cache::{CacheDefaults, CachePolicy};
pub use codec::{
    decode, decode_kinds, decode_parameters, decode_result, decode_settings, decode_task, encode,
    encode_kinds, encode_task,
};
pub use composite::{
    Branch, Composite, CompositeMode, DynamicSection, REDUCER_FRAME, SectionDefaults, SectionRole,
};
pub use condition::{Condition, FinalizerKind, StepState};
pub use decode_error::DecodeError;
pub use description::StepDescription;
pub use invariants::{NodeViolation, VerifyError};
pub use map::{Dimension, DimensionValues, ItemFill, ItemSource, MapItems};
pub use merge::DynamicSectionError;
pub use name_rules::{
    POOL_NAME_RULE, PYTHON_PATH_VARIABLE, StepNameError, check_step_name, is_env_name, is_image,
    is_pool_name,
};
pub use parameter::{Parameter, ParameterKinds};
pub use pass_env::{PassEnvError, PassedVariables, has_pass_env};
pub use path::{PathComponent, is_inside};
pub use path_sizes::{PathSizeError, PathSizes};
pub use placement::{
    GPU_MEMORY, GPU_MODEL, GPU_SHARE, GPUS, LIFETIME, LocalCapacity, MEMORY, PLACEMENT_WILDCARD,
    Placement, RESOURCE_NAME_RULE, SecretLocation, TERMINATION_TIME, WHOLE_GPU, amount_of,
    format_amount, format_requirements, is_label_value, is_resource_name, label_of, parse_bytes,
    parse_thousandths,
};
pub use project_defaults::ProjectDefaults;
pub use replay::{Replay, ReplayMode};
pub use required_level::TEST_LEVEL_MUTEX;
pub use secret_masking::{DeclaredSecrets, propagate_between_tasks};
pub use section::{EdgeKind, Edges, NodeKind, Section};
pub use settings::{
    AlertEvent, AlertRule, OBJECT_PARAMETER, ObjectTrigger, PipelineSettings,
    SCHEDULED_TIME_PARAMETER, SETTINGS_ENTRIES_MAX, ScheduleTrigger, Triggers,
};
pub use step_kind::StepKind;
pub use stream::{NestedStep, STREAMS_PER_PRODUCER_MAX, Stream};
pub use task::{
    Catalog, ExecutionGuarantees, Function, Notebook, ProcessReuse, PythonEnvironment,
    PythonFunction, PythonPin, Resources, Return, ReturnKind, SecretSource, Secrets, Shell, Task,
    TaskCommand, TaskEnvironment, ValueConversion, ValueDefaults,
};
pub use task_fields::{FieldEffect, TaskField};
pub use wait::{Approvers, InvalidTime, PollPolicy, Wait, decode_waits};
pub use wire::FailureAllowance;

use crate::collections::SortedSet;
use crate::ids::{CompositeNo, NodeNo, SectionNo, TaskNo, WaitNo};
use crate::partition::PartitionKey;

/// A checked, immutable pipeline. Section 0 is the root; every other section has one parent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Graph {
    pub name: String,
    pub description: String,
    pub parameters: Vec<Parameter>,
    pub tasks: Vec<Task>,
    pub composites: Vec<Composite>,
    pub sections: Vec<Section>,
    /// The time limit of the whole run.
    pub time_limit: Option<crate::time::Span>,
    /// Sections that stop at their first unhandled failure, in order.
    pub fail_fast: Vec<SectionNo>,
    /// Conditions of nodes, in order of section and node.
    pub conditions: Vec<Condition>,
    /// The definition of each node that waits without a process.
    pub waits: Vec<Wait>,
    /// In order of section and node.
    pub step_descriptions: Vec<StepDescription>,
    /// What the pipeline returns; see [`crate::run_result`].
    pub result: Option<crate::value::Value>,
    pub settings: PipelineSettings,
}

impl Graph {
    /// Lets a run be for one of these keys, even if the pipeline no longer lists it. This is for
    /// checking the parameters of a repair; the run itself gets the graph as it was deployed.
    pub fn accept_keys(&mut self, keys: impl IntoIterator<Item = PartitionKey>) {
        let partitioning = self.settings.partition.as_mut();
        let Some(dimension) = partitioning.and_then(|partitioning| partitioning.dimension.as_mut())
        else {
            return;
        };
        dimension.keys.extend(keys);
        dimension.keys.sort();
        dimension.keys.dedup();
        for parameter in &mut self.parameters {
            if parameter.name == dimension.name {
                parameter.choices = dimension.choices();
            }
        }
    }

    pub fn root(&self) -> &Section {
        &self.sections[0]
    }

    pub fn section(&self, section: SectionNo) -> &Section {
        &self.sections[section.0 as usize]
    }

    /// The nodes of all sections.
    pub fn nodes(&self) -> impl Iterator<Item = (SectionNo, NodeNo)> {
        let sections = (0..).map(SectionNo).zip(&self.sections);
        sections.flat_map(|(number, section)| section.nodes().map(move |node| (number, node)))
    }

    /// The task of a node; None for other kinds of nodes.
    pub fn task_of(&self, section: SectionNo, node: NodeNo) -> Option<&Task> {
        match self.section(section).kind(node) {
            NodeKind::Task(task) => Some(self.task(task)),
            _ => None,
        }
    }

    /// The composite of a node; None for other kinds of nodes.
    pub fn composite_of(&self, section: SectionNo, node: NodeNo) -> Option<&Composite> {
        match self.section(section).kind(node) {
            NodeKind::Composite(composite) => Some(self.composite(composite)),
            _ => None,
        }
    }

    /// The names of the steps that are tasks, in all sections.
    pub fn task_names(&self) -> SortedSet<&str> {
        let tasks = self
            .nodes()
            .filter(|(section, node)| self.task_of(*section, *node).is_some());
        tasks
            .map(|(section, node)| self.section(section).name(node))
            .collect()
    }

    pub fn task(&self, task: TaskNo) -> &Task {
        &self.tasks[task.0 as usize]
    }

    /// Whether a step is a task that must not run twice.
    pub fn runs_once(&self, kind: NodeKind) -> bool {
        matches!(kind, NodeKind::Task(task) if self.task(task).guarantees.at_most_once)
    }

    /// Whether a step is a task with `cache`, or starts a child run, which may have such tasks.
    pub fn may_use_cache(&self, kind: NodeKind) -> bool {
        match kind {
            NodeKind::Task(task) => self.task(task).cache.is_some(),
            NodeKind::Wait(wait) => matches!(self.wait(wait), Wait::Run { .. }),
            _ => false,
        }
    }

    pub fn composite(&self, composite: CompositeNo) -> &Composite {
        &self.composites[composite.0 as usize]
    }

    pub fn wait(&self, wait: WaitNo) -> &Wait {
        &self.waits[wait.0 as usize]
    }

    /// Counts steps: nodes other than terminals, in all sections.
    pub fn step_count(&self) -> usize {
        self.sections.iter().map(Section::step_count).sum()
    }
}

#[cfg(test)]
mod tests;
