//! What a reproduction could not compare or restore.
//!
//! A reproduction runs an ended run, the *original*, again on its recorded inputs. Equal outputs
//! prove little if, for example, a step has read a file that the original left behind. The report
//! lists such caveats, and the serious ones turn the verdict "same" into "not verified".

use std::fmt;

/// A remark about one step of a reproduction, or about the whole run. Each `String` is a list of
/// names that is ready for display, such as `a.csv, b.csv`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Caveat {
    /// The original was not traced, so it has no hashes of these files.
    UnrecordedWrites(String),
    /// Files outside the project that only the original wrote.
    UnrepeatedWrites(String),
    /// Files outside the project that only the reproduction wrote.
    NewOutsideWrites(String),
    NotTraced {
        may_have_written: bool,
    },
    NoOutputs(Evidence),
    /// Files that the step read, and that the original wrote or may have written.
    Contaminated(String),
    UsedWorkingTree(String),
    /// Files of the snapshot that the step looked for in vain.
    NotRestored(String),
    /// Files of the working tree that the step looked for in vain.
    NotRecorded(String),
    /// Data outside the project that the original found, and the step did not.
    MissingInputs(String),
    /// The step has outputs, and printed something else than the original.
    OtherStdout,
    /// The step failed, and the inputs of the original are unknown.
    UnknownInputs,
    ChangedInputs(String),
    /// Inputs that changed during the original, which may have found other versions.
    EditedInputs(String),
    ChangedCredentials(String),
    UncomparedCredentials(String),
    Network(String),
    Environment(String),
    Variables(String),
    /// The variables and secrets of the two runs were hashed with different salts.
    UncomparedVariables,
    /// A step with `idempotent: false` kept its result.
    NotRun {
        has_outputs: bool,
    },
    NoRecordedResult,
    /// A step kept its result, although its inputs differ.
    Outdated(String),
    /// A step without a trace kept its result, although project files differ.
    PossiblyOutdated(String),
    /// A step kept its result, but these files that it had written could not be restored.
    UnrestoredWrites(String),
    /// Parameters whose defaults differ from those of the original.
    IgnoredDefaults(String),
}

/// What is known about a step without outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    SameLog,
    DifferentLog,
    UnreadableLog,
    UsedNetwork,
}

impl Caveat {
    /// Whether results may differ although all compared outputs are equal. That is not so for
    /// changed inputs: equal outputs show that the change did not matter.
    pub fn prevents_verification(&self) -> bool {
        match self {
            Caveat::UnrecordedWrites(_)
            | Caveat::UnrepeatedWrites(_)
            | Caveat::Contaminated(_)
            | Caveat::UsedWorkingTree(_)
            | Caveat::NotRestored(_)
            | Caveat::MissingInputs(_)
            | Caveat::EditedInputs(_)
            | Caveat::UnknownInputs
            | Caveat::NoRecordedResult
            | Caveat::Outdated(_)
            | Caveat::PossiblyOutdated(_) => true,
            Caveat::NotTraced { may_have_written } => *may_have_written,
            Caveat::NoOutputs(evidence) => *evidence != Evidence::SameLog,
            Caveat::NotRun { has_outputs } => *has_outputs,
            Caveat::NewOutsideWrites(_)
            | Caveat::OtherStdout
            | Caveat::NotRecorded(_)
            | Caveat::ChangedInputs(_)
            | Caveat::ChangedCredentials(_)
            | Caveat::UncomparedCredentials(_)
            | Caveat::Network(_)
            | Caveat::Environment(_)
            | Caveat::Variables(_)
            | Caveat::UncomparedVariables
            | Caveat::UnrestoredWrites(_)
            | Caveat::IgnoredDefaults(_) => false,
        }
    }

