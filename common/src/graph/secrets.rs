//! The wire form and the validation of a task's secrets.

use super::codec::{DecodeError, malformed, plugin_from_wire, wire};
use super::{SecretSource, Secrets, is_env_name};

/// None for a task without secrets.
pub(super) fn to_wire(secrets: &Secrets) -> Option<wire::Secrets> {
    let other = |(from, masked): &(SecretSource, Vec<String>)| wire::Secrets {
        masked: masked.clone(),
        source: Some(source_kind_to_wire(from)),
        ..Default::default()
    };

    let Secrets {
        names,
        on_demand,
        masked,
        source: _,
        other_sources: _,
    } = secrets.clone();
    let other_sources = secrets.other_sources.iter().map(other).collect();
    let source = Some(source_kind_to_wire(&secrets.source));
    (!secrets.is_empty()).then_some(wire::Secrets {
        names,
        masked,
        source,
        on_demand,
        other_sources,
    })
}

/// A source without names; None for the default source.
pub(super) fn source_to_wire(from: &SecretSource) -> Option<wire::Secrets> {
    let is_default = *from == SecretSource::default();
    (!is_default).then(|| wire::Secrets {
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
        Some(Source::Aws(wire::SecretsManager {
            region,
            prefix,
            location,
        })) => SecretSource::Aws {
            region,
            prefix,
            location,
        },
        None => return Err(malformed("unknown secrets provider")),
    };

    let others = message.other_sources.into_iter().map(from_wire);
    let others = others.map(|other| other.map(|other| (other.source, other.masked)));
    let other_sources = others.collect::<Result<_, _>>()?;
    let wire::Secrets {
        names,
        masked,
        on_demand,
        ..
    } = message;
    Ok(Secrets {
        names,
        on_demand,
        masked,
        source,
        other_sources,
    })
}

/// Checks names and sources.
pub(super) fn verify(secrets: &Secrets) -> Result<(), &'static str> {
    let mut sources = std::iter::once(&secrets.source)
        .chain(secrets.other_sources.iter().map(|(source, _)| source));
    let is_valid = sources.all(is_valid_source)
        && secrets
            .all()
            .all(|(_, name)| is_env_name(name) && !name.contains('\0'));
    if is_valid {
        Ok(())
    } else {
        Err("invalid secret name or provider")
    }
}

fn is_valid_source(source: &SecretSource) -> bool {
    let texts = match source {
        SecretSource::Environment { prefix, suffix } => vec![prefix, suffix],
        SecretSource::Plugin(_) => Vec::new(),
        SecretSource::Dotenv { file: text }
        | SecretSource::Files { folder: text }
        | SecretSource::Command { text } => vec![text],
        SecretSource::Aws {
            region,
            prefix,
            location,
        } => vec![region, prefix, location],
    };
    texts.iter().all(|text| !text.contains('\0'))
}
