//! Read-only queries on a YAML text, which the rules of `dagmar convert` share.
//!
//! The rules edit the text itself, and each edit shifts the offsets after it. So no parsed tree is
//! kept: [`with_root`] parses the current text for each query.

use super::ConversionNote;
use crate::diagnostic::{Diagnostics, Report};
use crate::source::Source;
use crate::yaml::{self, Map, View, Yaml};

/// Parses a document and calls `visit` with its root. Returns the default if it is not valid YAML.
pub fn with_root<T: Default>(text: &str, visit: impl FnOnce(Yaml<'_>) -> T) -> T {
    let source = Source::new("", text);
    let tree = yaml::load(text, &mut Report::new(&source));
    tree.as_ref()
        .map(|tree| visit(tree.root()))
        .unwrap_or_default()
}

/// Whether the document has one of these top-level keys.
pub fn has_key(text: &str, names: &[&str]) -> bool {
    with_root(text, |root| {
        root.as_map()
            .is_some_and(|root| names.iter().any(|name| root.get(name).is_some()))
    })
}

pub fn visit_maps<'t>(node: Yaml<'t>, visit: &mut impl FnMut(Map<'t>)) {
    match node.view() {
        View::Map(map) => {
            visit(map);
            for (_, value) in map.iter() {
                visit_maps(value, visit);
            }
        }
        View::List(list) => {
            for item in list.iter() {
                visit_maps(item, visit);
            }
        }
        View::Scalar(_) | View::Invalid => {}
    }
}

/// Those values of a mapping that are mappings themselves.
pub fn maps_in<'t>(map: Map<'t>) -> Vec<Map<'t>> {
    map.iter().filter_map(|(_, value)| value.as_map()).collect()
}

/// The text of a scalar; empty for any other value.
pub fn text_of<'t>(value: Yaml<'t>) -> &'t str {
    match value.view() {
        View::Scalar(scalar) => scalar.text,
        _ => "",
    }
}

/// The errors in a text that is not valid YAML.
pub fn syntax_errors(path: &str, text: &str) -> Option<Vec<ConversionNote>> {
    let source = Source::new(path, text);
    let mut report = Report::new(&source);
    yaml::load(text, &mut report);
    let diagnostics = report.finish();
    diagnostics.has_errors().then(|| notes(&diagnostics))
}

/// Errors and warnings with their help texts.
pub fn notes(diagnostics: &Diagnostics) -> Vec<ConversionNote> {
    diagnostics.iter().map(note).collect()
}

fn note(diagnostic: &crate::Diagnostic) -> ConversionNote {
    let help = diagnostic
        .help
        .iter()
        .map(|help| format!("; {help}"))
        .collect::<String>();
    let lines = diagnostic
        .location
        .iter()
        .map(|location| location.line)
        .collect();
    ConversionNote {
        lines,
        text: format!("{}{help}", diagnostic.message),
    }
}
