//! Files of Magnus and runnable in the words of Dagmar. Each rule changes the text and keeps the
//! comments; a change stays only if the file still means the same.

mod argo;
mod edits;
mod files;
mod programs;
#[cfg(test)]
mod tests;

use std::path::Path;

use files::{configuration, has_key, pipeline, syntax_errors};
use programs::program;

use crate::spec::keys;

/// Converts a file: a Python program by its name, a pipeline or a configuration by its keys.
pub fn convert(path: &Path, text: &str) -> Conversion {
    let name = path.display().to_string();
    if path.extension().is_some_and(|ending| ending == "py") {
        program(text)
    } else if has_key(text, &["dag", "steps"]) {
        pipeline(&name, text)
    } else if has_key(text, keys::CONFIGURATION.known) || has_key(text, &["defaults"]) {
        configuration(&name, text)
    } else if let Some(left) = syntax_errors(&name, text) {
        Conversion { text: text.to_owned(), left, is_unreadable: true, ..Conversion::default() }
    } else {
        let summary = "no pipeline and no configuration; a file of parameters works as it is";
        let left = vec![Note { lines: Vec::new(), text: summary.to_owned() }];
        Conversion { text: text.to_owned(), left, ..Conversion::default() }
    }
}

/// The result of a conversion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conversion {
    pub text: String,
    pub translated: Vec<Note>,
    /// Things that a person has to decide, each with the reason.
    pub left: Vec<Note>,
    /// Whether the file is no YAML, so that nothing is known of it.
    pub is_unreadable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// Lines of the old file, from 1.
    pub lines: Vec<usize>,
    pub text: String,
}