    /// The name in the API.
    pub fn kind(&self) -> &'static str {
        match self {
            Caveat::UnrecordedWrites(_) => "unrecorded_writes",
            Caveat::UnrepeatedWrites(_) | Caveat::NewOutsideWrites(_) => "outside_writes",
            Caveat::NotTraced { .. } => "not_traced",
            Caveat::NoOutputs(_) => "no_outputs",
            Caveat::Contaminated(_) | Caveat::UsedWorkingTree(_) => "contaminated",
            Caveat::NotRestored(_) | Caveat::UnrestoredWrites(_) => "not_restored",
            Caveat::NotRecorded(_) | Caveat::UnknownInputs => "not_recorded",
            Caveat::MissingInputs(_) => "missing_inputs",
            Caveat::OtherStdout => "stdout",
            Caveat::ChangedInputs(_) => "changed_inputs",
            Caveat::EditedInputs(_) => "edited_inputs",
            Caveat::ChangedCredentials(_) | Caveat::UncomparedCredentials(_) => "credentials",
            Caveat::Network(_) => "network",
            Caveat::Environment(_) => "environment",
            Caveat::Variables(_) | Caveat::UncomparedVariables => "variables",
            Caveat::NotRun { .. } => "not_run",
            Caveat::NoRecordedResult => "no_recorded_result",
            Caveat::Outdated(_) => "outdated",
            Caveat::PossiblyOutdated(_) => "possibly_outdated",
            Caveat::IgnoredDefaults(_) => "ignored_defaults",
        }
    }
}

impl fmt::Display for Caveat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Caveat::UnrecordedWrites(files) => {
                write!(
                    f,
                    "wrote {files}, which the original did not record: add `trace: true`"
                )
            }
            Caveat::UnrepeatedWrites(files) => write!(f, "did not write {files} again"),
            Caveat::NewOutsideWrites(files) => write!(f, "also wrote {files}"),
            Caveat::NotTraced { .. } => {
                f.write_str("cannot be traced, so only its declared outputs were compared")
            }
            Caveat::NoOutputs(Evidence::SameLog) => {
                f.write_str("has no outputs to compare; its stdout is identical")
            }
            Caveat::NoOutputs(Evidence::DifferentLog) => {
                f.write_str("has no outputs to compare, and its stdout differs")
            }
            Caveat::NoOutputs(Evidence::UnreadableLog) => {
                f.write_str("has no outputs to compare, and the logs could not be read")
            }
            Caveat::NoOutputs(Evidence::UsedNetwork) => {
                f.write_str("has no outputs to compare, and used the network")
            }
            Caveat::Contaminated(files) => {
                write!(f, "read {files}, which the original may have written")
            }
            Caveat::UsedWorkingTree(files) => {
                write!(f, "used the working tree instead of its copy: {files}")
            }
            Caveat::NotRestored(files) => write!(f, "needs {files}, which could not be restored"),
            Caveat::NotRecorded(files) => {
                write!(f, "looked for {files}, which the original did not record")
            }
            Caveat::MissingInputs(files) => write!(f, "needs {files}, which this machine lacks"),
            Caveat::OtherStdout => f.write_str("its stdout differs, which is not a result"),
            Caveat::UnknownInputs => f.write_str(
                "was not traced in the original, so files outside the snapshot are missing",
            ),
            Caveat::ChangedInputs(files) => {
                write!(f, "found other inputs than the original: {files}")
            }
            Caveat::EditedInputs(files) => {
                write!(f, "read {files}, which changed during the original run")
            }
            Caveat::ChangedCredentials(files) => {
                write!(f, "used today's {files}, which has changed")
            }
            Caveat::UncomparedCredentials(files) => {
                write!(f, "used today's {files}, which cannot be compared")
            }
            Caveat::Network(addresses) => write!(f, "used the network: {addresses}"),
            Caveat::Environment(changes) => write!(f, "ran in another environment: {changes}"),
            Caveat::Variables(names) => write!(f, "had other values of {names}"),
            Caveat::UncomparedVariables => {
                f.write_str("has variables that cannot be compared with those of another machine")
            }
            Caveat::NotRun { .. } => f.write_str(
                "kept its result because of `idempotent: false`; --run-non-idempotent runs it",
            ),
            Caveat::NoRecordedResult => f.write_str("was not run, and has no recorded result"),
            Caveat::Outdated(changes) => {
                write!(f, "kept its result, but its inputs would differ: {changes}")
            }
            Caveat::PossiblyOutdated(files) => {
                write!(
                    f,
                    "kept its result; it was not traced, and may read changed files: {files}"
                )
            }
            Caveat::UnrestoredWrites(files) => {
                write!(f, "kept its result, but {files} could not be restored")
            }
            Caveat::IgnoredDefaults(names) => {
                write!(
                    f,
                    "the recorded values replace the new defaults of {names}; -p sets them"
                )
            }
        }
    }
}
