//! Composite steps: their modes and branches.
//!
//! A composite contains other steps. Its branches are the groups of steps inside it, and its mode
//! says how they run: once per item, in parallel, in a loop, and so on. The readers below read
//! their keys first and apply `?` afterwards, so that one error does not hide the others.

use std::collections::HashMap;

use dagmar_types::graph::{
    Branch, CompositeMode, SectionDefaults, StepArgument, Task, check_step_name,
};
use dagmar_types::ids::SectionNo;
use dagmar_types::limits::LOOP_ITERATIONS_MAX;
use dagmar_types::value::Value;

use super::defaults::{Defaults, min_time_limit};
use super::field_reader::{Field, Fields};
use super::parameter::check_parameter_name;
use super::{
    BodySpec, CompositeSpec, SectionSpec, StepKind, StepSpec, arguments, command, key_tables,
    map_items, pipeline,
};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::nested_pipelines;
use crate::source::Spanned;
use crate::suggest::did_you_mean;

pub(super) struct CompositeReader<'r, 't> {
    pub(crate) name: Spanned<&'t str>,
    /// The `type` of the step, which the caller has checked to be that of a composite.
    pub(crate) kind: &'static str,
    pub(crate) fields: &'r Fields<'t>,
    pub(crate) defaults: &'r Defaults<'t>,
}

pub(super) fn read<'t>(step: &CompositeReader<'_, 't>, report: &mut Report<'_>) -> StepKind<'t> {
    let spec = match step.kind {
        "map" => step.read_map(report),
        "parallel" => step.read_parallel(report),
        "dag" => step.read_file(report),
        "section" => step.read_section(report),
        "conditional" => step.read_conditional(report),
        _ => step.read_loop(report),
    };

    let fail_fast = step.fields.boolean("fail_fast", report);
    let Some(mut spec) = spec else {
        return StepKind::Invalid;
    };
    spec.composite.fail_fast = fail_fast == Some(true);
    StepKind::Composite(Box::new(spec))
}

/// See [`CompositeSpec::composite`].
const FIRST_BODY: SectionNo = SectionNo(0);

