//! The value of `python` that describes a virtual environment: its version and its packages.

use dagmar_types::graph::PythonEnvironment;

use super::defaults::read_path;
use super::field_reader::{Field, Fields};
use super::key_tables;
use crate::diagnostic::{DiagnosticCode, Report};
use crate::yaml::View;

/// Lockfiles that only their own tool can read, each with the command that converts it.
const FOREIGN_LOCKFILES: [(&str, &str); 3] = [
    ("poetry.lock", "poetry export -o requirements.txt"),
    ("Pipfile.lock", "pipenv requirements > requirements.txt"),
    ("pdm.lock", "pdm export -o requirements.txt"),
];

pub(super) fn read(field: Field<'_>, report: &mut Report<'_>) -> Option<PythonEnvironment> {
    let fields = Fields::read(field.map(report)?, key_tables::PYTHON, "`python`", report);
    let mut environment = PythonEnvironment::default();
    if let Some(version) = fields.text("version", report) {
        if !PythonEnvironment::is_version(version.value) {
            let help = "quote the version, as in `version: \"3.12\"`";
            report.invalid(DiagnosticCode::Command, "Python version", version, help);
            return None;
        }
        environment.version = version.value.to_owned();
    }

    if let Some(field) = fields.get("requirements") {
        match field.value.view() {
            View::List(_) => environment.packages = field.texts(report)?,
            _ => environment.requirements = read_path(field, report)?,
        }
    }

    if let Some(field) = fields.get("lockfile") {
        environment.lockfile = read_path(field, report)?;
        let name = environment.lockfile.rsplit('/').next().unwrap_or_default();
        if let Some((name, export)) = FOREIGN_LOCKFILES.iter().find(|(other, _)| *other == name) {
            let message = format!("cannot install packages from `{name}`");
            let help = format!("run `{export}`, and set `lockfile: requirements.txt`");
            report
                .error(DiagnosticCode::Command, field.key.span, message)
                .help(help);
            return None;
        }

        if let Some(other) = fields.get("requirements") {
            let message = "`requirements` and `lockfile` cannot be combined";
            let help = "remove `requirements`: the lockfile already lists all packages";
            report
                .error(DiagnosticCode::SynonymousKeys, other.key.span, message)
                .help(help);
        }
    }
    Some(environment)
}
