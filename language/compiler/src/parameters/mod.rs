//! The initial parameters of a run. Precedence, lowest first: defaults, file, an earlier run,
//! environment, arguments.

mod given;
mod given_data;
mod sources;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{Parameter, SCHEDULED_TIME_PARAMETER};
use dagmar_types::parameter;
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::reference::{self, ResultReference};
use dagmar_types::value::Value;
use serde_json::{Map, Value as Json};

pub use self::given::GivenValue;
pub(crate) use self::given::given_values;
pub use self::given_data::GivenData;
use crate::diagnostic::{DiagnosticCode, Diagnostics, Report, sanitize};
use crate::source::SourceLocation;
use crate::spec::{check_choice, describe_kind};
use crate::suggest::did_you_mean;

/// The declared parameters of a pipeline.
#[derive(Clone, Debug, Default)]
pub struct ParameterDeclarations {
    pub parameters: Vec<Parameter>,
    /// The location of each declaration; empty if unknown.
    pub(crate) locations: Vec<SourceLocation>,
    /// Whether undeclared names are reported. False if errors in the file may hide declarations.
    pub(crate) is_exhaustive: bool,
}

impl ParameterDeclarations {
    /// The declarations of a compiled graph. They are not marked as exhaustive, so it is up to the
    /// caller to report values for undeclared names.
    pub fn of_graph(graph: &dagmar_types::graph::Graph) -> Self {
        ParameterDeclarations {
            parameters: graph.parameters.clone(),
            ..Self::default()
        }
    }
}

/// The values that a user gave for one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct ParameterSources<'a> {
    /// Name and text of a parameters file, in YAML or JSON.
    pub file: Option<(&'a str, &'a str)>,
    /// The environment of the process; variables that are not parameters are ignored.
    pub environment: &'a [(String, String)],
    /// The values of an earlier run. They override only the file, and cannot name data to read.
    pub inherited: &'a [(Arc<str>, Value)],
    /// Arguments `name=value`.
    pub arguments: &'a [String],
    /// Values from the file, the environment and the arguments that a Python pipeline has already
    /// converted to its own types. Those three sources are ignored for these names.
    pub converted: Option<&'a Map<String, Json>>,
    /// Whether an argument for an undeclared parameter is an error.
    pub rejects_undeclared: bool,
    /// Whether the values are for later runs, when nobody would see a warning about a misspelt name.
    pub is_unattended: bool,
    /// Values from a program, which keep their types.
    pub values: Option<&'a Map<String, Json>>,
    /// Whether missing values may be supplied later, when a run starts.
    pub allows_missing: bool,
}

/// The result of merging all values.
#[derive(Clone, Debug)]
pub struct InitialParameters {
    /// Sorted by name; None if there are errors.
    pub values: Option<Vec<(Arc<str>, Value)>>,
    pub diagnostics: Diagnostics,
}

pub fn initial_values(
    declarations: &ParameterDeclarations,
    inputs: &ParameterSources<'_>,
) -> InitialParameters {
    let declared = &DeclarationIndex::new(declarations, inputs);
    let (file_name, file_text) = inputs.file.unwrap_or_default();
    let mut report = Report::new(file_name, file_text);

    let mut values: SortedMap<Arc<str>, Value> = SortedMap::new();
    for parameter in &declarations.parameters {
        if let Some(default) = &parameter.default {
            values.insert(parameter.name.as_str().into(), default.clone());
        }
    }

    if inputs.file.is_some() {
        sources::from_file(file_text, declared, &mut values, &mut report);
    }

    sources::from_earlier_run(inputs.inherited, declared, &mut values, &mut report);
    sources::from_environment(inputs.environment, declared, &mut values, &mut report);
    sources::from_arguments(inputs.arguments, declared, &mut values, &mut report);
    sources::from_program(inputs.converted, declared, &mut values, &mut report);
    sources::from_program(inputs.values, declared, &mut values, &mut report);

    declared.check_bounds(&values, &mut report);
    declared.check_choices(&values, &mut report);
    declared.check_references(&values, &mut report);
    // A parameter with an invalid value is not also reported as missing.
    if !report.has_errors() && !inputs.allows_missing {
        declared.check_missing(&values, &mut report);
    }

    let is_valid = !report.has_errors();
    InitialParameters {
        values: is_valid.then(|| values.into_iter().collect()),
        diagnostics: report.finish(),
    }
}

/// The declarations by name, together with the inputs that are checked against them.
struct DeclarationIndex<'a> {
    parameters: &'a [Parameter],
    locations: &'a [SourceLocation],
    is_exhaustive: bool,
    positions: HashMap<&'a str, usize>,
    inputs: &'a ParameterSources<'a>,
}

impl<'a> DeclarationIndex<'a> {
    fn new(declarations: &'a ParameterDeclarations, inputs: &'a ParameterSources<'a>) -> Self {
        let positions = declarations
            .parameters
            .iter()
            .enumerate()
            .map(|(position, parameter)| (parameter.name.as_str(), position))
            .collect();
        DeclarationIndex {
            parameters: &declarations.parameters,
            locations: &declarations.locations,
            is_exhaustive: declarations.is_exhaustive,
            positions,
            inputs,
        }
    }

