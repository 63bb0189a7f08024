//! Secret providers: dotenv files, commands, plugins and AWS Secrets Manager.

mod aws;
pub mod dotenv;

use std::process::Command;

use aws::{AwsError, SecretsManager};
use dagmar_daemon::subprocess::{self, SubprocessError};
use dagmar_types::graph::SecretSource;
use dagmar_types::plugin::Plugin;
use serde_json::{Value as Json, json};

use crate::plugin::{PluginCall, PluginError, PluginOperation};

/// The value of a secret, or the message for a step that needs it.
pub type SecretLookup = Result<Vec<u8>, String>;

type Fetched = Result<Vec<u8>, FetchError>;

/// Why a provider gave no value.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("`{command}` {reason}")]
    CommandFailed {
        command: String,
        reason: SubprocessError,
    },
    #[error("`{command}` printed nothing")]
    NoOutput { command: String },
    #[error(transparent)]
    Plugin(#[from] PluginError),
    #[error("the plugin `{plugin}` did not return the secret")]
    NotReturned { plugin: String },
    #[error(transparent)]
    Aws(#[from] AwsError),
    #[error("the secret `{location}` is not a JSON object")]
    NotJson { location: String },
    #[error("the secret `{location}` has no key `{key}`")]
    MissingKey { location: String, key: String },
}

/// Looks up each of `names`; None for a source that the worker reads itself. A submitter chooses
/// the programs that are run, so `command` must start them with the rights of a step.
pub fn fetch(
    source: &SecretSource,
    names: &[&str],
    command: impl Fn(&str) -> Command,
) -> Option<Vec<SecretLookup>> {
    let fetched = match source {
        SecretSource::Command { text } => Ok(names
            .iter()
            .map(|name| from_command(command("/bin/sh"), text, name))
            .collect()),
        SecretSource::Plugin(plugin) => from_plugin(plugin, names, command),
        SecretSource::Aws {
            region,
            prefix,
            location,
        } => from_aws(region, prefix, location, names),
        _ => return None,
    };

    // If the provider has failed as a whole, every name gets its error.
    Some(match fetched {
        Ok(values) => values
            .into_iter()
            .map(|value| value.map_err(|error| error.to_string()))
            .collect(),
        Err(error) => vec![Err(error.to_string()); names.len()],
    })
}

/// Editors and `echo` append a newline that is not part of the secret.
pub fn trim_line_end(mut value: Vec<u8>) -> Vec<u8> {
    while value.last().is_some_and(|last| b"\r\n".contains(last)) {
        value.pop();
    }
    value
}

fn from_command(mut shell: Command, text: &str, name: &str) -> Fetched {
    shell.args(["-c", text]).env("DAGMAR_SECRET", name);
    let output = subprocess::run(&mut shell, b"", subprocess::TIMEOUT).map_err(|reason| {
        let command = text.to_owned();
        FetchError::CommandFailed { command, reason }
    })?;

    let value = trim_line_end(output);
    if value.is_empty() {
        let command = text.to_owned();
        return Err(FetchError::NoOutput { command });
    }
    Ok(value)
}

fn from_plugin(
    plugin: &Plugin,
    names: &[&str],
    command: impl Fn(&str) -> Command,
) -> Result<Vec<Fetched>, FetchError> {
    let params = json!({ "names": names });
    let call = PluginCall::new(plugin, PluginOperation::GetSecrets, params);
    let result = call.send(command)?;

    let invalid = || call.invalid_result("an object of strings in `result.secrets`");
    let secrets = result["secrets"].as_object().ok_or_else(invalid)?;
    let get = |name: &&str| match secrets.get(*name) {
        Some(Json::String(value)) => Ok(value.clone().into_bytes()),
        None | Some(Json::Null) => Err(FetchError::NotReturned {
            plugin: plugin.binary_name(),
        }),
        Some(_) => Err(FetchError::Plugin(invalid())),
    };
    Ok(names.iter().map(get).collect())
}

/// With an empty `location`, each name is an AWS secret of its own. Otherwise `location` names one
/// secret, a JSON object in which the names are keys. `prefix` goes before each name in both cases.
fn from_aws(
    region: &str,
    prefix: &str,
    location: &str,
    names: &[&str],
) -> Result<Vec<Fetched>, FetchError> {
    let manager = SecretsManager::open(region)?;
    if location.is_empty() {
        let get = |name: &&str| {
            manager
                .get(&format!("{prefix}{name}"))
                .map(String::into_bytes)
                .map_err(FetchError::Aws)
        };
        return Ok(names.iter().map(get).collect());
    }

    let text = manager.get(location)?;
    let object: Json = serde_json::from_str(&text).map_err(|_| FetchError::NotJson {
        location: location.to_owned(),
    })?;
    let get = |name: &&str| {
        let key = format!("{prefix}{name}");
        match &object[key.as_str()] {
            Json::String(value) => Ok(value.clone().into_bytes()),
            Json::Null => Err(FetchError::MissingKey {
                location: location.to_owned(),
                key,
            }),
            other => Ok(other.to_string().into_bytes()),
        }
    };
    Ok(names.iter().map(get).collect())
}
