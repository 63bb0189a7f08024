//! Converts the declared parameters of a pipeline, and their types, to and from protobuf.
//!
//! The `wire` types are generated from `graph.proto`.

use crate::graph::decode_error::{DecodeError, malformed};
use crate::graph::{Parameter, wire};
use crate::parameter_kind::ParameterKind;

pub(super) fn parameter_to_wire(parameter: &Parameter) -> wire::Parameter {
    wire::Parameter {
        name: parameter.name.clone(),
        kind: type_to_wire(parameter.kind).into(),
        default: parameter
            .default
            .as_ref()
            .map(|value| value.raw_json().to_owned()),
        description: parameter.description.clone(),
        choices: parameter
            .choices
            .iter()
            .map(|value| value.raw_json().to_owned())
            .collect(),
        is_implicit: parameter.is_implicit,
        is_bound: parameter.is_bound,
    }
}

pub(in crate::graph) fn parameter_from_wire(
    message: wire::Parameter,
) -> Result<Parameter, DecodeError> {
    let value = |json: &String| super::value_from_wire(json, "a default or a choice");
    Ok(Parameter {
        name: message.name,
        kind: type_from_wire(message.kind)?,
        default: message.default.as_ref().map(value).transpose()?,
        description: message.description,
        choices: message
            .choices
            .iter()
            .map(value)
            .collect::<Result<_, _>>()?,
        is_implicit: message.is_implicit,
        is_bound: message.is_bound,
    })
}

pub(super) fn type_to_wire(kind: ParameterKind) -> wire::ParameterKind {
    match kind {
        ParameterKind::Any => wire::ParameterKind::Any,
        ParameterKind::Boolean => wire::ParameterKind::Boolean,
        ParameterKind::Integer => wire::ParameterKind::Integer,
        ParameterKind::Number => wire::ParameterKind::Number,
        ParameterKind::Text => wire::ParameterKind::String,
        ParameterKind::List => wire::ParameterKind::List,
        ParameterKind::Object => wire::ParameterKind::Object,
        ParameterKind::File => wire::ParameterKind::File,
        ParameterKind::Dir => wire::ParameterKind::Dir,
        ParameterKind::Date => wire::ParameterKind::Date,
        ParameterKind::DateTime => wire::ParameterKind::Datetime,
    }
}

pub(super) fn type_from_wire(kind: i32) -> Result<ParameterKind, DecodeError> {
    match wire::ParameterKind::try_from(kind) {
        Ok(wire::ParameterKind::Any) => Ok(ParameterKind::Any),
        Ok(wire::ParameterKind::Boolean) => Ok(ParameterKind::Boolean),
        Ok(wire::ParameterKind::Integer) => Ok(ParameterKind::Integer),
        Ok(wire::ParameterKind::Number) => Ok(ParameterKind::Number),
        Ok(wire::ParameterKind::String) => Ok(ParameterKind::Text),
        Ok(wire::ParameterKind::List) => Ok(ParameterKind::List),
        Ok(wire::ParameterKind::Object) => Ok(ParameterKind::Object),
        Ok(wire::ParameterKind::File) => Ok(ParameterKind::File),
        Ok(wire::ParameterKind::Dir) => Ok(ParameterKind::Dir),
        Ok(wire::ParameterKind::Date) => Ok(ParameterKind::Date),
        Ok(wire::ParameterKind::Datetime) => Ok(ParameterKind::DateTime),
        Ok(wire::ParameterKind::Unspecified) | Err(_) => {
            Err(malformed("a parameter has an unknown kind"))
        }
    }
}
