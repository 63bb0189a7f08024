//! Secret providers: dotenv files, commands, plugins and AWS Secrets Manager.

mod aws;
pub mod dotenv;

use std::process::Command;

use aws::SecretsManager;
use dagmar_common::graph::SecretSource;
use dagmar_common::plugin::Plugin;
use dagmar_daemon::subprocess;
use serde_json::{Value as Json, json};

use crate::plugin::{PluginCall, PluginOperation};

/// The value of a secret, or the message for a step that needs it.
pub type SecretLookup = Result<Vec<u8>, String>;

/// Looks up each of `names`; None for a source that the worker reads itself. A submitter chooses
/// the programs that are run, so `command` must start them with the rights of a step.
pub fn fetch(
    source: &SecretSource,
    names: &[&str],
    command: impl Fn(&str) -> Command,
) -> Option<Vec<SecretLookup>> {
    let lookups = match source {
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
    Some(lookups.unwrap_or_else(|reason| vec![Err(reason); names.len()]))
}

/// Editors and `echo` append a newline that is not part of the secret.
pub fn trim_line_end(mut value: Vec<u8>) -> Vec<u8> {
    while value.last().is_some_and(|last| b"\r\n".contains(last)) {
        value.pop();
    }
    value
}

fn from_command(mut shell: Command, text: &str, name: &str) -> SecretLookup {
    let value = subprocess::run(
        shell.args(["-c", text]).env("DAGMAR_SECRET", name),
        b"",
        subprocess::TIMEOUT,
    );
    match trim_line_end(value.map_err(|reason| format!("`{text}` {reason}"))?) {
        value if value.is_empty() => Err(format!("`{text}` printed nothing")),
        value => Ok(value),
    }
}

fn from_plugin(
    plugin: &Plugin,
    names: &[&str],
    command: impl Fn(&str) -> Command,
) -> Result<Vec<SecretLookup>, String> {
    let params = json!({ "names": names });
    let call = PluginCall {
        plugin,
        operation: PluginOperation::GetSecrets,
        params,
    };
    let result = call.send(command).map_err(|error| error.to_string())?;
    let invalid = || {
        call.invalid_result("an object of strings in `result.secrets`")
            .to_string()
    };
    let secrets = result["secrets"].as_object().ok_or_else(invalid)?;
    let get = |name: &&str| match secrets.get(*name) {
        Some(Json::String(value)) => Ok(value.clone().into_bytes()),
        None | Some(Json::Null) => Err(format!(
            "the plugin `{}` did not return the secret",
            plugin.binary_name()
        )),
        Some(_) => Err(invalid()),
    };
    Ok(names.iter().map(get).collect())
}

fn from_aws(
    region: &str,
    prefix: &str,
    location: &str,
    names: &[&str],
) -> Result<Vec<SecretLookup>, String> {
    let manager = SecretsManager::open(region)?;
    if location.is_empty() {
        let get = |name: &&str| {
            manager
                .get(&format!("{prefix}{name}"))
                .map(String::into_bytes)
        };
        return Ok(names.iter().map(get).collect());
    }

    let object: Json = serde_json::from_str(&manager.get(location)?)
        .map_err(|_| format!("the secret `{location}` is not a JSON object"))?;
    let get = |name: &&str| match &object[format!("{prefix}{name}")] {
        Json::String(value) => Ok(value.clone().into_bytes()),
        Json::Null => Err(format!(
            "the secret `{location}` has no key `{prefix}{name}`"
        )),
        other => Ok(other.to_string().into_bytes()),
    };
    Ok(names.iter().map(get).collect())
}
