//! The settings of a task as a flat list of fields, by which two versions of it are compared.
//!
//! The cache, `retry`, `reproduce`, `diff`, `deploy` and the run log all read [`Task::fields`], and
//! differ only in the effects that they select.

use serde_json::Value as Json;

use super::Task;
use crate::collections::SortedMap;
use crate::value::Value;

/// What a field of a task can affect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldEffect {
    /// The field determines the result, as `command` does. Its value is part of the cache key.
    Computation,
    /// The field names something that determines the result, such as an image or a secret. The name
    /// is not part of the cache key: the worker must resolve it, and add what it stands for.
    Input,
    /// The field affects the result, but is derived from earlier steps and changes only if they do.
    Inherited,
    /// The field says how the task is executed, which can show in its result: `cpus` sets the number
    /// of threads. It is part of the cache key, but a retry keeps the results from before a change.
    Execution,
    /// The field affects when the task runs and whether it succeeds, but not its result. Guarantee
    /// C23 covers a program that looks up its limits.
    Policy,
    /// The field affects only how the task is recorded, compared or reused.
    Observation,
}

/// One thing that a task sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskField<'t> {
    /// The key in a pipeline file, such as `env`. Internal fields have keys that no file can set.
    pub key: &'static str,
    /// The name inside the key: `MODE` in `env.MODE`.
    pub entry: Option<&'t str>,
    /// The complete value, never shortened for display, because comparisons rely on it.
    pub value: Value,
    pub effect: FieldEffect,
    /// Run logs and the settings of a step leave it out, because it is internal or may be private.
    pub is_hidden: bool,
}

impl FieldEffect {
    /// Whether a change of such a field makes an earlier result of the step outdated.
    pub fn redefines_step(self) -> bool {
        matches!(self, FieldEffect::Computation | FieldEffect::Input)
    }

    /// Whether such a field says how, where or when the step runs, and not what it computes.
    pub fn is_operational(self) -> bool {
        matches!(self, FieldEffect::Execution | FieldEffect::Policy)
    }
}

impl<'t> TaskField<'t> {
    /// `command`, or `env.MODE`.
    pub fn name(&self) -> String {
        match self.entry {
            Some(entry) => format!("{}.{entry}", self.key),
            None => self.key.to_owned(),
        }
    }

    /// The name of the variable, if this is an entry of `env` or `pass_env`.
    pub fn variable(&self) -> Option<&'t str> {
        if matches!(self.key, "env" | "pass_env") {
            self.entry
        } else {
            None
        }
    }
}

impl Task {
    /// The fields that are new or different, and then those that only the earlier task has.
    pub fn changed_fields<'t>(&'t self, earlier: &'t Task) -> Vec<TaskField<'t>> {
        if self == earlier {
            return Vec::new();
        }

        let mut unmatched = SortedMap::new();
        for field in earlier.fields() {
            unmatched.insert((field.key, field.entry), field);
        }

        let mut changed = Vec::new();
        for field in self.fields() {
            let previous = unmatched.remove(&(field.key, field.entry));
            if previous.as_ref() != Some(&field) {
                changed.push(field);
            }
        }
        changed.extend(unmatched.into_values());
        changed
    }
}

/// Collects the result of [`Task::fields`].
#[derive(Default)]
pub(super) struct FieldList<'t>(pub Vec<TaskField<'t>>);

impl<'t> FieldList<'t> {
    /// Adds nothing for null or an empty list. `name` is `KEY` or `KEY.ENTRY`.
    pub fn set(&mut self, effect: FieldEffect, name: &'static str, value: Json) {
        self.0.extend(named_field(effect, name, &value));
    }

    pub fn set_hidden(&mut self, effect: FieldEffect, name: &'static str, value: Json) {
        if let Some(mut field) = named_field(effect, name, &value) {
            field.is_hidden = true;
            self.0.push(field);
        }
    }

    /// For an entry whose name the user chooses.
    pub fn set_entry(
        &mut self,
        effect: FieldEffect,
        key: &'static str,
        entry: &'t str,
        value: Value,
    ) {
        self.0.push(TaskField {
            key,
            entry: Some(entry),
            value,
            effect,
            is_hidden: false,
        });
    }
}

fn named_field<'t>(effect: FieldEffect, name: &'static str, value: &Json) -> Option<TaskField<'t>> {
    if is_unset(value) {
        return None;
    }

    let (key, entry) = match name.split_once('.') {
        Some((key, entry)) => (key, Some(entry)),
        None => (name, None),
    };
    Some(TaskField {
        key,
        entry,
        value: Value::from_json(value),
        effect,
        is_hidden: false,
    })
}

/// An object without its members that are null, empty lists or empty texts.
pub(super) fn without_unset(mut object: Json) -> Json {
    if let Json::Object(members) = &mut object {
        members.retain(|_, value| !is_unset(value) && value.as_str() != Some(""));
    }
    object
}

