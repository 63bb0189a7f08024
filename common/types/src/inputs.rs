//! The inputs of an attempt, and the one way to say that one of them has changed.
//!
//! The cache, `retry`, `diff` and `reproduce` all ask what differs between two attempts. Each puts
//! what it knows of them into an [`InputList`], gets [`InputChange`]s from [`InputList::changes`],
//! and then applies its own policy. `dagmar-inputs` makes the lists of code and files.

use std::fmt;
use std::path::{Path, PathBuf};

use bincode::{Decode, Encode};

use crate::collections::{SortedMap, SortedSet};
use crate::data::display_path;
use crate::ids::Digest;
use crate::parameter::is_hidden;

/// Something on which the result of a step can depend. The keys of traces store the variants by
/// their position.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum StepInput {
    /// A part of the step's definition, named as in a pipeline file: `command`, `env.MODE`.
    Definition(String),
    Image,
    /// A parameter that the step is given, or one that it asked for and that did not exist.
    Parameter(String),
    /// The names of all parameters, for a step that sees all of them.
    ParameterNames,
    /// An artifact, or those that the step fetched by this pattern while it ran.
    Artifact(String),
    /// An inherited environment variable.
    Variable(String),
    Secret(String),
    /// The absolute path of the project, for a step that runs in place. Programs write it into
    /// manifests and other results.
    Directory,
    /// How many CPUs a program finds on its machine. Many libraries start a thread for each, and
    /// the order in which threads add up numbers changes the sum.
    HostCpus,
    /// A key of the step that says how it is executed, such as `resources.cpus`.
    Setting(String),
    /// The upstream builds and objects from which the partition of a deployed pipeline is built.
    /// For a step that may use the network, also the runs that references point to.
    UpstreamData,
    /// Which of the equal calls in its run a cached step is.
    Occurrence,
    Source(Box<CodeLocation>),
    /// Its path is relative to the project, unless it is absolute.
    File(PathBuf),
    OperatingSystem,
    Architecture,
    Gpu,
    GpuDriver,
    Python,
    Package(String),
    UpstreamRuns,
    /// The objects in a bucket that have made the run due.
    Objects,
    /// The result that a reference such as `churn@prod` means.
    Reference(String),
}

/// A part of a Python module, or a notebook.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct CodeLocation {
    pub file: PathBuf,
    /// A global name. None stands for the other statements of the file, and their order.
    pub name: Option<String>,
}

