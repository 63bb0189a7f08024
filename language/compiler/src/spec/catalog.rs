//! The `catalog` key of a task: the artifacts that it gets and puts.
//!
//! A step stores the files that match the patterns under `put`, and a later step fetches them with
//! `get`.

use dagmar_types::artifact::{self, PathPattern};
use dagmar_types::graph::Catalog;
use dagmar_types::limits::WILDCARD_PATTERNS_MAX;
use dagmar_types::template::Template;

use super::field_reader::{Field, Fields};
use super::key_tables;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::yaml::View;

pub(crate) fn read(field: Field<'_>, report: &mut Report<'_>) -> Catalog {
    if let View::List(_) = field.value.view() {
        let message = "`catalog` must be a mapping, found a list";
        let help =
            "use `put: [a.csv]` to store artifacts and `get: [a.csv]` to fetch them in later steps";
        report
            .error(DiagnosticCode::WrongType, field.span(), message)
            .help(help);
        return Catalog::default();
    }

    let Some(map) = field.map(report) else {
        return Catalog::default();
    };
    let fields = Fields::read(map, key_tables::CATALOG, "`catalog`", report);
    let step_dir = fields.text("compute_data_folder", report);
    let configuration = report.configuration.clone();

    // The configuration's variables are already substituted. Escape the result, so that a remaining
    // `${x}` is not taken for a parameter.
    let configured_dir = configuration.data_folder.as_deref().map(Template::escape);
    let base_dir = step_dir
        .map(|step_dir| step_dir.value)
        .or(configured_dir.as_deref());
    let mut patterns = |key: &str| {
        let field = fields.get(key);
        field.map_or_else(Vec::new, |field| read_patterns(field, base_dir, report))
    };
    let get = patterns("get");
    let put = patterns("put");
    let optional = fields.boolean("optional", report);
    let store_copy = fields.boolean("store_copy", report);
    if get.is_empty() && put.is_empty() {
        return Catalog::default();
    }

    let is_optional = optional == Some(true);
    let is_hash_only = store_copy == Some(false);
    Catalog {
        get,
        put,
        is_optional,
        is_hash_only,
        ..Catalog::default()
    }
}

/// Reads a list of patterns of files.
pub(crate) fn patterns(field: Field<'_>, report: &mut Report<'_>) -> Vec<String> {
    read_patterns(field, None, report)
}

/// Reads a list of patterns, which are relative to `base_dir` if there is one.
fn read_patterns(field: Field<'_>, base_dir: Option<&str>, report: &mut Report<'_>) -> Vec<String> {
    if let View::Scalar(scalar) = field.value.view() {
        let message = format!(
            "`{}` must be a list, found {}",
            field.key.value,
            scalar.kind()
        );
        let example = if scalar.is_null() {
            "data/*.csv"
        } else {
            scalar.text
        };

        let help = format!("use `{}: [\"{}\"]`", field.key.value, sanitize(example));
        report
            .error(DiagnosticCode::WrongType, field.span(), message)
            .help(help);
        return Vec::new();
    }

    let items = field.elements(report).into_iter();
    let patterns: Vec<_> = items
        .filter_map(|item| read_pattern(item, base_dir, report))
        .collect();
    if !artifact::can_compile_all(&patterns) {
        let key = field.key.value;
        let message =
            format!("`{key}` has more than {WILDCARD_PATTERNS_MAX} patterns with wildcards");
        let help = "name the directory that contains the files";
        report
            .error(DiagnosticCode::TooLarge, field.span(), message)
            .help(help);
    }
    patterns
}

pub(super) fn read_pattern(
    field: Field<'_>,
    base_dir: Option<&str>,
    report: &mut Report<'_>,
) -> Option<String> {
    let text = field.text(report)?;
    let pattern = match base_dir {
        // An absolute path would replace the directory, so it is validated unchanged.
        Some(base_dir) if !text.value.starts_with('/') => {
            format!("{}/{}", base_dir.trim_end_matches('/'), text.value)
        }
        _ => text.value.to_owned(),
    };

    // Placeholders have no values yet, so validate the pattern with a dummy in their place.
    let Err(reason) = PathPattern::validate(&Template(&pattern).filled_with("x")) else {
        return Some(pattern);
    };
    let message = format!("invalid path pattern `{}`: {reason}", sanitize(&pattern));
    let help = "use paths relative to the step's working directory, such as `data/*.csv`, \
                `models` or `**/*.json`";
    report
        .error(DiagnosticCode::CatalogPath, text.span, message)
        .help(help);
    None
}
