//! The error for outputs that cannot be read, as shown to the owner of the step.

use std::fmt;

use dagmar_types::error::sanitize;

/// Outputs that cannot be read: the place, the reason, and what to write instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadOutput {
    pub(crate) location: OutputLocation,
    pub(crate) reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputLocation {
    /// A line of `$DAGMAR_OUTPUT`, from 1.
    Line(usize),
    File,
    Variable(String),
    Exports,
    All,
}

impl fmt::Display for BadOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.location {
            OutputLocation::Line(line) => write!(f, "$DAGMAR_OUTPUT line {line}: "),
            OutputLocation::File => write!(f, "$DAGMAR_OUTPUT: "),
            OutputLocation::Variable(name) => write!(f, "variable {}: ", sanitize(name)),
            OutputLocation::Exports => write!(f, "exported variables: "),
            OutputLocation::All => write!(f, "step outputs: "),
        }?;
        f.write_str(&self.reason)
    }
}
