//! `pass_env`: the variables that steps get from whoever submits their pipeline.
//!
//! The compiler writes the names into each task, and the submitter adds the values. From then on
//! they are part of the graph.

use std::ffi::OsString;

use bincode::{Decode, Encode};
use prost::Message;

use super::decode_error::DecodeError;
use super::{CompositeMode, Graph, SecretSource, is_env_name, wire};
use crate::collections::SortedMap;
use crate::limits::{PASSED_BYTES_MAX, PASSED_VARIABLES_MAX};
use crate::{step_metrics, trace_ids};

/// Names with their values, sorted by name. A variable that was not set has no value.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PassedVariables(Vec<(String, Option<String>)>);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PassEnvError {
    #[error("`pass_env` cannot pass {name}, because its value is not UTF-8 text")]
    NotText { name: String },
    #[error(
        "`pass_env` can pass at most {PASSED_VARIABLES_MAX} variables with {} KiB in total; use a \
         parameter for a large value",
        PASSED_BYTES_MAX >> 10
    )]
    TooLarge,
}

impl PassedVariables {
    /// Variables that have no values yet.
    pub fn named(names: impl IntoIterator<Item = String>) -> Self {
        names.into_iter().map(|name| (name, None)).collect()
    }

    /// Whether a text is the exact name of a variable, as opposed to a pattern or an assignment.
    pub fn is_exact_name(name: &str) -> bool {
        name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
    }

    /// Whether only Dagmar decides the value of a variable.
    pub fn is_reserved(name: &str) -> bool {
        !is_env_name(name)
            || name.starts_with("_DAGMAR_")
            || step_metrics::is_variable(name)
            || ["CUDA_VISIBLE_DEVICES", trace_ids::TRACEPARENT].contains(&name)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        self.0
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_deref()))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.iter().map(|(name, _)| name)
    }

    /// The variables that are set.
    pub fn values(&self) -> impl Iterator<Item = (&str, &str)> {
        self.iter().filter_map(|(name, value)| Some((name, value?)))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, name: &str) -> bool {
        self.position(name).is_some()
    }

    pub fn value(&self, name: &str) -> Option<&str> {
        let (_, value) = &self.0[self.position(name)?];
        value.as_deref()
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.0
            .binary_search_by(|(other, _)| other.as_str().cmp(name))
            .ok()
    }

    /// Adds the variables of `other`, whose values take precedence.
    pub fn extend(&mut self, other: &PassedVariables) {
        if self != other {
            *self = self.0.drain(..).chain(other.0.iter().cloned()).collect();
        }
    }

    /// The name of a passed variable that would put the value of a secret into the graph: one with
    /// the name of the secret, or the one from which `source` reads the secret.
    pub fn holder_of(&self, source: &SecretSource, secret: &str) -> Option<String> {
        if self.contains(secret) {
            return Some(secret.to_owned());
        }
        let SecretSource::Environment { prefix, suffix } = source else {
            return None;
        };
        let variable = format!("{prefix}{secret}{suffix}");
        self.contains(&variable).then_some(variable)
    }

    pub fn check_size(&self) -> Result<(), PassEnvError> {
        let sizes = self
            .iter()
            .map(|(name, value)| name.len() + value.map_or(0, str::len));
        if self.0.len() > PASSED_VARIABLES_MAX || sizes.sum::<usize>() > PASSED_BYTES_MAX {
            return Err(PassEnvError::TooLarge);
        }
        Ok(())
    }

    pub(super) fn verify(&self) -> Result<(), &'static str> {
        if self.check_size().is_err() {
            return Err("`pass_env` is too large");
        }
        let is_valid = self.names().is_sorted_by(|name, next| name < next)
            && self
                .names()
                .all(|name| Self::is_exact_name(name) && !Self::is_reserved(name))
            && self.values().all(|(_, value)| !value.contains('\0'));
        if !is_valid {
            return Err("invalid variable in `pass_env`");
        }
        Ok(())
    }

    pub(super) fn to_wire(&self) -> wire::PassedVariables {
        let variables = self.0.iter().cloned();
        wire::PassedVariables {
            variables: variables
                .map(|(name, value)| wire::PassedVariable { name, value })
                .collect(),
        }
    }

    pub(super) fn from_wire(message: wire::PassedVariables) -> Self {
        let variables = message.variables.into_iter();
        PassedVariables(
            variables
                .map(|variable| (variable.name, variable.value))
                .collect(),
        )
    }
}

