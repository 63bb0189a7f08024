//! The plugin protocol: one process for each call, with a JSON request on its stdin and a JSON
//! response on its stdout. `docs/reference/plugin-protocol.md` specifies it.

use std::process::Command;
use std::time::Duration;

use dagmar_daemon::subprocess::{self, SubprocessError};
use dagmar_types::error::{Code, Error};
use dagmar_types::plugin::Plugin;
use serde_json::{Value as Json, json};

/// Changes only when a plugin that ignores unknown fields would break.
const PROTOCOL: u64 = 1;
/// The time limit of operations that copy files.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);

/// The operations of the plugin protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PluginOperation {
    PrepareCommand,
    PutRunLog,
    PutArtifacts,
    GetSecrets,
    Notify,
    SubmitJob,
    ListJobs,
    CancelJob,
}

struct OperationSpec {
    /// The request's `kind`, which is the kind of plugin.
    kind: &'static str,
    /// The request's `operation`.
    name: &'static str,
    timeout: Duration,
}

impl PluginOperation {
    fn specification(self) -> OperationSpec {
        let (kind, name, timeout) = match self {
            Self::PrepareCommand => ("executor", "prepare", subprocess::TIMEOUT),
            Self::PutRunLog => ("run_log_store", "put", TRANSFER_TIMEOUT),
            Self::PutArtifacts => ("catalog", "put", TRANSFER_TIMEOUT),
            Self::GetSecrets => ("secrets", "get", subprocess::TIMEOUT),
            Self::Notify => ("notifier", "notify", subprocess::TIMEOUT),
            Self::SubmitJob => ("scaler", "submit", subprocess::TIMEOUT),
            Self::ListJobs => ("scaler", "list", subprocess::TIMEOUT),
            Self::CancelJob => ("scaler", "cancel", subprocess::TIMEOUT),
        };
        OperationSpec {
            kind,
            name,
            timeout,
        }
    }
}

/// One request to a plugin.
#[derive(Clone, Debug)]
pub struct PluginCall<'a> {
    plugin: &'a Plugin,
    operation: PluginOperation,
    params: Json,
}

/// A failed call. Its message never quotes the response, which may hold secrets.
#[derive(Debug, thiserror::Error)]
#[error("the {kind} plugin `{program}` {failure}")]
pub struct PluginError {
    kind: &'static str,
    program: String,
    failure: Failure,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Program(SubprocessError),
    #[error("did not print a single JSON response on stdout: {0}")]
    Syntax(serde_json::Error),
    #[error(
        "uses protocol version {0}, but this version of Dagmar supports only version {PROTOCOL}"
    )]
    Version(u64),
    #[error("returned an invalid response: expected {0}")]
    Invalid(&'static str),
    #[error("failed: {0}")]
    Reported(String),
}

impl<'a> PluginCall<'a> {
    pub fn new(plugin: &'a Plugin, operation: PluginOperation, params: Json) -> Self {
        PluginCall {
            plugin,
            operation,
            params,
        }
    }

    /// The line that the plugin reads.
    pub fn request(&self) -> String {
        let operation = self.operation.specification();
        let request = json!({
            "protocol": PROTOCOL,
            "kind": operation.kind,
            "operation": operation.name,
            "config": self.plugin.config(),
            "params": self.params,
        });
        format!("{request}\n")
    }

    /// Runs the plugin and returns its `result`. `command` turns the name of the program into a
    /// command, so the caller decides on its user, environment and directory.
    pub fn send(&self, command: impl FnOnce(&str) -> Command) -> Result<Json, PluginError> {
        let timeout = self.operation.specification().timeout;
        let mut command = command(&self.plugin.binary_name());
        let result = match subprocess::run(&mut command, self.request().as_bytes(), timeout) {
            Ok(stdout) => parse(&stdout),
            // A response that explains the failure says more than the exit code.
            Err(SubprocessError::Failed(output)) => match parse(&output.stdout) {
                Err(failure @ (Failure::Reported(_) | Failure::Version(_))) => Err(failure),
                _ => Err(Failure::Program(SubprocessError::Failed(output))),
            },
            Err(error) => Err(Failure::Program(error)),
        };
        result.map_err(|failure| self.error(failure))
    }

