//! Detection of names that look the same but differ in their Unicode form.

use std::collections::HashMap;

use unicode_normalization::UnicodeNormalization;

use crate::diagnostic::{Code, PendingDiagnostic, Report, shown};
use crate::source::Spanned;

/// Rejects the later of two names that look the same, since readers could not distinguish them.
pub(crate) fn check<'t>(
    names: impl IntoIterator<Item = Spanned<&'t str>>,
    report: &mut Report<'_>,
) {
    let mut firsts: HashMap<String, Spanned<&str>> = HashMap::new();
    for name in names.into_iter().filter(|name| !name.value.is_ascii()) {
        let first = *firsts.entry(name.value.nfc().collect()).or_insert(name);
        if first.value == name.value {
            continue;
        }
        let (one, other) = (bytes(name.value), bytes(first.value));
        let message = format!(
            "`{}` stands twice, in two Unicode forms: {one} and {other}",
            shown(name.value)
        );
        let diagnostic = PendingDiagnostic::error(Code::DuplicateKey, name.span, message);
        let help = "write it the same way everywhere, or give one of them another name";
        report.add(diagnostic.note(first.span, "first here").help(help));
    }
}

/// Writes characters outside ASCII as code points.
fn bytes(name: &str) -> String {
    let escaped = name.chars().flat_map(|symbol| {
        if symbol.is_ascii() {
            symbol.to_string().chars().collect::<Vec<_>>()
        } else {
            symbol.escape_unicode().collect()
        }
    });
    shown(&escaped.collect::<String>())
}
