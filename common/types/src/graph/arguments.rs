//! What a step takes from its scope by name: the arguments in `with`, and the placeholders in its
//! catalog names and `env`.
//!
//! A graph has one task for all items of a map. Binding it to the parameters of one item turns
//! `out/${region}.csv` into `out/eu.csv`.

use std::sync::Arc;

use bincode::{Decode, Encode};
use thiserror::Error;

use super::Task;
use crate::error::sanitize;
use crate::limits::{ARGUMENTS_BYTES_MAX, SUBSTITUTED_BYTES_MAX};
use crate::scope::ValueView;
use crate::template::{Template, TemplateError, TemplateValues, ValueLookup};
use crate::value::Value;

/// One entry of `with`: a literal, or a parameter of the step's scope.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum StepArgument {
    Value { name: String, value: Value },
    Parameter { name: String, from: String },
}

/// A task with the values of one scope.
#[derive(Clone, Debug)]
pub struct BoundTask {
    /// Its catalog names are plain patterns. The values of its `env` are still templates, in which
    /// only the placeholders that need a worker are left.
    pub task: Arc<Task>,
    /// The only parameters that the step sees, if it has `with`.
    pub arguments: Option<ValueView>,
}

/// Why a step cannot start in its scope.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BindError {
    #[error("parameter `{from}` not found (needed for `{name}` in `with`)")]
    NoParameter { name: String, from: String },
    #[error(
        "the values in `with` exceed the limit of {} MiB; pass large data as files",
        ARGUMENTS_BYTES_MAX >> 20
    )]
    TooLarge,
    #[error("cannot substitute `{template}` in `{key}`: {reason}")]
    Template {
        key: &'static str,
        template: String,
        reason: TemplateError,
    },
}

impl BindError {
    /// `key` is the key of the pipeline file that holds the template.
    pub fn in_template(key: &'static str, template: &str, reason: TemplateError) -> Self {
        BindError::Template {
            key,
            template: sanitize(template),
            reason,
        }
    }
}

impl StepArgument {
    pub fn name(&self) -> &str {
        match self {
            StepArgument::Value { name, .. } | StepArgument::Parameter { name, .. } => name,
        }
    }

    /// The parameter that it refers to.
    pub fn source(&self) -> Option<&str> {
        match self {
            StepArgument::Value { .. } => None,
            StepArgument::Parameter { from, .. } => Some(from),
        }
    }

    pub fn resolve(&self, scope: ValueLookup<'_>) -> Result<Value, BindError> {
        match self {
            StepArgument::Value { value, .. } => Ok(value.clone()),
            StepArgument::Parameter { name, from } => {
                scope(from).ok_or_else(|| BindError::NoParameter {
                    name: name.clone(),
                    from: from.clone(),
                })
            }
        }
    }

    /// Resolves all entries of `with`. A value counts towards the size limit once for each name:
    /// the state shares it, but every message and file repeats it.
    pub fn resolve_all(arguments: &[Self], scope: ValueLookup<'_>) -> Result<ValueView, BindError> {
        let mut view = ValueView::default();
        let mut bytes = 0;
        for argument in arguments {
            let value = argument.resolve(scope)?;
            bytes += value.raw_json().len();
            if bytes > ARGUMENTS_BYTES_MAX {
                return Err(BindError::TooLarge);
            }
            // A rank only decides between values of one name, and the names in `with` are distinct.
            let rank = 0;
            view = view.with(&argument.name().into(), rank, value);
        }
        Ok(view)
    }
}

impl Task {
    /// Whether the task has `with` or a placeholder. Otherwise, [`Task::bind`] has nothing to do.
    pub fn needs_binding(&self) -> bool {
        self.arguments.is_some() || self.templates().any(|template| !template.is_plain())
    }

    /// The entry of `with` that has this name.
    pub fn argument(&self, name: &str) -> Option<&StepArgument> {
        let arguments = self.arguments.as_deref()?;
        let index = arguments
            .binary_search_by(|argument| argument.name().cmp(name))
            .ok()?;
        arguments.get(index)
    }

    /// The names that placeholders take from the scope, and not from `with`.
    pub fn substituted_names(&self) -> impl Iterator<Item = &str> {
        let names = self
            .templates()
            .flat_map(Template::placeholders)
            .map(|placeholder| placeholder.name());
        names.filter(|name| self.argument(name).is_none())
    }

    /// All names that the task takes from its scope.
    pub fn referenced_names(&self) -> impl Iterator<Item = &str> {
        let sources = self
            .arguments
            .iter()
            .flatten()
            .filter_map(StepArgument::source);
        sources.chain(self.substituted_names())
    }

    /// Resolves `with` and substitutes the placeholders, which look in `with` before the scope.
    pub fn bind(self: &Arc<Self>, scope: ValueLookup<'_>) -> Result<BoundTask, BindError> {
        let arguments = self
            .arguments
            .as_deref()
            .map(|all| StepArgument::resolve_all(all, scope))
            .transpose()?;
        // With nothing to substitute, share the task instead of copying it for each item.
        if self.templates().all(Template::is_plain) {
            return Ok(BoundTask {
                task: Arc::clone(self),
                arguments,
            });
        }

        let lookup = |name: &str| match arguments.as_ref().and_then(|view| view.get(name)) {
            Some((_, value)) => Some(value.clone()),
            None => scope(name),
        };
        let values = TemplateValues::new(&lookup);
        let mut task = Task::clone(self);
        let mut budget = SUBSTITUTED_BYTES_MAX;
        let patterns = task.catalog.get.iter_mut().chain(&mut task.catalog.put);
        let variables = task.environment.env.iter_mut().map(|(_, value)| value);
        for pattern in patterns.filter(|text| !Template(text).is_plain()) {
            let result = Template(pattern)
                .to_pattern(&values)
                .and_then(|bound| charge(bound, &mut budget));
            *pattern = result.map_err(|error| BindError::in_template("catalog", pattern, error))?;
        }

        for value in variables.filter(|text| !Template(text).is_plain()) {
            let result = self
                .bind_variable(value, &values)
                .and_then(|bound| charge(bound, &mut budget));
            *value = result.map_err(|error| BindError::in_template("env", value, error))?;
        }

        Ok(BoundTask {
            task: Arc::new(task),
            arguments,
        })
    }

