//! Parses the inputs of an exported run: the parameter values with which a user has started an Argo
//! workflow or an execution of Step Functions.
//!
//! Those engines pass all inputs as one JSON document, so that a misspelled name is noticed.

use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use serde::Deserialize;
use serde_json::Value as Json;

/// Values as text, by name.
pub type GivenInputs = SortedMap<String, String>;

/// The key by which AWS links an execution to the one that has started it.
const PARENT_EXECUTION: &str = "AWS_STEP_FUNCTIONS_STARTED_BY_EXECUTION_ID";

#[derive(Deserialize)]
struct ArgoParameter {
    name: String,
    value: String,
}

/// Reads the input of an execution of Step Functions, or the parameter list of an Argo workflow.
pub fn parse_inputs(document: &[u8]) -> Result<GivenInputs, Error> {
    let mut inputs = GivenInputs::new();
    match serde_json::from_slice(document).map_err(invalid)? {
        Json::Object(values) => {
            for (name, value) in values {
                let text = match value {
                    Json::String(text) => text,
                    other => other.to_string(),
                };
                inputs.insert(name, text);
            }
            inputs.remove(PARENT_EXECUTION);
        }
        list @ Json::Array(_) => {
            let parameters: Vec<ArgoParameter> = serde_json::from_value(list).map_err(invalid)?;
            for ArgoParameter { name, value } in parameters {
                inputs.insert(name, value);
            }
        }
        // AWS encodes the body of an object as JSON, even if it is a text already. Emulators do not.
        Json::String(encoded) => return parse_inputs(encoded.as_bytes()),
        _ => return Err(invalid("found a single value")),
    }
    Ok(inputs)
}

fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::new(
        Code::Usage,
        "the inputs of the run are not names with values",
    )
    .with_detail(format!("{reason}"))
    .with_help(r#"start a new run with inputs such as {"day": "friday"}"#)
}