    fn find(&self, name: &str) -> Option<&'a Parameter> {
        self.positions
            .get(name)
            .map(|position| &self.parameters[*position])
    }

    /// The type that a given value must have. It is `Any` for an undeclared name, and for the
    /// parameters of a partition, which the partition's calendar parses later.
    fn kind_of(&self, name: &str) -> ParameterKind {
        let Some(parameter) = self.find(name) else {
            return ParameterKind::Any;
        };
        let belongs_to_partition = parameter.is_bound && name != SCHEDULED_TIME_PARAMETER;
        if belongs_to_partition {
            ParameterKind::Any
        } else {
            parameter.kind
        }
    }

    /// For the start or the end of a partition, such as `day_end`, the parameter from which it follows.
    fn period_of_bound<'n>(&self, name: &'n str) -> Option<&'n str> {
        let period = name.strip_suffix("_start").or(name.strip_suffix("_end"))?;
        let is_bound = |name| self.find(name).is_some_and(|found| found.is_bound);
        (is_bound(name) && is_bound(period)).then_some(period)
    }

    /// Whether `-p` or a program sets the parameter, overriding the environment and an earlier run.
    fn is_set_by_caller(&self, name: &str) -> bool {
        let inputs = self.inputs;
        let mut arguments = inputs
            .arguments
            .iter()
            .filter_map(|argument| argument.split_once('='));
        arguments.any(|(given, _)| given == name)
            || inputs
                .values
                .is_some_and(|values| values.contains_key(name))
    }

    fn is_converted(&self, name: &str) -> bool {
        self.inputs
            .converted
            .is_some_and(|converted| converted.contains_key(name))
    }

    /// Reports a name that the pipeline does not declare. A pipeline without declarations accepts
    /// any name, unless `rejects_undeclared` is set.
    fn check_declared(&self, name: &str, report: &mut Report<'_>) {
        if !self.is_exhaustive || self.find(name).is_some() {
            return;
        }
        let names: Vec<&str> = self
            .parameters
            .iter()
            .map(|parameter| parameter.name.as_str())
            .filter(|name| !parameter::is_hidden(name))
            .collect();
        let suggestion = did_you_mean(name, names.iter().copied());
        let is_declared_by_user =
            |declared: &Parameter| !declared.is_implicit && !parameter::is_hidden(&declared.name);
        let declares_any = self.parameters.iter().any(is_declared_by_user);
        if self.inputs.rejects_undeclared || (self.inputs.is_unattended && declares_any) {
            let message = format!("the pipeline has no parameter {name}");
            let all = (!names.is_empty()).then(|| format!("its parameters: {}", names.join(", ")));
            report
                .error(DiagnosticCode::ParameterArgument, None, message)
                .help_if(suggestion.or(all));
        } else if declares_any {
            let message = format!("parameter {name} is not declared in the pipeline");
            report
                .warning(DiagnosticCode::UndeclaredParameter, None, message)
                .help_if(suggestion);
        }
    }

    fn check_bounds(&self, values: &SortedMap<Arc<str>, Value>, report: &mut Report<'_>) {
        for name in values.keys() {
            if let Some(period) = self.period_of_bound(name) {
                let message = format!(
                    "{name} cannot be set, because it follows from {period}; set {period} instead"
                );
                report.error(DiagnosticCode::ParameterArgument, None, message);
            }
        }
    }

    fn check_choices(&self, values: &SortedMap<Arc<str>, Value>, report: &mut Report<'_>) {
        for Parameter { name, choices, .. } in self.parameters {
            if let Some(value) = values.get(name.as_str())
                && let Some(problem) = check_choice(choices, value)
            {
                let declaration = self.describe_declaration(name);
                let message = format!("parameter {name} {problem}{declaration}");
                report.error(DiagnosticCode::ParameterType, None, message);
            }
        }
    }

    /// Checks the references that were given. Those in defaults are checked with the pipeline.
    fn check_references(&self, values: &SortedMap<Arc<str>, Value>, report: &mut Report<'_>) {
        for (name, value) in values {
            let default = self.find(name).and_then(|found| found.default.as_ref());
            if reference::is_reference(value)
                && default != Some(value)
                && let Err(invalid) = ResultReference::from_value(value)
            {
                let message = format!("parameter {name}: {invalid}");
                report
                    .error(DiagnosticCode::ParameterType, None, message)
                    .help("for a text that starts with `ref:`, write `ref::`");
            }
        }
    }

    fn check_missing(&self, values: &SortedMap<Arc<str>, Value>, report: &mut Report<'_>) {
        for parameter in self.parameters {
            let name = &parameter.name;
            if parameter.is_bound || values.contains_key(name.as_str()) {
                continue;
            }

            let declaration = self.describe_declaration(name);
            let message = format!("missing value for parameter {name}{declaration}");
            let help = match parameter.choices.first() {
                // This is the key of a partition, which cannot have a default.
                Some(key) if parameter.is_implicit => {
                    format!("pass one of its keys, as in `-p {name}={}`", key.unquoted())
                }
                _ => format!("pass `-p {name}=…`, or declare a default"),
            };
            report
                .error(DiagnosticCode::MissingParameter, None, message)
                .help(help);
        }
    }

    /// A remark on the declaration: ` (declared at pipeline.yaml:4, default 4)`
    fn describe_declaration(&self, name: &str) -> String {
        let Some(position) = self.positions.get(name).copied() else {
            return String::new();
        };
        let location = self
            .locations
            .get(position)
            .map(|location| format!("declared at {}:{}", location.file, location.line));
        let default = self.parameters[position]
            .default
            .as_ref()
            .map(|value| format!("default {}", sanitize(value.raw_json())));
        let details: Vec<_> = location.into_iter().chain(default).collect();
        if details.is_empty() {
            String::new()
        } else {
            format!(" ({})", details.join(", "))
        }
    }

    /// `parameter n must be an integer, found "abc" (declared at pipeline.yaml:4, default 4)`
    fn mismatch_message(&self, name: &str, found: &str) -> String {
        let expected = describe_kind(self.kind_of(name));
        let location = self.describe_declaration(name);
        format!("parameter {name} must be {expected}, found {found}{location}")
    }
}