    /// Substitutes one value of `env`, or leaves it as it is if only the worker can resolve it.
    fn bind_variable(
        &self,
        text: &str,
        values: &TemplateValues<'_>,
    ) -> Result<String, TemplateError> {
        if let Some(value) = Template(text).to_variable(values)? {
            // The worker reads the result as a template again, and must not expand a `${…}` in it.
            return Ok(Template::escape(&value));
        }
        // If the task has `with`, its worker gets only those parameters, and finds no other name.
        if self.arguments.is_some() {
            for placeholder in Template(text).placeholders() {
                let name = placeholder.name();
                if self.argument(name).is_none() {
                    return Err(TemplateError::NotPassed(name.to_owned()));
                }
            }
        }
        Ok(text.to_owned())
    }

    /// The patterns of the files that an attempt may have found, given its recorded parameters.
    pub fn recorded_input_patterns(&self, recorded: ValueLookup<'_>) -> Vec<String> {
        let recorded = &TemplateValues::new(recorded);
        let patterns = self.catalog.get.iter().chain(&self.catalog.requested);
        patterns
            .filter_map(|text| match Template(text) {
                template if template.is_plain() => Some(text.clone()),
                template => template.to_pattern(recorded).ok(),
            })
            .collect()
    }

    /// The texts that can have placeholders.
    pub fn templates(&self) -> impl Iterator<Item = Template<'_>> {
        let variables = self.environment.env.iter().map(|(_, value)| value);
        self.catalog
            .get
            .iter()
            .chain(&self.catalog.put)
            .chain(variables)
            .map(|text| Template(text))
    }
}

/// Deducts the length of a substituted text from the budget that all templates of a task share.
fn charge(text: String, budget: &mut usize) -> Result<String, TemplateError> {
    *budget = budget
        .checked_sub(text.len())
        .ok_or(TemplateError::TooLong)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Digest;
    use crate::large_value;

    fn scope(name: &str) -> Option<Value> {
        match name {
            "city" => Some(Value::text("Oslo")),
            "rate" => Some(Value::text("${city}")),
            "large" => Some(large_value::reference(Digest::of(b"x"), 20_000)),
            _ => None,
        }
    }

    fn task(with: Option<(&str, &str)>, put: &str, variable: &str) -> Arc<Task> {
        let argument = |(name, from): (&str, &str)| StepArgument::Parameter {
            name: name.into(),
            from: from.into(),
        };
        let mut task = Task {
            arguments: with.map(|from| vec![argument(from)]),
            ..Task::default()
        };
        task.catalog.put.push(put.to_owned());
        task.environment
            .env
            .push(("A".to_owned(), variable.to_owned()));
        Arc::new(task)
    }

    #[test]
    fn placeholders_look_in_with_before_the_scope() {
        let task = task(Some(("rate", "city")), "${rate}/${city}", "${rate}");
        assert_eq!(
            task.referenced_names().collect::<Vec<_>>(),
            ["city", "city"]
        );
        let bound = task.bind(&scope).unwrap();
        assert_eq!(bound.task.catalog.put, ["Oslo/Oslo"]);
        assert_eq!(bound.task.environment.env[0].1, "Oslo");
        assert_eq!(bound.arguments.map(|view| view.count()), Some(1));
    }

    #[test]
    fn the_worker_does_not_substitute_a_value_again() {
        let bound = task(None, "a", "${rate}").bind(&scope).unwrap();
        let variable = Template(&bound.task.environment.env[0].1);
        assert_eq!(
            variable.to_delivered_variable(&scope, &scope).as_deref(),
            Ok("${city}")
        );
    }

    #[test]
    fn a_worker_can_only_substitute_what_the_step_gets() {
        let bind = |with| task(with, "a", "${large}").bind(&scope);
        assert_eq!(bind(None).unwrap().task.environment.env[0].1, "${large}");
        assert!(bind(Some(("large", "large"))).is_ok());
        let reason = TemplateError::NotPassed("large".to_owned());
        let expected = BindError::in_template("env", "${large}", reason);
        assert_eq!(bind(Some(("city", "city"))).unwrap_err(), expected);
    }

    #[test]
    fn a_value_counts_once_for_each_of_its_names() {
        let value = Value::from_raw_json("1".repeat(1 << 20));
        let pass = |count: usize| {
            let argument = |number| StepArgument::Parameter {
                name: format!("x{number}"),
                from: "x".into(),
            };
            let arguments: Vec<_> = (0..count).map(argument).collect();
            StepArgument::resolve_all(&arguments, &|_| Some(value.clone())).err()
        };
        assert_eq!(pass(64), None);
        assert_eq!(pass(65), Some(BindError::TooLarge));
    }
}