/// What is known of the inputs of one attempt.
#[derive(Clone, Debug, Default)]
pub struct InputList {
    known: SortedMap<StepInput, (Evidence, InputVersion)>,
    /// Select the inputs that are unknown. Any other that the list lacks was absent.
    unknown: Vec<fn(&StepInput) -> bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Evidence {
    /// The attempt is known to have had the input.
    Observed,
    /// Its command or its code names the input.
    Inferred,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InputVersion {
    /// Never shown.
    Hash(Digest),
    Text(String),
    /// It was edited during the attempt, which may have had either version.
    Edited,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputChange {
    pub input: StepInput,
    pub kind: ChangeKind,
    pub evidence: Evidence,
    /// The old and the new version, if they can be shown.
    pub values: [Option<String>; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Modified,
    Added,
    Removed,
    /// It changed while the step may have used it.
    DuringRun,
    /// Another step changed it while or after the step used it.
    Race,
}

impl StepInput {
    pub fn source(file: &Path, name: Option<&str>) -> StepInput {
        StepInput::Source(Box::new(CodeLocation {
            file: file.to_owned(),
            name: name.map(str::to_owned),
        }))
    }

    pub fn path(&self) -> Option<&Path> {
        match self {
            StepInput::Source(location) => Some(&location.file),
            StepInput::File(path) => Some(path),
            _ => None,
        }
    }

    /// Whether its hash is salted, so that nobody can guess its value.
    pub fn is_salted(&self) -> bool {
        matches!(self, StepInput::Variable(_) | StepInput::Secret(_))
    }

    /// Whether it says under which circumstances a step ran, and not what it was asked to compute.
    /// A new run reuses no result from other circumstances. A retry keeps such results, because
    /// people change the circumstances to make the failed step succeed.
    pub fn is_circumstance(&self) -> bool {
        use StepInput::{Directory, HostCpus, Secret, Setting, Variable};
        matches!(
            self,
            Variable(_) | Secret(_) | Directory | HostCpus | Setting(_)
        )
    }
}

impl InputList {
    pub fn add(&mut self, input: StepInput, evidence: Evidence, version: InputVersion) {
        self.known.insert(input, (evidence, version));
    }

    /// Adds an input with a version that may be shown.
    pub fn observe(&mut self, input: StepInput, version: impl Into<String>) {
        self.add(
            input,
            Evidence::Observed,
            InputVersion::Text(version.into()),
        );
    }

    pub fn mark_unknown(&mut self, is_unknown: fn(&StepInput) -> bool) {
        self.unknown.push(is_unknown);
    }

    /// The inputs that differ in `new`, in their order. One that is unknown on either side is left out.
    pub fn changes(&self, new: &InputList) -> Vec<InputChange> {
        let mut changes = Vec::new();
        for input in SortedSet::from_iter(self.known.keys().chain(new.known.keys())) {
            let mut unknown = self.unknown.iter().chain(&new.unknown);
            if unknown.any(|is_unknown| is_unknown(input)) {
                continue;
            }

            let sides = [self, new].map(|list| list.known.get(input));
            let versions = sides.map(|side| side.map(|(_, version)| version));
            let kind = match versions {
                _ if versions.contains(&Some(&InputVersion::Edited)) => ChangeKind::DuringRun,
                [old, new] if old == new => continue,
                [None, _] => ChangeKind::Added,
                [_, None] => ChangeKind::Removed,
                _ => ChangeKind::Modified,
            };
            let evidence = sides.into_iter().flatten().map(|(evidence, _)| *evidence);
            changes.push(InputChange {
                input: input.clone(),
                kind,
                evidence: evidence.max().unwrap_or(Evidence::Observed),
                values: versions.map(|version| match version {
                    Some(InputVersion::Text(text)) => Some(text.clone()),
                    _ => None,
                }),
            });
        }
        changes
    }
}

impl InputChange {
    pub fn new(input: StepInput, kind: ChangeKind) -> InputChange {
        InputChange {
            input,
            kind,
            evidence: Evidence::Observed,
            values: [None, None],
        }
    }

    pub fn modified(input: StepInput) -> InputChange {
        InputChange::new(input, ChangeKind::Modified)
    }

    pub fn of_file(path: &Path, kind: ChangeKind) -> InputChange {
        InputChange::new(StepInput::File(path.to_owned()), kind)
    }
}

impl fmt::Display for StepInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Definition(name) | Self::Setting(name) => f.write_str(name),
            Self::Image => f.write_str("container image"),
            Self::Parameter(name) if is_hidden(name) => f.write_str("constant"),
            Self::Parameter(name) => write!(f, "parameter {name}"),
            Self::ParameterNames => f.write_str("set of parameters"),
            Self::Artifact(name) => write!(f, "artifact {name}"),
            Self::Variable(name) => write!(f, "variable {name}"),
            Self::Secret(name) => write!(f, "secret {name}"),
            Self::Directory => f.write_str("project directory"),
            Self::HostCpus => f.write_str("number of CPUs"),
            Self::UpstreamData => f.write_str("upstream data"),
            Self::Occurrence => f.write_str("place among equal calls"),
            Self::Source(location) => match &location.name {
                Some(name) => write!(f, "source of {name} in {}", display_path(&location.file)),
                None => write!(f, "file {}", display_path(&location.file)),
            },
            Self::File(path) if path.as_os_str().is_empty() => {
                f.write_str("project's list of files")
            }
            Self::File(path) => write!(f, "file {}", display_path(path)),
            Self::OperatingSystem => f.write_str("operating system"),
            Self::Architecture => f.write_str("architecture"),
            Self::Gpu => f.write_str("GPU"),
            Self::GpuDriver => f.write_str("GPU driver"),
            Self::Python => f.write_str("Python"),
            Self::Package(name) => write!(f, "package {name}"),
            Self::UpstreamRuns => f.write_str("upstream run"),
            Self::Objects => f.write_str("input object"),
            Self::Reference(reference) => write!(f, "result of {reference}"),
        }
    }
}

impl fmt::Display for InputChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let input = &self.input;
        if self.values != [None, None] {
            let [old, new] = self
                .values
                .each_ref()
                .map(|value| value.as_deref().unwrap_or("none"));
            return write!(f, "{input} {old} → {new}");
        }
        match (self.kind, input.path()) {
            (ChangeKind::Modified, _) => write!(f, "{input} changed"),
            (ChangeKind::Added, _) => write!(f, "{input} was added"),
            (ChangeKind::Removed, _) => write!(f, "{input} was removed"),
            (ChangeKind::Race, Some(path)) => write!(f, "race on {}", display_path(path)),
            (ChangeKind::Race | ChangeKind::DuringRun, _) => {
                write!(f, "{input} changed during the run")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packages(versions: &[(&str, &str)]) -> InputList {
        let mut list = InputList::default();
        for (name, version) in versions {
            list.observe(StepInput::Package((*name).to_owned()), *version);
        }
        list
    }

    fn changes(old: &InputList, new: &InputList) -> Vec<String> {
        old.changes(new).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn an_input_that_a_list_lacks_was_absent_unless_it_is_unknown() {
        let old = packages(&[("a", "1"), ("b", "1"), ("c", "1")]);
        let mut new = packages(&[("b", "1"), ("c", "2"), ("d", "1")]);
        assert_eq!(
            changes(&old, &new),
            [
                "package a 1 → none",
                "package c 1 → 2",
                "package d none → 1"
            ]
        );

        new.mark_unknown(|input| matches!(input, StepInput::Package(_)));
        assert_eq!(old.changes(&new), []);
    }

    #[test]
    fn an_input_that_was_edited_during_an_attempt_equals_nothing() {
        let mut list = InputList::default();
        let module = StepInput::source(Path::new("a.py"), None);
        list.add(module, Evidence::Inferred, InputVersion::Edited);
        assert_eq!(changes(&list, &list), ["file a.py changed during the run"]);
    }
}