impl<'t> CompositeReader<'_, 't> {
    fn read_map(&self, report: &mut Report<'_>) -> Option<CompositeSpec<'t>> {
        let items = map_items::read(self, report);
        let branch = self.required("branch", report);
        let index_as = self
            .fields
            .get("index_as")
            .and_then(|field| read_parameter_name(field, report));
        map_items::reject_duplicate_names(self.fields, report);
        let allowance = map_items::read_allowance(self.fields, report);
        let max_parallel = self.max_parallel(report);
        let reducer = self
            .fields
            .get("reducer")
            .and_then(|field| self.reducer(field, report));
        let body = branch.and_then(|branch| self.body(branch, report));
        let (items, sources) = items?;
        let mode = CompositeMode::Map {
            body: FIRST_BODY,
            items,
            index_as: index_as.map(|index| index.value.to_owned()),
            max_parallel,
            reducer: reducer.is_some().then_some(SectionNo(1)),
            allowance,
        };
        let bodies = std::iter::once(body?).chain(reducer).collect();
        Some(CompositeSpec {
            sources,
            ..CompositeSpec::new(mode, bodies)
        })
    }

    /// The single-step section that reduces the lists of a map.
    fn reducer(&self, field: Field<'t>, report: &mut Report<'_>) -> Option<BodySpec<'t>> {
        let defaults = self.defaults;
        let function = command::read_reducer(field, defaults, report)?;
        let mut environment = defaults.environment.clone();
        // A container uses the Python of its image.
        if environment.container.is_some() {
            environment.python = None;
        }
        let configuration = report.configuration.clone();
        configuration.apply_containers(&mut environment, None, report);

        let task = Task {
            function,
            environment,
            cache: defaults.caching.cache.clone(),
            trace: defaults.caching.trace,
            ..Task::default()
        };
        let span = field.key.span;
        let kind = StepKind::Task(Box::new(task));
        let name = Spanned {
            value: "reducer",
            span,
        };
        let step = StepSpec::new(name, kind);
        let section = SectionSpec {
            span,
            start_at: None,
            steps: vec![step],
            fail_fast: false,
        };
        Some(BodySpec::Section(section))
    }

    fn read_parallel(&self, report: &mut Report<'_>) -> Option<CompositeSpec<'t>> {
        let max_parallel = self.max_parallel(report);
        let (branches, bodies) = self.branches(report)?;
        let mode = CompositeMode::Parallel {
            branches,
            max_parallel,
        };
        Some(CompositeSpec::new(mode, bodies))
    }

    /// A nested pipeline file.
    fn read_file(&self, report: &mut Report<'_>) -> Option<CompositeSpec<'t>> {
        let path = self.required("dag_definition", report)?.text(report)?;
        let arguments = self.arguments(report);
        let mut graph = nested_pipelines::compile(path, &self.defaults.caching, report)?;
        // Only the outermost pipeline has a limit for the run. That of a nested file caps each of
        // its tasks instead.
        let limit = min_time_limit(graph.time_limit.take(), self.defaults.time_limit);
        for task in &mut graph.tasks {
            task.time_limit = min_time_limit(task.time_limit, limit);
        }
        Some(nested(BodySpec::File(Box::new(graph)), arguments))
    }

    /// A section that is defined under `sections`, or generated by an earlier step.
    fn read_section(&self, report: &mut Report<'_>) -> Option<CompositeSpec<'t>> {
        match self.fields.get("from") {
            Some(from) => self.read_dynamic_section(from, report),
            None => self.read_named_section(report),
        }
    }

    fn read_dynamic_section(
        &self,
        from: Field<'t>,
        report: &mut Report<'_>,
    ) -> Option<CompositeSpec<'t>> {
        let arguments = self.arguments(report);
        if let Some(name) = self.fields.get("use") {
            let message = "`use` and `from` cannot be combined";
            report
                .error(DiagnosticCode::SynonymousKeys, from.key.span, message)
                .note(name.key.span, "`use` is set here")
                .help("remove one of them");
            return None;
        }

        let parameter = read_parameter_name(from, report)?.value.to_owned();
        let mut defaults = SectionDefaults {
            data_folder: report.configuration.data_folder.clone(),
            secrets: self.defaults.secrets.clone(),
            executor: report.configuration.executor_plugin().cloned(),
            caching: self.defaults.caching.clone(),
            ..SectionDefaults::default()
        };
        defaults.values.conversion = self.defaults.conversion;
        defaults.project.packages_file = report.packages_file.clone();

        let mode = CompositeMode::Dynamic {
            parameter,
            arguments,
            defaults,
            has_calls: self.fields.boolean("calls", report).unwrap_or(false),
            sections: Vec::new(),
        };
        Some(CompositeSpec::new(mode, Vec::new()))
    }

    fn read_named_section(&self, report: &mut Report<'_>) -> Option<CompositeSpec<'t>> {
        if let Some(calls) = self.fields.get("calls") {
            report
                .error(
                    DiagnosticCode::Calls,
                    calls.key.span,
                    "`calls` needs `from`",
                )
                .help("remove `calls`");
        }
        let name = self.required("use", report)?.text(report)?;
        let arguments = self.arguments(report);
        let sections = self.defaults.sections;
        let found = sections.and_then(|all| all.get(name.value));
        let Some((key, value)) = found else {
            let message = format!("unknown section `{}`", sanitize(name.value));
            let known = sections
                .into_iter()
                .flat_map(|all| all.iter().map(|(key, _)| key.value));
            let help = did_you_mean(name.value, known)
                .unwrap_or("define it under the top-level key `sections`".to_owned());
            report
                .error(DiagnosticCode::UnknownStep, name.span, message)
                .help(help);
            return None;
        };

        if self.defaults.section_stack.contains(&key.value) {
            let message = format!("section `{}` uses itself", sanitize(key.value));
            report.error(DiagnosticCode::Cycle, name.span, message);
            return None;
        }

        let mut defaults = self.defaults.clone();
        defaults.section_stack.push(key.value);
        let body = CompositeReader {
            defaults: &defaults,
            ..*self
        }
        .body(Field { key, value }, report)?;
        Some(nested(body, arguments))
    }

    fn read_conditional(&self, report: &mut Report<'_>) -> Option<CompositeSpec<'t>> {
        let parameter = self
            .required("parameter", report)
            .and_then(|field| read_parameter_name(field, report));
        let branches = self.branches(report);
        let default = self
            .fields
            .non_empty("default")
            .map(|field| self.body(field, report));
        let parameter = parameter?.value.to_owned();
        let (mut branches, mut bodies) = branches?;
        reject_ambiguous_branches(&branches, self.fields, report);
        let has_default = default.is_some();
        if let Some(body) = default {
            branches.push(Branch {
                name: "default".to_owned(),
                body: SectionNo(bodies.len() as u32),
            });
            bodies.push(body?);
        }

        let mode = CompositeMode::Conditional {
            parameter,
            branches,
            has_default,
        };
        Some(CompositeSpec::new(mode, bodies))
    }

    fn read_loop(&self, report: &mut Report<'_>) -> Option<CompositeSpec<'t>> {
        let max = self
            .required("max_iterations", report)
            .and_then(|field| field.unsigned(1, LOOP_ITERATIONS_MAX.into(), report));
        let body = self
            .required("branch", report)
            .and_then(|field| self.body(field, report));
        let mut parameter = |key: &str| {
            let field = self.fields.non_empty(key);
            field.and_then(|field| read_parameter_name(field, report))
        };
        let break_on = parameter("break_on");
        let index_as = parameter("index_as");
        let mode = CompositeMode::Loop {
            body: FIRST_BODY,
            max_iterations: max? as u32,
            break_on: break_on.map(|name| name.value.to_owned()),
            index_as: index_as.map(|name| name.value.to_owned()),
        };
        Some(CompositeSpec::new(mode, vec![body?]))
    }

    pub fn required(&self, key: &str, report: &mut Report<'_>) -> Option<Field<'t>> {
        let owner = format!("{} step `{}`", self.kind, sanitize(self.name.value));
        let span = self.name.span;
        self.fields.required(key, &owner, span, None, report)
    }

    fn max_parallel(&self, report: &mut Report<'_>) -> Option<u32> {
        let field = self.fields.get("max_parallel")?;
        field
            .unsigned(1, u64::from(u32::MAX), report)
            .map(|max| max as u32)
    }

    /// Reads the graph under a key such as `branch`.
    fn body(&self, branch: Field<'t>, report: &mut Report<'_>) -> Option<BodySpec<'t>> {
        let body = Fields::read(branch.map(report)?, key_tables::SECTION, "a branch", report);
        let limit = body.either("time_limit", "max_time", report);
        let defaults = self
            .defaults
            .with_time_limit(limit.and_then(|field| field.duration(report)));
        let section = pipeline::read_section(branch.key.span, &body, &defaults, report);
        section.map(BodySpec::Section)
    }

    fn branches(&self, report: &mut Report<'_>) -> Option<(Vec<Branch>, Vec<BodySpec<'t>>)> {
        let field = self.required("branches", report)?;
        let map = field.map(report)?;
        if map.is_empty() {
            report.error(DiagnosticCode::Empty, field.key.span, "`branches` is empty");
            return None;
        }

        let mut branches = Vec::with_capacity(map.len());
        let mut bodies = Vec::with_capacity(map.len());
        for (name, value) in map.iter().filter(|(name, _)| !name.value.starts_with("x-")) {
            if check_step_name(name.value).is_err() {
                let help = "branch names cannot contain `.`, `%` or control characters";
                report.invalid(DiagnosticCode::StepName, "branch name", name, help);
            }
            branches.push(Branch {
                name: name.value.to_owned(),
                body: SectionNo(bodies.len() as u32),
            });
            // Keep reading after an invalid body, to report the errors of the remaining ones.
            bodies.extend(self.body(Field { key: name, value }, report));
        }
        (bodies.len() == branches.len()).then_some((branches, bodies))
    }

    fn arguments(&self, report: &mut Report<'_>) -> Vec<StepArgument> {
        arguments::read(self.fields, report).unwrap_or_default()
    }
}

fn nested(body: BodySpec<'_>, arguments: Vec<StepArgument>) -> CompositeSpec<'_> {
    let mode = CompositeMode::Nested {
        body: FIRST_BODY,
        arguments,
    };
    CompositeSpec::new(mode, vec![body])
}

pub(super) fn read_parameter_name<'t>(
    field: Field<'t>,
    report: &mut Report<'_>,
) -> Option<Spanned<&'t str>> {
    let name = field.text(report)?;
    check_parameter_name(name, report).then_some(name)
}

/// Rejects two branches that match the same value, such as `True` and `true`.
fn reject_ambiguous_branches(branches: &[Branch], fields: &Fields<'_>, report: &mut Report<'_>) {
    // Only the mapping has the spans of the names. Its `x-` keys are not branches.
    let map = fields.get("branches").and_then(|field| field.map(report));
    let mut first_seen: HashMap<String, Spanned<&str>> = HashMap::new();
    for (name, _) in map.into_iter().flat_map(|map| map.iter()) {
        let is_branch = branches.iter().any(|branch| branch.name == name.value);
        let first = *first_seen
            .entry(normalize_branch_name(name.value))
            .or_insert(name);
        if !is_branch || first.value == name.value {
            continue;
        }

        let first_name = sanitize(first.value);
        let second_name = sanitize(name.value);
        let message = format!("branches `{first_name}` and `{second_name}` match the same value");
        report
            .error(DiagnosticCode::DuplicateKey, name.span, message)
            .note(first.span, "first defined here")
            .help("remove one of them");
    }
}

/// The normalized value that a branch name matches.
fn normalize_branch_name(name: &str) -> String {
    match name {
        "True" => "true".to_owned(),
        "False" => "false".to_owned(),
        "None" => "null".to_owned(),
        name if name.starts_with('"') => {
            let text = Value::parse(name).ok().and_then(|value| value.as_text());
            text.unwrap_or_else(|| name.to_owned())
        }
        name => name.to_owned(),
    }
}
