//! The typed pipeline: keys and values are checked, references are not resolved yet.
//!
//! This is the stage between the YAML tree and the graph. Each submodule reads one key or a group
//! of keys. Names keep their spans, so that `compile` can point at them; `'t` is the lifetime of
//! the tree that they borrow from.

mod arguments;
mod cache;
mod catalog;
mod command;
mod composite;
mod concurrency;
mod confusables;
mod defaults;
pub(crate) mod duration;
pub(crate) mod field_reader;
mod foreign_templates;
pub(crate) mod key_tables;
pub(crate) mod magnus_requests;
mod map_items;
mod nodes;
mod notebook;
mod parameter;
pub(crate) mod pass_env;
mod pipeline;
mod placement;
pub(crate) mod plugin;
mod python_environment;
mod result;
mod retry_and_limits;
pub(crate) mod returns;
mod reuse;
pub(crate) mod secrets;
mod settings;
mod step;
mod unknown_keys;
mod wait;

pub(crate) use cache::command_expands;
use dagmar_types::graph::{
    Composite, CompositeMode, Graph, PassedVariables, PipelineSettings, Task, Wait,
};
use dagmar_types::time::Span;
pub(crate) use parameter::{
    ParameterSpec, accepts_input, check_choice, describe_kind, parse_input, read_typed,
};
pub(crate) use pipeline::{read, report_empty};
pub(crate) use result::ResultSpec;

use crate::condition::References;
use crate::source::{SourceSpan, Spanned};

/// A whole pipeline file.
#[derive(Debug)]
pub(crate) struct PipelineSpec<'t> {
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) parameters: Vec<ParameterSpec<'t>>,
    pub(crate) time_limit: Option<Span>,
    pub(crate) settings: PipelineSettings,
    /// Unlike other defaults, it also applies to nested files and generated sections.
    pub(crate) pass_env: Option<PassedVariables>,
    pub(crate) result: Option<ResultSpec>,
    pub(crate) root: SectionSpec<'t>,
}

/// The steps under one key `steps`.
#[derive(Debug)]
pub(crate) struct SectionSpec<'t> {
    /// The position of the key `steps`.
    pub(crate) span: SourceSpan,
    pub(crate) start_at: Option<Spanned<&'t str>>,
    pub(crate) steps: Vec<StepSpec<'t>>,
    pub(crate) fail_fast: bool,
}

#[derive(Debug)]
pub(crate) struct StepSpec<'t> {
    pub(crate) name: Spanned<&'t str>,
    pub(crate) description: Option<&'t str>,
    pub(crate) kind: StepKind<'t>,
    pub(crate) next: Option<Spanned<&'t str>>,
    pub(crate) on_failure: Option<Spanned<&'t str>>,
    pub(crate) needs: Option<NeedsSpec<'t>>,
    pub(crate) condition: Option<Box<ConditionSpec>>,
    /// The parameters that it names in `with` and in placeholders.
    pub(crate) references: Vec<Spanned<String>>,
}

#[derive(Debug)]
pub(crate) struct NeedsSpec<'t> {
    pub(crate) key: SourceSpan,
    pub(crate) names: Vec<Spanned<&'t str>>,
}

/// The keys `when` and `enabled`.
#[derive(Debug)]
pub(crate) struct ConditionSpec {
    pub(crate) span: SourceSpan,
    /// The expression; None if the step has `enabled: false`.
    pub(crate) when: Option<String>,
    pub(crate) references: References,
}

#[derive(Debug)]
pub(crate) enum StepKind<'t> {
    Task(Box<Task>),
    Composite(Box<CompositeSpec<'t>>),
    Wait(Box<Wait>),
    Stub,
    Success,
    Fail,
    /// A step with a reported error. Its name is kept, so that references to it are not errors as
    /// well.
    Invalid,
}

/// A step that contains sections.
#[derive(Debug)]
pub(crate) struct CompositeSpec<'t> {
    /// Its section numbers are indices into `bodies`, until `compile` has added those to the graph.
    pub(crate) composite: Composite,
    /// In order of declaration.
    pub(crate) bodies: Vec<BodySpec<'t>>,
    /// Where the parameters that a map reads are named.
    pub(crate) sources: Vec<Spanned<&'t str>>,
}

#[derive(Debug)]
pub(crate) enum BodySpec<'t> {
    Section(SectionSpec<'t>),
    /// A nested pipeline file, already compiled.
    File(Box<Graph>),
}

impl<'t> StepSpec<'t> {
    /// A step without any of the keys that all types share.
    fn new(name: Spanned<&'t str>, kind: StepKind<'t>) -> Self {
        StepSpec {
            name,
            description: None,
            kind,
            next: None,
            on_failure: None,
            needs: None,
            condition: None,
            references: Vec::new(),
        }
    }

    /// True for a finalizer: its condition calls `failure()` or `always()`.
    pub fn is_finalizer(&self) -> bool {
        let references = self
            .condition
            .as_ref()
            .map(|condition| &condition.references);
        references.is_some_and(|references| references.calls_failure || references.calls_always)
    }

    /// The steps whose states its condition refers to.
    pub fn states(&self) -> impl Iterator<Item = &str> {
        let condition = self.condition.iter();
        condition
            .flat_map(|condition| &condition.references.steps)
            .map(String::as_str)
    }
}

impl<'t> CompositeSpec<'t> {
    fn new(mode: CompositeMode, bodies: Vec<BodySpec<'t>>) -> Self {
        CompositeSpec {
            composite: Composite::new(mode),
            bodies,
            sources: Vec::new(),
        }
    }
}

impl StepKind<'_> {
    pub fn is_terminal(&self) -> bool {
        matches!(self, StepKind::Success | StepKind::Fail)
    }
}
