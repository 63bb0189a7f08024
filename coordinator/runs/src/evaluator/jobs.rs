//! Jobs: work on input from a submitter, a viewer or a step, whose cost is not known in advance.
//!
//! Each job is a serialisable input with a `run` method. The daemon passes it to `Evaluator::run`,
//! and `run` executes in a child process with limits. A new job also needs a `JobKind`, and an arm
//! in `child::serve`.

use std::collections::HashSet;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_compiler::diagram::Diagram;
use dagmar_compiler::{
    ConditionBindings, ConditionEvaluator, Diagnostics, ParameterSources, Severity, UsedParameters,
    check_conditions, compile, compile_section, initial_values,
};
use dagmar_storage::{BlobSource, StoredItems};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{self, Graph, SectionDefaults, StepState};
use dagmar_types::ids::Digest;
use dagmar_types::large_value::{self, ReadText, ValueBudget};
use dagmar_types::lease::truncate_reason;
use dagmar_types::limits::{
    CONDITION_CPU_SECONDS_MAX, DYNAMIC_SECTIONS_BYTES_MAX, EVALUATION_CPU_SECONDS_MAX,
    EVALUATION_RESULT_BYTES_MAX, MAP_ITEMS_BYTES_MAX, PIPELINE_FILE_BYTES_MAX,
};
use dagmar_types::map_items::{ItemCatalog, ItemsError, ItemsRequest};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::scope::{Rank, Scope};
use dagmar_types::value::Value;
use dagmar_types::{data, json_list};

/// Ranks decide between several writers of a name. The scopes built here have one value per name.
const ANY_RANK: Rank = 0;

/// Work without side effects, since it may run twice.
pub trait Job: Encode + Decode<()> {
    type Output: Encode + Decode<()>;

    const KIND: JobKind;
    /// The subject of the error message "... exceeds the limit of ...".
    const SUBJECT: &'static str;
    /// The help text of that error.
    const HELP: &'static str;
    const CPU_SECONDS_MAX: u64 = EVALUATION_CPU_SECONDS_MAX;
    const RESULT_BYTES_MAX: usize = EVALUATION_RESULT_BYTES_MAX;
    /// Whether the daemon goes on to decode, copy or replicate the result. Only one
    /// [`Evaluator`](crate::evaluator::Evaluator) at a time may hold such a result of a large process. So a
    /// thread must drop one evaluator before it runs such a job on another, or it may deadlock.
    const HAS_LARGE_RESULT: bool = false;

    fn run(&self, context: &mut Context, blobs: &dyn BlobSource) -> Result<Self::Output, Error>;
}

#[derive(Clone, Copy, Encode, Decode)]
pub enum JobKind {
    CompilePipeline,
    CompileSection,
    CheckConditions,
    FindUsedParameters,
    EvaluateConditions,
    FindFalseConditions,
    ListItems,
    HashItems,
    LayOutDiagram,
}

/// What a process keeps from one job to the next.
#[derive(Default)]
pub struct Context {
    conditions: Option<ConditionEvaluator>,
}

impl Context {
    fn conditions(&mut self) -> &mut ConditionEvaluator {
        self.conditions.get_or_insert_default()
    }
}

/// Compiles the YAML of a request, and merges its parameters.
#[derive(Encode, Decode)]
pub struct CompilePipeline {
    pub(crate) text: String,
    /// The names and the JSON of the given parameters.
    pub(crate) parameters: Vec<(String, String)>,
    pub(crate) allows_missing_parameters: bool,
    /// The values of the variables that the pipeline lists.
    pub(crate) pass_env: SortedMap<String, String>,
}

#[derive(Encode, Decode)]
pub struct EncodedPipeline {
    pub(crate) name: String,
    pub(crate) graph: Vec<u8>,
    pub(crate) parameters: Vec<(Arc<str>, Value)>,
}

impl CompilePipeline {
    /// The given parameters as `NAME=VALUE`, the form that they have on a command line.
    fn arguments(&self, text_parameters: &HashSet<&str>) -> Vec<String> {
        let mut arguments = Vec::new();
        for (name, json) in &self.parameters {
            // A text parameter is taken literally, so the quotes of a JSON string must be removed.
            let unquoted = match Value::parse(json) {
                Ok(value) if text_parameters.contains(name.as_str()) => value.as_text(),
                _ => None,
            };
            arguments.push(format!("{name}={}", unquoted.as_ref().unwrap_or(json)));
        }
        arguments
    }
}

