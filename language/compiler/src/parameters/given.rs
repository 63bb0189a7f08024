//! The values that a user gave, before any type is applied to them.
//!
//! They are needed when the compiler does not know the types: a Python pipeline converts its own
//! arguments, and only the coordinator has the declarations of a deployed pipeline. The spelling is
//! kept, because `1.10` may turn out to be a string.

use dagmar_types::collections::SortedMap;
use dagmar_types::parameter::{self, PREFIXES};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::value::Value;

use super::ParameterSources;
use crate::diagnostic::Report;
use crate::yaml::{self, View, to_value};

/// One value from an argument, a variable or a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GivenValue {
    /// The value if nothing is known about its type.
    pub inferred: Value,
    /// How it was written; None for a list, a mapping or a quoted string in a file.
    pub text: Option<String>,
    /// Where it was written: `-p`, or the name of a variable or a file.
    pub origin: String,
}

/// The values that take effect, apart from defaults and recorded ones. Errors are left to
/// [`super::initial_values`].
pub(crate) fn given_values(sources: &ParameterSources<'_>) -> SortedMap<String, GivenValue> {
    let mut given = sources
        .file
        .and_then(|(file, text)| from_file(file, text))
        .unwrap_or_default();
    // The value of an earlier run overrides the file's, which therefore takes no effect. Variables
    // and arguments in turn override the earlier run.
    for (name, _) in sources.inherited {
        given.remove(&**name);
    }

    // No declarations are known here.
    let is_declared = |_: &str| false;
    for prefix in PREFIXES {
        for (variable, text) in sources.environment {
            let Some(name) = parameter::name_after_prefix(prefix, variable, is_declared) else {
                continue;
            };

            // When Dagmar sets such a variable for a step, it quotes strings. Remove those quotes.
            let unquoted = ParameterKind::Text
                .parse_variable(text)
                .and_then(|parsed| parsed.as_text());
            let inferred = Value::infer(text);
            let origin = variable.clone();
            given.insert(
                name,
                GivenValue {
                    inferred,
                    text: unquoted,
                    origin,
                },
            );
        }
    }

    for argument in sources.arguments {
        let Some((name, text)) = argument.split_once('=') else {
            continue;
        };
        let inferred = Value::infer(text);
        let text = Some(text.to_owned());
        given.insert(
            name.to_owned(),
            GivenValue {
                inferred,
                text,
                origin: "-p".to_owned(),
            },
        );
    }
    given
}

fn from_file(file: &str, text: &str) -> Option<SortedMap<String, GivenValue>> {
    let mut report = Report::new(file, text);
    let tree = yaml::load(text, &mut report)?;

    // Prefer the JSON reading if the file is JSON: there `1e5` is a number, in YAML a string.
    let json: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
    let mut given = SortedMap::new();
    for (name, value) in tree.root().as_map()?.iter() {
        let exact = json.get(name.value).map(Value::from_json);
        let Some(inferred) = exact.or_else(|| to_value(value, &mut report)) else {
            continue;
        };
        let text = match value.view() {
            View::Scalar(scalar) if scalar.is_plain && !scalar.is_null() => {
                Some(scalar.text.to_owned())
            }
            _ => None,
        };
        given.insert(
            name.value.to_owned(),
            GivenValue {
                inferred,
                text,
                origin: file.to_owned(),
            },
        );
    }
    Some(given)
}