fn is_unset(value: &Json) -> bool {
    value.is_null() || value.as_array().is_some_and(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use super::FieldEffect::{Computation, Execution, Inherited, Input, Observation, Policy};
    use super::*;
    use crate::code_identity::PINNED_IMAGE_VARIABLE;
    use crate::graph::{
        Backoff, CachePolicy, Function, PollPolicy, ProcessReuse, PythonEnvironment,
        PythonFunction, Return, ReturnKind, SecretSource, StepArgument, TaskCommand,
        ValueConversion,
    };
    use crate::time::Span;

    fn original() -> Task {
        let mut task = Task {
            function: Function::Process(TaskCommand::Python(PythonFunction::default())),
            returns: vec![Return::named("rows")],
            ..Task::default()
        };
        task.catalog.get = texts(&["a", "b"]);
        task.secrets.names = texts(&["TOKEN"]);
        task.environment.executor = "exec:nice".parse().ok();
        task
    }

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(ToString::to_string).collect()
    }

    fn function(task: &mut Task) -> &mut PythonFunction {
        match &mut task.function {
            Function::Process(TaskCommand::Python(function)) => function,
            other => panic!("{other:?} is not a Python function"),
        }
    }

    /// The edit changes exactly this field, and so does undoing it.
    #[track_caller]
    fn check(name: &str, effect: FieldEffect, edit: impl FnOnce(&mut Task)) {
        let original = original();
        let mut edited = original.clone();
        edit(&mut edited);

        for [earlier, task] in [[&original, &edited], [&edited, &original]] {
            let changed = task.changed_fields(earlier);
            let changed = changed.iter().map(|field| (field.name(), field.effect));
            assert_eq!(Vec::from_iter(changed), [(name.to_owned(), effect)]);
        }
    }

    #[test]
    fn what_a_task_runs_is_its_computation() {
        check("command", Computation, |task| {
            function(task).path = "steps.fit".into();
        });
        check("interpreter", Computation, |task| {
            function(task).interpreter = Some(".venv".into());
        });
        check("convert_values", Computation, |task| {
            function(task).conversion = ValueConversion::All;
        });
        check("warm", Computation, |task| function(task).cold_start = true);
        check("warm", Computation, |task| {
            function(task).warm_modules = vec!["torch".into()];
        });
        check("executor", Computation, |task| {
            task.environment.executor = None;
        });
        check("executor.config", Computation, |task| {
            task.environment.executor = r#"exec:nice {"level": null}"#.parse().ok();
        });
        check("env.MODE", Computation, |task| {
            task.environment.env = vec![("MODE".into(), String::new())];
        });
        check("returns", Computation, |task| {
            task.returns[0].kind = ReturnKind::Json;
        });
        check("catalog.get", Computation, |task| {
            task.catalog.get = texts(&["a, b"]);
        });
        check("catalog.store_copy", Computation, |task| {
            task.catalog.is_hash_only = true;
        });
    }

    #[test]
    fn what_a_worker_resolves_is_an_input() {
        check("with", Input, |task| task.arguments = Some(Vec::new()));
        check("container", Input, |task| {
            task.environment.container = Some("tools:1".into());
        });
        check("python", Input, |task| {
            task.environment.python = Some(PythonEnvironment::default());
        });
        check("secrets", Input, |task| task.secrets.names.clear());
        check("secrets.source", Input, |task| {
            let file = ".env".to_owned();
            task.secrets.source = SecretSource::Dotenv { file };
        });
        check("python_values", Inherited, |task| {
            function(task).python_values = texts(&["model"]);
        });
    }

    #[test]
    fn scheduling_and_observation_do_not_redefine_a_step() {
        let second = Span::from_secs(1);
        check("retry", Policy, |task| task.max_attempts = 2);
        check("retry.backoff", Policy, |task| {
            task.backoff = Some(Backoff {
                initial: second,
                max: second,
            });
        });
        check("poll.every", Policy, |task| {
            task.poll = Some(PollPolicy {
                every: second,
                timeout: None,
            });
        });
        check("resources.gpus", Execution, |task| {
            task.placement.amounts = vec![("gpus".into(), 1)];
        });
        check("pool", Policy, |task| task.pool = Some("db".into()));
        check("reuse", Execution, |task| {
            function(task).reuse = ProcessReuse::Always
        });
        check("concurrency", Execution, |task| {
            function(task).concurrency = Some(2)
        });
        check("cache", Observation, |task| {
            task.cache = Some(CachePolicy::default());
        });
    }

    #[test]
    fn a_pinned_image_and_the_secrets_of_other_steps_are_no_change() {
        let mut task = original();
        task.secrets.masked = texts(&["OTHER"]);
        task.environment.env = vec![(PINNED_IMAGE_VARIABLE.into(), "sha256:1".into())];
        assert_eq!(task.fields(), original().fields());
    }

    #[test]
    fn a_literal_argument_differs_from_a_reference() {
        let passing = |argument| Task {
            arguments: Some(vec![argument]),
            ..Task::default()
        };
        let literal = passing(StepArgument::Value {
            name: "n".into(),
            value: Value::text("$size"),
        });
        let reference = passing(StepArgument::Parameter {
            name: "n".into(),
            from: "size".into(),
        });

        let changed = literal.changed_fields(&reference);
        assert_eq!(changed.len(), 1);
        assert_eq!(changed[0].name(), "with.n");
        assert_eq!(changed[0].value, Value::text("$$size"));
    }
}
