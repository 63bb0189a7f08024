//! What `pass_env` changes in the environment that a step would otherwise inherit.
//!
//! With `pass_env`, a step gets the listed variables with the values that were submitted with its
//! run, instead of inheriting whatever the shell that started a local worker had.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use dagmar_supervisor::environment::MARK_VARIABLE;
use dagmar_supervisor::variables::Variables;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::Task;
use dagmar_types::inherited_variables;

use super::environment::{PYTHON_PATH, with_library};
use super::variables::{PYTHON_DEFAULTS, is_reserved};
use crate::python::virtual_environment::VIRTUAL_ENV;

/// Turns a `PYTHONPATH` for the working tree into one for the directory in which steps run.
pub type RedirectPythonPath = Arc<dyn Fn(&OsStr) -> OsString + Send + Sync>;

/// How a worker treats steps with `pass_env`. The default suits a daemon, whose steps inherit
/// nothing from a shell.
#[derive(Clone, Default)]
pub struct PassEnvRules {
    /// The variables of the worker that such steps do not inherit.
    pub withheld: SortedSet<OsString>,
    pub redirect_python_path: Option<RedirectPythonPath>,
}

impl PassEnvRules {
    /// For a worker that has the variables of a user's shell.
    pub fn withhold_shell(&mut self, inherited: &[(OsString, OsString)]) {
        for (name, _) in inherited {
            let text = name.to_string_lossy();
            let is_ours = is_reserved(&text) || text == MARK_VARIABLE;
            if !is_ours && !inherited_variables::is_kept_locally(&text) {
                self.withheld.insert(name.clone());
            }
        }
    }

    /// Whether the worker's value of a variable can affect a task.
    pub fn is_inherited(&self, task: &Task, name: &OsStr) -> bool {
        let Some(passed) = &task.environment.pass_env else {
            return true;
        };
        !self.withheld.contains(name) && passed.value(&name.to_string_lossy()).is_none()
    }

    /// The variables to set or remove for a task; none if it has no `pass_env`.
    ///
    /// `provided` are the variables that the worker has found for the task: its secrets, its home
    /// and its virtual environment. `library` is the directory of the Python SDK.
    pub(super) fn changes(
        &self,
        task: &Task,
        provided: &[(String, Vec<u8>)],
        library: &Path,
    ) -> Variables {
        let mut changes = Variables::default();
        let Some(passed) = &task.environment.pass_env else {
            return changes;
        };
        let provided = to_variables(provided);

        // A container inherits nothing, and keeps the variables of its image.
        let inherits = task.environment.container.is_none();
        if inherits {
            for name in &self.withheld {
                changes.remove(name);
            }
            // A listed variable without a value must not fall back to the worker's.
            for name in passed.names() {
                changes.remove(name);
            }
        }

        // Restore what every step needs: the defaults for Python, and the SDK in its search path.
        for name in PYTHON_DEFAULTS {
            changes.set(name, b"1");
        }
        let drops_python_path = inherits
            && (passed.contains(PYTHON_PATH) || self.withheld.contains(OsStr::new(PYTHON_PATH)));
        if drops_python_path {
            changes.set(PYTHON_PATH, &self.python_path("", library));
        }
        // Nothing above may remove or replace a provided variable. Only submitted values do.
        changes.yield_to(&provided);

        for (name, value) in passed.values() {
            match (name, provided.get(VIRTUAL_ENV)) {
                (PYTHON_PATH, _) => changes.set(name, &self.python_path(value, library)),
                // The step's virtual environment stays ahead of the submitter's.
                ("PATH", Some(active)) => {
                    changes.set(name, &[active, b"/bin:", value.as_bytes()].concat())
                }
                (VIRTUAL_ENV, Some(active)) => changes.set(name, active),
                _ => changes.set(name, value.as_bytes()),
            };
        }
        changes
    }

    fn python_path(&self, passed: &str, library: &Path) -> Vec<u8> {
        match &self.redirect_python_path {
            Some(redirect) => with_library(redirect(passed.as_ref()).as_bytes(), library),
            None => with_library(passed.as_bytes(), library),
        }
    }
}

fn to_variables(pairs: &[(String, Vec<u8>)]) -> Variables {
    let mut variables = Variables::default();
    for (name, value) in pairs {
        variables.set(name, value);
    }
    variables
}
