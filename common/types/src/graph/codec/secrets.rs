//! Converts the secrets of a task to and from their protobuf message.
//!
//! A graph holds only the names of secrets and the provider in which a worker looks them up. It
//! never holds their values.

use super::step_options::plugin_from_wire;
use crate::graph::decode_error::{DecodeError, malformed};
use crate::graph::{SecretSource, Secrets, wire};

/// None for a task without secrets.
pub(super) fn to_wire(secrets: &Secrets) -> Option<wire::Secrets> {
    if secrets.is_empty() {
        return None;
    }
    let secrets = secrets.clone();
    // Each other source reuses the message `Secrets`, with only `source` and `masked` set.
    let others = secrets
        .other_sources
        .into_iter()
        .map(|(source, masked)| wire::Secrets {
            masked,
            source: Some(source_kind_to_wire(&source)),
            ..Default::default()
        });
    Some(wire::Secrets {
        names: secrets.names,
        masked: secrets.masked,
        source: Some(source_kind_to_wire(&secrets.source)),
        on_demand: secrets.on_demand,
        other_sources: others.collect(),
    })
}

/// The source that a dynamic composite passes on to its generated steps, as a message without
/// names. None for the default source.
pub(super) fn source_to_wire(from: &SecretSource) -> Option<wire::Secrets> {
    if *from == SecretSource::default() {
        return None;
    }
    Some(wire::Secrets {
        source: Some(source_kind_to_wire(from)),
        ..Default::default()
    })
}

fn source_kind_to_wire(source: &SecretSource) -> wire::secrets::Source {
    use wire::secrets::Source;
    match source.clone() {
        SecretSource::Environment { prefix, suffix } => {
            Source::Environment(wire::SecretVariables { prefix, suffix })
        }
        SecretSource::Dotenv { file } => Source::Dotenv(file),
        SecretSource::Files { folder } => Source::Files(folder),
        SecretSource::Command { text } => Source::Command(text),
        SecretSource::Plugin(plugin) => Source::Plugin(plugin.to_string()),
        SecretSource::Aws {
            region,
            prefix,
            location,
        } => Source::Aws(wire::SecretsManager {
            region,
            prefix,
            location,
        }),
    }
}

pub(super) fn from_wire(message: wire::Secrets) -> Result<Secrets, DecodeError> {
    use wire::secrets::Source;
    let source = match message.source {
        Some(Source::Environment(wire::SecretVariables { prefix, suffix })) => {
            SecretSource::Environment { prefix, suffix }
        }
        Some(Source::Dotenv(file)) => SecretSource::Dotenv { file },
        Some(Source::Files(folder)) => SecretSource::Files { folder },
        Some(Source::Command(text)) => SecretSource::Command { text },
        Some(Source::Plugin(text)) => SecretSource::Plugin(plugin_from_wire(text)?),
        Some(Source::Aws(aws)) => SecretSource::Aws {
            region: aws.region,
            prefix: aws.prefix,
            location: aws.location,
        },
        None => return Err(malformed("unknown secrets provider")),
    };

    let mut other_sources = Vec::new();
    for entry in message.other_sources {
        let other = from_wire(entry)?;
        other_sources.push((other.source, other.masked));
    }
    Ok(Secrets {
        names: message.names,
        on_demand: message.on_demand,
        masked: message.masked,
        source,
        other_sources,
    })
}
