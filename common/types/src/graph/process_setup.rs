//! Decides which trials can share a resident process.
//!
//! A resident process takes some settings from its first trial and cannot change them later, such
//! as its interpreter and the arguments of a constructor. They make up its setup.
//!
//! A worker runs trials in one process only if their setups are equal. The scheduler groups trials
//! with `concurrency` in the same way. Otherwise it would charge one GPU for `Ask(model="a")` and
//! `Ask(model="b")`, which need one each.

use std::cell::LazyCell;

use super::{
    Function, Placement, PythonFunction, StepArgument, Task, TaskCommand, TaskEnvironment,
    encode_task,
};
use crate::collections::SortedMap;
use crate::encoding::encode_into;
use crate::ids::Digest;
use crate::python_objects::EXPRESSION_KEY;
use crate::value::Value;

/// Marks the entries of `with` that are arguments of a constructor. This name and the next must
/// match `sdk/python/src/dagmar/runtime/calls.py`.
const CONSTRUCTOR_PREFIX: &str = "_init_";
/// The entry of `with` that holds a function which is passed by value.
const FUNCTION_ARGUMENT: &str = "_function";

impl Task {
    /// Encodes the setup, so that two trials of a run have equal bytes if one process can serve
    /// both. Every replica computes the same bytes. `value_of` looks up an argument of the trial.
    ///
    /// `env` is left out, and the caller must compare it. The items of a step share a process even
    /// if placeholders in `env` give them different values, and the placeholders may already have
    /// been replaced in this task.
    pub fn process_setup<'a>(
        &self,
        code: Option<Digest>,
        value_of: impl Fn(&str) -> Option<&'a Value>,
    ) -> Vec<u8> {
        let mut bytes = Vec::new();
        let settings = encode_task(&self.process_settings());
        encode_into(
            &(settings, code, self.arguments_loaded_once(value_of)),
            &mut bytes,
        );
        bytes
    }

    /// The JSON of the constructor's arguments, of a function that is passed by value, and of the
    /// values from which these are computed.
    pub fn arguments_loaded_once<'a>(
        &self,
        value_of: impl Fn(&str) -> Option<&'a Value>,
    ) -> SortedMap<&str, &'a str> {
        let names = self.arguments.iter().flatten().map(StepArgument::name);
        let mut pending = Vec::from_iter(names.clone());
        pending.retain(|name| name.starts_with(CONSTRUCTOR_PREFIX) || *name == FUNCTION_ARGUMENT);

        // The names as JSON spells them, which may be with escapes.
        let by_spelling = LazyCell::new(|| {
            let spell = |name: &str| Value::text(name).raw_json().trim_matches('"').to_owned();
            SortedMap::from_iter(names.map(|name| (spell(name), name)))
        });

        let mut found = SortedMap::new();
        while let Some(name) = pending.pop() {
            let Some(json) = value_of(name).map(Value::raw_json) else {
                continue;
            };
            let is_new = found.insert(name, json).is_none();
            if is_new && json.contains(EXPRESSION_KEY) {
                // Any string in an expression may be the name of another argument.
                for text in json.split('"') {
                    pending.extend(by_spelling.get(text).copied());
                }
            }
        }
        found
    }

    /// The task with only the fields that a resident process keeps for life.
    ///
    /// These fields cannot be derived from the effects in [`Self::fields`]. For example,
    /// `memory` does not affect a result, but a process keeps its limit for life. `returns`
    /// does affect the result, but is sent with each call.
    ///
    /// No pattern has `..`, so that a new field does not compile until it is considered here.
    fn process_settings(&self) -> Task {
        let Task {
            function,
            resources,
            placement,
            environment,
            secrets,
            // Only the values of `arguments_loaded_once` count.
            arguments: _,
            // These count only through `is_traced`.
            cache: _,
            trace: _,
            // An exclusive task has no resident process.
            guarantees: _,
            mutex: _,
            // These apply to each trial separately.
            max_attempts: _,
            retry_on: _,
            backoff: _,
            time_limit: _,
            pool: _,
            returns: _,
            catalog: _,
            varies: _,
            replay: _,
            poll: _,
            attached_streams: _,
        } = self;

        Task {
            function: match function {
                Function::Process(TaskCommand::Python(function)) => {
                    Function::Process(TaskCommand::Python(function.process_settings()))
                }
                other => other.clone(),
            },
            resources: *resources,
            placement: placement.process_settings(),
            environment: environment.process_settings(),
            secrets: secrets.clone(),
            trace: self.is_traced(),
            ..Task::default()
        }
    }
}

impl Placement {
    fn process_settings(&self) -> Placement {
        let Placement {
            amounts,
            // These only decide where and when a trial is leased.
            requires: _,
            priority: _,
            // A task with ranks has no resident process.
            nodes: _,
        } = self;
        Placement {
            amounts: amounts.clone(),
            ..Placement::default()
        }
    }
}

impl TaskEnvironment {
    fn process_settings(&self) -> TaskEnvironment {
        let TaskEnvironment {
            python,
            working_dir,
            pass_env,
            base_dir,
            // Placeholders differ between items; see `process_setup`.
            env: _,
            // A task with either has no resident process.
            container: _,
            executor: _,
            // These need a container.
            mounts: _,
            registry_credentials: _,
        } = self;
        TaskEnvironment {
            python: python.clone(),
            working_dir: working_dir.clone(),
            pass_env: pass_env.clone(),
            base_dir: base_dir.clone(),
            ..TaskEnvironment::default()
        }
    }
}

impl PythonFunction {
    fn process_settings(&self) -> PythonFunction {
        PythonFunction {
            path: self.path.clone(),
            interpreter: self.interpreter.clone(),
            import_as: self.import_as.clone(),
            conversion: self.conversion,
            concurrency: self.concurrency,
            reuse: self.reuse,
            is_reducer: self.is_reducer,
            // A step with `warm: false` must not get a process that was forked for another step.
            cold_start: self.cold_start,
            // These only make the start faster.
            warm_modules: Vec::new(),
            // This comes with each call.
            python_values: Vec::new(),
        }
    }
}