impl Job for CompilePipeline {
    type Output = EncodedPipeline;

    const KIND: JobKind = JobKind::CompilePipeline;
    const SUBJECT: &'static str = "compiling the pipeline";
    const HELP: &'static str = "submit it with `dagmar run`, which compiles it on the client";
    const HAS_LARGE_RESULT: bool = true;

    fn run(&self, _: &mut Context, _: &dyn BlobSource) -> Result<EncodedPipeline, Error> {
        // The text comes from a request, so the file name in diagnostics is a placeholder.
        let compiled = compile("pipeline.yaml", &self.text);
        let Some(declarations) = &compiled.declarations else {
            return Err(rejection_error(&compiled.diagnostics));
        };

        let text_parameters: HashSet<&str> = declarations
            .parameters
            .iter()
            .filter(|parameter| parameter.kind == ParameterKind::Text)
            .map(|parameter| parameter.name.as_str())
            .collect();
        let arguments = self.arguments(&text_parameters);

        let sources = ParameterSources {
            arguments: &arguments,
            allows_missing: self.allows_missing_parameters,
            ..ParameterSources::default()
        };
        let initial = initial_values(declarations, &sources);

        let diagnostics = compiled.diagnostics.merge(initial.diagnostics);
        match (compiled.graph, initial.values) {
            (Some(mut graph), Some(parameters)) if !diagnostics.has_errors() => {
                bind_variables(&mut graph, &self.pass_env)?;
                Ok(EncodedPipeline {
                    graph: graph::encode(&graph),
                    name: graph.name,
                    parameters,
                })
            }
            _ => Err(rejection_error(&diagnostics)),
        }
    }
}

fn bind_variables(graph: &mut Graph, values: &SortedMap<String, String>) -> Result<(), Error> {
    let listed = graph.passed_variables().unwrap_or_default();
    if let Some(name) = values.keys().find(|name| !listed.contains(name)) {
        let message = format!("the pipeline does not pass the variable {}", sanitize(name));
        return Err(Error::new(Code::Usage, message).with_help("list it under `pass_env`"));
    }
    graph
        .bind_passed_variables(|name| values.get(name).map(Into::into))
        .map_err(|error| Error::from_cause(Code::Usage, error))
}

/// All errors at once, one line each.
fn rejection_error(diagnostics: &Diagnostics) -> Error {
    let mut error = Error::new(
        Code::BadPipeline,
        "the pipeline is invalid; nothing was submitted",
    );
    let errors = diagnostics
        .iter()
        .filter(|diagnostic| diagnostic.severity == Severity::Error);
    for diagnostic in errors {
        let location = diagnostic
            .location
            .as_ref()
            .map_or_else(String::new, |location| {
                format!("{}:{}:{}: ", location.file, location.line, location.column)
            });
        let message = truncate_reason(&diagnostic.message);
        error = error.with_detail(format!("{location}{}: {message}", diagnostic.code));
    }
    error
}

/// Compiles a section that a step has generated to an encoded graph. See [`compile_section`].
#[derive(Encode, Decode)]
pub struct CompileSection {
    pub(crate) value: Value,
    pub(crate) defaults: SectionDefaults,
}

impl Job for CompileSection {
    type Output = Vec<u8>;

    const KIND: JobKind = JobKind::CompileSection;
    const SUBJECT: &'static str = "compiling the section";
    const HELP: &'static str = "generate fewer steps, or use a map";
    const RESULT_BYTES_MAX: usize = DYNAMIC_SECTIONS_BYTES_MAX;
    const HAS_LARGE_RESULT: bool = true;

    fn run(&self, _: &mut Context, blobs: &dyn BlobSource) -> Result<Vec<u8>, Error> {
        let read = |digest| StoredItems(blobs).large_value(digest);
        let value = ValueBudget::new(PIPELINE_FILE_BYTES_MAX).resolve(&self.value, &read)?;
        let graph = compile_section(&value, self.defaults.clone())
            .map_err(|error| invalid(&error.to_string()))?;
        Ok(graph::encode(&graph))
    }
}

