//! The declared parameters of a pipeline.

use super::Graph;
use crate::collections::SortedMap;
use crate::parameter_kind::ParameterKind;
use crate::value::Value;

/// A declared parameter of a pipeline.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parameter {
    pub name: String,
    pub kind: ParameterKind,
    pub default: Option<Value>,
    pub description: String,
    /// The allowed values; empty if all values of the type are allowed.
    pub choices: Vec<Value>,
    /// Whether `partition` or `on` declares it, instead of an entry in `parameters`.
    pub is_implicit: bool,
    /// Whether `logical_time::bind` gives it a value, so that users need not.
    pub is_bound: bool,
}

/// The declared types of a pipeline's parameters by name, as tasks need them for their outputs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParameterKinds(SortedMap<String, ParameterKind>);

impl ParameterKinds {
    /// Types declared in `parameters` take precedence over those in `returns`, and earlier tasks
    /// over later ones.
    pub fn of(graph: &Graph) -> Self {
        // The last entry for a name wins in the map, so collect in order of rising precedence.
        let returned = graph
            .tasks
            .iter()
            .rev()
            .flat_map(|task| task.returns.iter().rev())
            .map(|entry| (&entry.name, entry.declared_type));
        let declared = graph
            .parameters
            .iter()
            .map(|entry| (&entry.name, entry.kind));
        let typed = returned
            .chain(declared)
            .filter(|(_, kind)| *kind != ParameterKind::Any);
        typed.map(|(name, kind)| (name.clone(), kind)).collect()
    }

    /// Adds the types that the tasks of a generated section declare. Known names keep their types.
    pub fn append(&mut self, later: ParameterKinds) {
        for (name, kind) in later.0 {
            self.0.entry(name).or_insert(kind);
        }
    }

    /// Parses a text that a task wrote for the parameter `name`. If it does not match the declared
    /// type, the type is inferred: declarations constrain user input, not step outputs.
    pub fn parse(&self, name: &str, text: &str) -> Value {
        self.kind(name)
            .parse(text)
            .unwrap_or_else(|| self.infer(name, text))
    }

    /// Like [`Self::parse`], for the text of a variable such as `DAGMAR_PRM_x`.
    pub fn parse_variable(&self, name: &str, text: &str) -> Value {
        self.kind(name)
            .parse_variable(text)
            .unwrap_or_else(|| self.infer(name, text))
    }

    /// Infers the type of a text that does not match the declared type.
    fn infer(&self, name: &str, text: &str) -> Value {
        // For a file or a directory, a task writes a bare path, a JSON string or a JSON list. A
        // bare path such as `2026` must not become a number.
        let is_bare_path = self.kind(name).is_data() && !text.starts_with(['"', '[']);
        if is_bare_path {
            Value::text(text)
        } else {
            Value::infer(text)
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &ParameterKind)> {
        self.0.iter()
    }

    pub fn kind(&self, name: &str) -> ParameterKind {
        self.0.get(name).copied().unwrap_or_default()
    }
}

impl FromIterator<(String, ParameterKind)> for ParameterKinds {
    fn from_iter<I: IntoIterator<Item = (String, ParameterKind)>>(kinds: I) -> Self {
        ParameterKinds(kinds.into_iter().collect())
    }
}
