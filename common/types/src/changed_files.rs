//! Tells later steps which files of the project a step has changed in its own copy.
//!
//! Their copies would have the older content, so their workers leave these files out. The notes are
//! outputs of the kind [`OutputKind::File`], which reach the same steps as artifacts do, and which
//! a retry keeps. No artifact has such a name.

use std::path::Path;

use crate::artifact::POSITION_PREFIX;
use crate::output::{OutputKind, OutputSource, OutputValue};
use crate::value::Value;

/// Starts the name of the output, which continues with `FIRST//LAST`.
pub(crate) const PREFIX: &str = "/changed/";
const SEPARATOR: &str = "//";

/// The files of a project from `first` to `last`, in the order of paths. That is one file, unless a
/// step has changed too many to name each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedFiles<'a> {
    /// Relative to the root of the project.
    pub first: &'a Path,
    pub last: &'a Path,
}

impl<'a> ChangedFiles<'a> {
    /// The output of the step with this name.
    pub fn to_output(self, step: &str) -> OutputValue {
        let first = self.first.display();
        let last = self.last.display();
        OutputValue {
            key: OutputKind::File.key(&format!("{PREFIX}{first}{SEPARATOR}{last}")),
            value: Value::text(step),
            source: OutputSource::Variable,
        }
    }

    /// None for the key of any other output.
    pub fn from_key(key: &'a str) -> Option<Self> {
        let name = OutputKind::File.name_in(key)?.strip_prefix(PREFIX)?;
        let (first, last) = name.split_once(SEPARATOR)?;
        Some(ChangedFiles {
            first: Path::new(first),
            last: Path::new(last),
        })
    }
}

/// The name of the step in the value of such an output.
pub fn step_in(value: &Value) -> String {
    let text = value.unquoted();
    let (step, _) = text.split_once(POSITION_PREFIX).unwrap_or((&text, ""));
    step.trim_end().to_owned()
}
