//! The value of `python` that describes a virtual environment: its version and its packages.

use dagmar_common::graph::PythonEnvironment;

use super::defaults::read_path;
use super::field_reader::{Field, Fields};
use super::key_tables;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::yaml::View;

pub(super) fn read(field: Field<'_>, report: &mut Report<'_>) -> Option<PythonEnvironment> {
    let fields = Fields::read(field.map(report)?, key_tables::PYTHON, "`python`", report);
    let mut environment = PythonEnvironment::default();
    if let Some(version) = fields.text("version", report) {
        if !PythonEnvironment::is_version(version.value) {
            let message = format!("invalid Python version `{}`", sanitize(version.value));
            let help = "quote the version, as in `version: \"3.12\"`";
            report.error(DiagnosticCode::Command, version.span, message).help(help);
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
        if let Some(other) = fields.get("requirements") {
            let message = "`requirements` and `lockfile` cannot be combined";
            let help = "remove `requirements`: the lockfile already lists all packages";
            report.error(DiagnosticCode::SynonymousKeys, other.key.span, message).help(help);
        }
    }
    Some(environment)
}