/// Parses the conditions of a graph that was compiled elsewhere.
#[derive(Encode, Decode)]
pub struct CheckConditions(pub Vec<String>);

impl Job for CheckConditions {
    type Output = ();

    const KIND: JobKind = JobKind::CheckConditions;
    const SUBJECT: &'static str = "parsing the conditions";
    const HELP: &'static str = "use fewer distinct conditions";

    fn run(&self, _: &mut Context, _: &dyn BlobSource) -> Result<(), Error> {
        check_conditions(self.0.iter().map(String::as_str)).map_err(|reason| {
            Error::new(
                Code::BadGraph,
                "the graph has an invalid condition; nothing was submitted",
            )
            .caused_by(reason)
        })
    }
}

/// Finds what each expression reads, so that the daemon need not send whole scopes.
#[derive(Encode, Decode)]
pub struct FindUsedParameters(pub Vec<String>);

impl Job for FindUsedParameters {
    type Output = Vec<UsedParameters>;

    const KIND: JobKind = JobKind::FindUsedParameters;
    const SUBJECT: &'static str = EvaluateConditions::SUBJECT;
    const HELP: &'static str = EvaluateConditions::HELP;
    const CPU_SECONDS_MAX: u64 = CONDITION_CPU_SECONDS_MAX;

    fn run(&self, context: &mut Context, _: &dyn BlobSource) -> Result<Self::Output, Error> {
        Ok(self
            .0
            .iter()
            .map(|when| context.conditions().used_parameters(when))
            .collect())
    }
}

/// Evaluates conditions. Several share the limits of one job, which saves round trips. If the job
/// exceeds a limit, a condition can be blamed for that only if it was alone in the job.
#[derive(Encode, Decode)]
pub struct EvaluateConditions(pub Vec<Condition>);

#[derive(Encode, Decode)]
pub struct Condition {
    pub(crate) when: String,
    /// See [`UsedParameters::select`].
    pub(crate) parameters: Vec<(Arc<str>, Value)>,
    pub(crate) states: Vec<(String, StepState)>,
    pub(crate) has_failure: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ConditionResult {
    True,
    False,
    /// See [`ConditionEvaluator::is_blocked`].
    Blocked,
}

impl Job for EvaluateConditions {
    type Output = Vec<Result<ConditionResult, Error>>;

    const KIND: JobKind = JobKind::EvaluateConditions;
    const SUBJECT: &'static str = "the condition";
    const HELP: &'static str = "compute the value in an earlier step";
    const CPU_SECONDS_MAX: u64 = CONDITION_CPU_SECONDS_MAX;

    fn run(&self, context: &mut Context, blobs: &dyn BlobSource) -> Result<Self::Output, Error> {
        let read = |digest| StoredItems(blobs).large_value(digest);
        Ok(self
            .0
            .iter()
            .map(|condition| condition.evaluate(context, &read))
            .collect())
    }
}

impl Condition {
    fn evaluate(
        &self,
        context: &mut Context,
        read: ReadText<'_>,
    ) -> Result<ConditionResult, Error> {
        if context.conditions().is_blocked(&self.when, &self.states) {
            return Ok(ConditionResult::Blocked);
        }

        let budget = ValueBudget::default();
        let mut parameters = Scope::default();
        for (name, value) in &self.parameters {
            parameters.overlay =
                parameters
                    .overlay
                    .with(name, ANY_RANK, budget.resolve(value, read)?);
        }

        let bindings = ConditionBindings {
            parameters: &parameters,
            states: &self.states,
            has_failure: self.has_failure,
        };
        match context.conditions().evaluate(&self.when, &bindings) {
            Ok(true) => Ok(ConditionResult::True),
            Ok(false) => Ok(ConditionResult::False),
            Err(error) => Err(invalid(&error.to_string())),
        }
    }
}

/// For a dry run: whether each expression is false with the initial parameters. An expression that
/// fails, or that needs a large value, does not count as false.
#[derive(Encode, Decode)]
pub struct FindFalseConditions {
    pub(crate) expressions: Vec<String>,
    pub(crate) parameters: Vec<(Arc<str>, Value)>,
}

impl Job for FindFalseConditions {
    type Output = Vec<bool>;