/// Sorts the variables by name. If a name is repeated, its last value wins.
impl FromIterator<(String, Option<String>)> for PassedVariables {
    fn from_iter<I: IntoIterator<Item = (String, Option<String>)>>(variables: I) -> Self {
        let mut by_name = SortedMap::new();
        by_name.extend(variables);
        PassedVariables(by_name.into_iter().collect())
    }
}

impl Graph {
    /// The variables of all steps together; None if no step has `pass_env`.
    pub fn passed_variables(&self) -> Option<PassedVariables> {
        let mut lists = Vec::new();
        for task in &self.tasks {
            lists.extend(&task.environment.pass_env);
        }
        for composite in &self.composites {
            if let CompositeMode::Dynamic { defaults, .. } = &composite.mode {
                lists.extend(&defaults.pass_env);
            }
        }

        if lists.is_empty() {
            return None;
        }
        Some(
            lists
                .into_iter()
                .flat_map(|list| list.0.iter().cloned())
                .collect(),
        )
    }

    /// Passes variables to all steps, including those that are yet to be generated.
    pub fn pass_to_all(&mut self, variables: &PassedVariables) {
        for list in self.pass_env_settings_mut() {
            list.get_or_insert_default().extend(variables);
        }
    }

    /// Replaces the values of all passed variables.
    ///
    /// The graph names the variables, so a graph from somebody else's record could ask for the
    /// user's credentials. Pass the real environment only for a pipeline that the user has named.
    pub fn bind_passed_variables(
        &mut self,
        read: impl Fn(&str) -> Option<OsString>,
    ) -> Result<(), PassEnvError> {
        let Some(mut all) = self.passed_variables() else {
            return Ok(());
        };
        for (name, value) in &mut all.0 {
            *value = match read(name).map(OsString::into_string) {
                None => None,
                Some(Ok(text)) if !text.contains('\0') => Some(text),
                Some(_) => return Err(PassEnvError::NotText { name: name.clone() }),
            };
        }
        all.check_size()?;

        for list in self.pass_env_settings_mut().flatten() {
            for (name, value) in &mut list.0 {
                *value = all.value(name).map(str::to_owned);
            }
        }
        Ok(())
    }

    /// The `pass_env` of each task, and of each dynamic composite, whose generated steps inherit
    /// it.
    fn pass_env_settings_mut(&mut self) -> impl Iterator<Item = &mut Option<PassedVariables>> {
        let of_tasks = self
            .tasks
            .iter_mut()
            .map(|task| &mut task.environment.pass_env);
        let of_sections =
            self.composites
                .iter_mut()
                .filter_map(|composite| match &mut composite.mode {
                    CompositeMode::Dynamic { defaults, .. } => Some(&mut defaults.pass_env),
                    _ => None,
                });
        of_tasks.chain(of_sections)
    }
}

/// Whether a task of an encoded graph has `pass_env`. All other fields are skipped.
pub fn has_pass_env(graph: &[u8]) -> Result<bool, DecodeError> {
    #[derive(Message)]
    struct GraphTasks {
        // The real field is `repeated`. Protobuf merges all occurrences of an `optional` message
        // into one, which then has `pass_env` if any task has it, and no list is allocated.
        #[prost(message, optional, tag = "5")]
        tasks: Option<TaskPassEnv>,
    }
    #[derive(Message)]
    struct TaskPassEnv {
        #[prost(message, optional, tag = "43")]
        pass_env: Option<()>,
    }

    let message = <GraphTasks as Message>::decode(graph)?;
    Ok(message.tasks.is_some_and(|tasks| tasks.pass_env.is_some()))
}
