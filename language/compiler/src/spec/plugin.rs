//! Services of `type: exec:NAME`, which an external program (a plugin) implements. Executors,
//! stores, notifiers and secrets providers all use this syntax.

use dagmar_types::plugin::Plugin;
use serde_json::Map;

use super::field_reader::Field;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::yaml::to_value;

pub(crate) fn is_plugin(kind: Spanned<&str>) -> bool {
    kind.value.starts_with(Plugin::PREFIX)
}

/// The options of a plugin: those next to its type, then those under `config`.
pub(crate) fn options<'t>(block: Field<'t>, report: &mut Report<'_>) -> Vec<Field<'t>> {
    let mut options = block.entries(report).unwrap_or_default();
    let config = options
        .iter()
        .copied()
        .find(|field| field.key.value == "config" && !field.is_empty());
    options.retain(|field| !["type", "config"].contains(&field.key.value));
    if let Some(config) = config {
        options.extend(config.entries(report).unwrap_or_default());
    }
    options
}

/// Only the plugin knows its options, so all of them are passed on unchecked.
pub(crate) fn read(
    kind: Spanned<&str>,
    options: &[Field<'_>],
    report: &mut Report<'_>,
) -> Option<Plugin> {
    let mut config = Map::new();
    for Field { key, value } in options {
        config.insert(key.value.to_owned(), to_value(*value, report)?.to_json());
    }
    let plugin = Plugin::new(kind.value.strip_prefix(Plugin::PREFIX)?, &config.into());
    if let Err(reason) = &plugin {
        let message = format!("invalid plugin `{}`", sanitize(kind.value));
        report
            .error(DiagnosticCode::UnknownType, kind.span, message)
            .help(format!("{reason}"));
    }
    plugin.ok()
}