    const KIND: JobKind = JobKind::FindFalseConditions;
    const SUBJECT: &'static str = "evaluating the conditions";
    const HELP: &'static str = EvaluateConditions::HELP;

    fn run(&self, context: &mut Context, _: &dyn BlobSource) -> Result<Vec<bool>, Error> {
        let mut scope = Scope::default();
        for (name, value) in &self.parameters {
            scope.overlay = scope.overlay.with(name, ANY_RANK, value.clone());
        }
        let no_catalog = large_value::no_catalog();
        let mut are_false = Vec::with_capacity(self.expressions.len());
        for when in &self.expressions {
            let condition = Condition {
                when: when.clone(),
                parameters: context.conditions().used_parameters(when).select(&scope),
                states: Vec::new(),
                has_failure: false,
            };
            are_false.push(condition.evaluate(context, &*no_catalog) == Ok(ConditionResult::False));
        }
        Ok(are_false)
    }
}

/// Computes the items of a map, as a JSON list.
#[derive(Encode, Decode)]
pub struct ListItems(pub ItemsRequest);

impl Job for ListItems {
    type Output = String;

    const KIND: JobKind = JobKind::ListItems;
    const SUBJECT: &'static str = "computing the items";
    const HELP: &'static str = "iterate over fewer items, or use a nested map";
    /// Above the limit of a list, so that [`ItemsRequest::compute`] refuses a long list first, with
    /// its better message.
    const RESULT_BYTES_MAX: usize = 2 * MAP_ITEMS_BYTES_MAX;
    const HAS_LARGE_RESULT: bool = true;

    fn run(&self, _: &mut Context, blobs: &dyn BlobSource) -> Result<String, Error> {
        compute_items(&self.0, blobs)
    }
}

/// For a retry: the hash of the identity of each item of a map.
#[derive(Encode, Decode)]
pub struct HashItems(pub ItemsRequest);

impl Job for HashItems {
    type Output = Vec<Digest>;

    const KIND: JobKind = JobKind::HashItems;
    const SUBJECT: &'static str = ListItems::SUBJECT;
    const HELP: &'static str = ListItems::HELP;
    const RESULT_BYTES_MAX: usize = MAP_ITEMS_BYTES_MAX;

    fn run(&self, _: &mut Context, blobs: &dyn BlobSource) -> Result<Vec<Digest>, Error> {
        let list = compute_items(&self.0, blobs)?;
        let hash = |item: &str| {
            let identity = data::identity(&Value::from_raw_json(item));
            Digest::of(identity.raw_json().as_bytes())
        };
        Ok(json_list::items(&list).map(hash).collect())
    }
}

fn compute_items(request: &ItemsRequest, blobs: &dyn BlobSource) -> Result<String, Error> {
    request
        .compute(&StoredItems(blobs))
        .map_err(|error| match error {
            ItemsError::Catalog(error) => error,
            other => invalid(&other.to_string()),
        })
}

/// Lays out an encoded graph for the web UI. The cost grows with the product of edges and layers.
#[derive(Encode, Decode)]
pub struct LayOutDiagram {
    pub(crate) graph: Vec<u8>,
    pub(crate) folded: HashSet<String>,
}

impl Job for LayOutDiagram {
    type Output = Diagram;

    const KIND: JobKind = JobKind::LayOutDiagram;
    const SUBJECT: &'static str = "the layout of the diagram";
    const HELP: &'static str = "fold composite steps, or use the timeline";
    /// This is small because the daemon keeps several diagrams in memory.
    const RESULT_BYTES_MAX: usize = 8 << 20;

    fn run(&self, _: &mut Context, _: &dyn BlobSource) -> Result<Diagram, Error> {
        let graph =
            graph::decode(&self.graph).map_err(|error| Error::from_cause(Code::BadGraph, error))?;
        Diagram::for_web_ui(&graph, &self.folded)
    }
}

/// Truncates the reason, which can quote a value of any size.
fn invalid(reason: &str) -> Error {
    Error::new(Code::BadPipeline, truncate_reason(reason))
}