    /// The error for a result that lacks what the operation needs.
    pub fn invalid_result(&self, expected: &'static str) -> PluginError {
        self.error(Failure::Invalid(expected))
    }

    fn error(&self, failure: Failure) -> PluginError {
        PluginError {
            kind: self.operation.specification().kind,
            program: self.plugin.binary_name(),
            failure,
        }
    }
}

/// Reads a list of strings out of a result.
pub fn strings(list: &Json) -> Option<Vec<String>> {
    list.as_array()?
        .iter()
        .map(|item| item.as_str().map(str::to_owned))
        .collect()
}

fn parse(stdout: &[u8]) -> Result<Json, Failure> {
    let mut response: Json = serde_json::from_slice(stdout).map_err(Failure::Syntax)?;
    match response["protocol"].as_u64() {
        Some(PROTOCOL) => {}
        Some(other) => return Err(Failure::Version(other)),
        None => return Err(Failure::Invalid("an object with a number in `protocol`")),
    }

    match (response["error"].take(), response["result"].take()) {
        (Json::String(message), _) => Err(Failure::Reported(message)),
        (Json::Null, result @ Json::Object(_)) => Ok(result),
        _ => Err(Failure::Invalid(
            "an object in `result`, or a string in `error`",
        )),
    }
}

impl From<PluginError> for Error {
    fn from(error: PluginError) -> Error {
        Error::new(Code::Unreachable, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(command: impl FnOnce(&str) -> Command) -> Result<Json, String> {
        let plugin = &r#"exec:test {"a": 1}"#.parse().unwrap();
        let call = PluginCall::new(plugin, PluginOperation::GetSecrets, json!({}));
        call.send(command).map_err(|error| error.to_string())
    }

    fn script(text: &str) -> Result<Json, String> {
        call(|_| {
            let mut command = subprocess::command("/bin/sh");
            command.args(["-c", text]);
            command
        })
    }

    #[test]
    fn the_request_has_the_protocol_version_operation_and_config() {
        let echoed = script(r#"read -r line && echo "{\"protocol\": 1, \"result\": $line}""#);
        let expected = json!({
            "protocol": 1, "kind": "secrets", "operation": "get", "config": {"a": 1}, "params": {},
        });
        assert_eq!(echoed, Ok(expected));
    }

    #[test]
    fn failures_name_the_plugin_and_never_quote_its_response() {
        let missing = "the secrets plugin `dagmar-test` is not in PATH";
        assert_eq!(call(subprocess::command), Err(missing.to_owned()));
        for (text, expected) in [
            ("echo canary", "did not print a single JSON response"),
            ("true", "did not print a single JSON response"),
            (
                r#"echo '"canary"'"#,
                "expected an object with a number in `protocol`",
            ),
            (
                r#"echo '{"protocol": 2, "result": {}}'"#,
                "uses protocol version 2, but",
            ),
            (
                r#"echo '{"protocol": 1, "result": "canary"}'"#,
                "expected an object in `result`",
            ),
            (
                r#"echo '{"protocol": 1, "error": "sealed"}'"#,
                "failed: sealed",
            ),
            (
                r#"echo '{"protocol": 1, "error": "sealed"}'; exit 1"#,
                "failed: sealed",
            ),
            (
                r#"echo '{"protocol": 1, "result": {}}'; echo no >&2; exit 3"#,
                "with exit 3: no",
            ),
            ("yes canary", "printed more than 1024 KiB"),
        ] {
            let error = script(text).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("canary"),
                "{text}: {error}"
            );
        }
    }
}
