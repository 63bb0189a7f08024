//! Converts the options that several kinds of steps share to and from protobuf: the arguments under
//! `with`, the cache policy, and plugins.

use crate::graph::decode_error::{DecodeError, malformed};
use crate::graph::{CachePolicy, StepArgument, wire};
use crate::plugin::Plugin;
use crate::time::Span;

pub(in crate::graph) fn argument_to_wire(argument: &StepArgument) -> wire::Argument {
    use wire::argument::Source;
    let source = match argument {
        StepArgument::Value { value, .. } => Source::Value(value.raw_json().to_owned()),
        StepArgument::Parameter { from, .. } => Source::Parameter(from.clone()),
    };
    wire::Argument {
        name: argument.name().to_owned(),
        source: Some(source),
    }
}

pub(in crate::graph) fn arguments_from_wire(
    entries: Vec<wire::Argument>,
) -> Result<Vec<StepArgument>, DecodeError> {
    entries.into_iter().map(argument_from_wire).collect()
}

pub(super) fn argument_from_wire(message: wire::Argument) -> Result<StepArgument, DecodeError> {
    use wire::argument::Source;
    let name = message.name;
    match message.source {
        Some(Source::Parameter(from)) => Ok(StepArgument::Parameter { name, from }),
        Some(Source::Value(text)) => {
            let value = super::value_from_wire(&text, "a value")?;
            Ok(StepArgument::Value { name, value })
        }
        None => Err(malformed("an entry of `with` has no value")),
    }
}

pub(super) fn cache_to_wire(cache: &CachePolicy) -> wire::CachePolicy {
    wire::CachePolicy {
        ignore: cache.ignored_paths.clone(),
        ignore_env: cache.ignored_variables.clone(),
        ignore_network: cache.ignores_network,
        ttl_micros: cache.ttl.map(|ttl| ttl.0),
    }
}

pub(super) fn cache_from_wire(message: wire::CachePolicy) -> CachePolicy {
    CachePolicy {
        ignored_paths: message.ignore,
        ignored_variables: message.ignore_env,
        ignores_network: message.ignore_network,
        ttl: message.ttl_micros.map(Span),
    }
}

pub(super) fn plugin_from_wire(text: String) -> Result<Plugin, DecodeError> {
    text.parse()
        .map_err(|_| malformed("a plugin has an invalid name or invalid settings"))
}

/// Reads an optional text, which is empty on the wire if it is absent.
pub(super) fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}
