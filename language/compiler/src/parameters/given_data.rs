//! The paths and URLs that a client may read for a run.

use std::sync::Arc;

use dagmar_types::graph::Parameter;
use dagmar_types::markers::{Marker, markers_in};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::value::Value;

/// A parameter in which the user has named data to upload.
///
/// A client uploads only what a `GivenData` names, and only the compiler can construct one. So other
/// values cannot make the client read a local file: the compiler rejects an earlier run's value that
/// names one, and a value that is added after compilation has no `GivenData`.
#[derive(Clone, Debug)]
pub struct GivenData {
    parameter: Arc<str>,
    value: Value,
    markers: Vec<Marker>,
}

impl GivenData {
    /// `values` are the result of [`initial_values`](super::initial_values).
    pub(crate) fn find_all(declared: &[Parameter], values: &[(Arc<str>, Value)]) -> Vec<GivenData> {
        let mut found = Vec::new();
        for (name, value) in values {
            let declaration = declared.iter().find(|parameter| parameter.name == **name);
            let kind = declaration
                .map(|parameter| parameter.kind)
                .unwrap_or_default();
            let markers = named_data(kind, value);
            if !markers.is_empty() {
                found.push(GivenData {
                    parameter: name.clone(),
                    value: value.clone(),
                    markers,
                });
            }
        }
        found
    }

    pub fn parameter(&self) -> &str {
        &self.parameter
    }

    /// The value as the user has given it.
    pub fn value(&self) -> &Value {
        &self.value
    }

    pub fn markers(&self) -> &[Marker] {
        &self.markers
    }
}

/// What a value would make a client read, in a parameter of this type.
pub(super) fn named_data(kind: ParameterKind, value: &Value) -> Vec<Marker> {
    if kind.is_data()
        && let Some(location) = value.as_text()
    {
        return vec![Marker::Path { location, kind }];
    }
    markers_in(value)
}
