//! Migration of Magnus and runnable files to Dagmar. Each rule edits the text and preserves
//! comments; an edit is applied only if the meaning of the file is unchanged.

mod argo;
mod edits;
mod python;
#[cfg(test)]
mod tests;
mod yaml_queries;
mod yaml_rules;

use std::path::Path;

use python::convert_python;
use yaml_queries::{has_key, syntax_errors};
use yaml_rules::{convert_configuration, convert_pipeline};

use crate::spec::key_tables;

/// Converts a file. Python programs are detected by name, pipelines and configurations by their
/// keys.
pub fn convert(path: &Path, text: &str) -> Conversion {
    let name = path.display().to_string();
    if path.extension().is_some_and(|extension| extension == "py") {
        convert_python(text)
    } else if has_key(text, &["dag", "steps"]) {
        convert_pipeline(&name, text)
    } else if is_configuration(text) {
        convert_configuration(&name, text)
    } else if let Some(unresolved) = syntax_errors(&name, text) {
        Conversion {
            text: text.to_owned(),
            unresolved,
            is_unreadable: true,
            ..Conversion::default()
        }
    } else {
        let summary = "not a pipeline or a configuration; parameter files need no conversion";
        let unresolved = vec![ConversionNote::without_lines(summary.to_owned())];
        Conversion {
            text: text.to_owned(),
            unresolved,
            ..Conversion::default()
        }
    }
}

fn is_configuration(text: &str) -> bool {
    // `magnus-config.yaml` has its services under `defaults`.
    let keys = Vec::from_iter(key_tables::CONFIGURATION.names().chain(["defaults"]));
    has_key(text, &keys)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conversion {
    pub text: String,
    /// The changes that were made to the text.
    pub translated: Vec<ConversionNote>,
    /// Issues that the user must resolve, each with the reason.
    pub unresolved: Vec<ConversionNote>,
    /// The file is not valid YAML, so its kind is unknown.
    pub is_unreadable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConversionNote {
    /// 1-based lines of the original file.
    pub lines: Vec<usize>,
    pub text: String,
}

impl ConversionNote {
    fn without_lines(text: String) -> Self {
        ConversionNote {
            lines: Vec::new(),
            text,
        }
    }
}
