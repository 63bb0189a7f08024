//! Two steps of a run that use the same file, although nothing orders them.

use std::fmt;
use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::step_path::{format_step_path, wildcard_path};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Race {
    /// The file, from the root of the project.
    pub path: String,
    /// The dot path of the step whose result depends on the order.
    pub step: Arc<str>,
    /// The dot path of the step that writes the file.
    pub other: Arc<str>,
    /// Whether `step` writes the file too.
    pub is_written_by_both: bool,
    /// Whether `other` has changed content that `step` used, which fails the run. Otherwise the
    /// race is a warning.
    pub is_error: bool,
}

impl Race {
    /// Both steps with `*` for their items. The items of a map usually repeat the same race.
    pub fn tasks(&self) -> [String; 2] {
        [wildcard_path(&self.step), wildcard_path(&self.other)]
    }

    pub fn help(&self) -> String {
        let fix = if self.is_written_by_both {
            "write it to `dg.scratch()` or $DAGMAR_SCRATCH, or give each step its own file".into()
        } else if let Some([step, other]) = self.siblings() {
            format!("add {other} to the `needs` of {step} (`after=` in Python)")
        } else {
            let [step, other] = self.names();
            format!("let {step} start after {other} has ended, or give each its own file")
        };
        let path = &self.path;
        format!("{fix}; if the file does not matter, add {path:?} to the `ignore` list of `cache`")
    }

    fn names(&self) -> [String; 2] {
        [format_step_path(&self.step), format_step_path(&self.other)]
    }

    /// The two steps of one section that are or contain the racing ones. None if these are in
    /// different items, branches or calls of one step.
    fn siblings(&self) -> Option<[&str; 2]> {
        let mut parts = self.step.split('.').zip(self.other.split('.')).enumerate();
        let (position, (step, other)) = parts.find(|(_, (step, other))| step != other)?;
        // Names of steps alternate with keys of frames.
        position.is_multiple_of(2).then_some([step, other])
    }
}

impl fmt::Display for Race {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [step, other] = self.names();
        write!(f, "race on {}: ", self.path)?;
        match (self.is_written_by_both, self.is_error) {
            (false, true) => write!(f, "{other} changed it while or after {step} read it"),
            (false, false) => write!(
                f,
                "{step} reads it, and does not wait for {other} to write it"
            ),
            (true, true) => write!(f, "{other} changed it while {step} wrote and read it"),
            (true, false) => write!(f, "{step} and {other} both write it, in any order"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn help(step: &str, other: &str) -> String {
        let race = Race {
            path: "features.txt".to_owned(),
            step: step.into(),
            other: other.into(),
            is_written_by_both: false,
            is_error: true,
        };
        race.help()
    }

    #[test]
    fn needs_are_suggested_between_steps_of_one_section() {
        assert!(help("each.3.fit", "prepare").starts_with("add prepare to the `needs` of each "));
        assert!(help("each.3.fit", "each.3.load").starts_with("add load to the `needs` of fit "));
        assert!(help("each.3.fit", "each.4.load").starts_with("let each[3].fit start after "));
    }
}
