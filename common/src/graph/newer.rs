//! Parts of graphs that programs of earlier versions refuse, since they do not know them.
//!
//! Old and new coordinators of one cluster have to take the same graphs. So these parts have to
//! wait until the rules of the log are those of the version that brought them.

use super::verify::PYTHON_PATH;
use super::{
    Composite, CompositeMode, Condition, DecodeError, Environment, Function, PythonFunction,
    SecretSource, Task, TaskCommand,
};

/// The part with the highest level, by the key of the pipeline file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Newest {
    level: u32,
    key: &'static str,
}

impl Newest {
    /// Refuses the part if programs with rules of this level do not know it.
    pub fn check(self, level: u32) -> Result<(), DecodeError> {
        match self.level <= level {
            true => Ok(()),
            false => Err(DecodeError::NotYet { key: self.key }),
        }
    }

    fn of(level: u32, parts: &[(bool, &'static str)]) -> Self {
        let used = parts.iter().find(|(is_used, _)| *is_used);
        used.map_or_else(Newest::default, |(_, key)| Newest { level, key })
    }
}

// Patterns name all fields, so that a new one does not compile before somebody has looked here.

pub(super) fn of_task(task: &Task) -> Newest {
    let Task {
        function,
        max_attempts: _,
        retry_on: _,
        backoff: _,
        time_limit: _,
        resources: _,
        placement: _,
        care: _,
        mutex: _,
        surroundings,
        returns: _,
        catalog,
        secrets,
        cache,
        varies,
        keep,
        reads,
    } = task;
    let Environment { env, working_dir: _, container, python, executor: _ } = surroundings;
    let is_lambda = matches!(
        function,
        Function::Process(TaskCommand::Python(PythonFunction { path, reduces: false, .. }))
            if PythonFunction::is_lambda(path)
    );
    let parts = [
        (container.is_some(), "container"),
        (python.is_some(), "python"),
        (*cache, "cache"),
        (!varies.is_empty(), "varies"),
        (!keep.is_empty(), "keep"),
        (!reads.is_empty(), "reads"),
        (is_lambda, "lambda"),
        (!catalog.asked.is_empty(), "get_from_catalog"),
        (!secrets.asked.is_empty(), "get_secret"),
        (!secrets.others.is_empty(), "secrets"),
        (env.iter().any(|(name, _)| name == PYTHON_PATH), PYTHON_PATH),
    ];
    Newest::of(5, &parts)
}

pub(super) fn of_condition(condition: &Condition) -> Newest {
    let Condition {
        approval,
        section: _,
        node: _,
        when: _,
        states: _,
        closing: _,
        ends_section: _,
    } = condition;
    Newest::of(5, &[(approval.is_some(), "approval")])
}

pub(super) fn of_composite(composite: &Composite) -> Newest {
    let CompositeMode::Written { data_folder, secrets, .. } = &composite.mode else {
        return Newest::default();
    };
    let parts = [
        (data_folder.is_some(), "compute_data_folder"),
        (*secrets != SecretSource::default(), "secrets"),
    ];
    Newest::of(5, &parts)
}
