//! Secrets: the names that a step declares, and the source that provides them.
//!
//! The key `secrets` has two meanings. On a step, it lists names, as in `[API_TOKEN]`. At the top
//! of a pipeline or configuration file, it selects the source, as in `{type: dotenv}`. The compiler
//! never sees the values.

use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{SecretSource, Secrets, is_env_name};

use super::field_reader::{Field, Fields};
use super::{key_tables, plugin};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::suggest::did_you_mean;
use crate::yaml::{Map, View};

/// The source types, without their aliases in Magnus and runnable.
const TYPES: [&str; 5] = ["env", "dotenv", "files", "command", "aws-secrets-manager"];
const KNOWN_TYPES: &str = "env, dotenv, files, command, aws-secrets-manager, exec:NAME";

/// Reads the names of a step's secrets.
pub(crate) fn read_names(field: Field<'_>, report: &mut Report<'_>) -> Vec<String> {
    let mut names = Vec::new();
    for name in field.text_elements(report) {
        if !is_env_name(name.value) {
            let help = "use a valid environment variable name, such as `API_TOKEN`";
            report.invalid(DiagnosticCode::Variable, "secret name", name, help);
            continue;
        }
        names.push(name.value.to_owned());
    }

    names.sort();
    names.dedup();
    names
}

/// The secrets of a task that declares `names`, and whose code requests `on_demand` at run time.
/// A task without secrets does not record `source`, so its definition is the same for any provider.
pub(super) fn of_task(
    names: Vec<String>,
    on_demand: SortedSet<String>,
    source: &SecretSource,
) -> Secrets {
    let on_demand = on_demand
        .into_iter()
        .filter(|name| !names.contains(name))
        .collect();
    let secrets = Secrets {
        names,
        on_demand,
        ..Secrets::default()
    };
    if secrets.is_empty() {
        secrets
    } else {
        Secrets {
            source: source.clone(),
            ..secrets
        }
    }
}

/// Reads `{type: dotenv, location: .env}`. As in Magnus, the options may be nested in `config`.
pub(crate) fn read_source(field: Field<'_>, report: &mut Report<'_>) -> Option<SecretSource> {
    if let View::List(_) = field.value.view() {
        let message = "top-level `secrets` must select a provider, such as `{type: dotenv}`";
        let help = "list secret names in the steps that use them";
        report
            .error(DiagnosticCode::WrongType, field.key.span, message)
            .help(help);
        return None;
    }

    let map = field.map(report)?;
    if let Some(kind) = plugin_type(map) {
        let options = plugin::options(field, report);
        return plugin::read(kind, &options, report).map(SecretSource::Plugin);
    }

    let outer = Fields::read(map, key_tables::SECRETS, "`secrets`", report);
    let inner = match outer.get("config") {
        Some(config) => Fields::read(config.map(report)?, key_tables::SECRETS, "`config`", report),
        None => outer,
    };
    let span = field.key.span;
    let kind = outer.required("type", "`secrets`", span, Some(KNOWN_TYPES), report)?;
    read_builtin_source(kind.text(report)?, &outer, &inner, report)
}

/// The `type` of a source, if it names a plugin.
fn plugin_type(map: Map<'_>) -> Option<Spanned<&str>> {
    let scalar = map.field("type")?.value.as_scalar()?;
    let kind = Spanned {
        value: scalar.text,
        span: scalar.span,
    };
    plugin::is_plugin(kind).then_some(kind)
}

/// An option is taken from `inner`, the mapping under `config`, or else from `outer`.
fn read_builtin_source<'t>(
    kind: Spanned<&str>,
    outer: &Fields<'t>,
    inner: &Fields<'t>,
    report: &mut Report<'_>,
) -> Option<SecretSource> {
    let mut text = |key: &str| inner.get(key).or(outer.get(key))?.string(report);

    match kind.value {
        "env" | "env-secrets" | "env-secrets-manager" | "do-nothing" => {
            let prefix = text("prefix").unwrap_or_default();
            let suffix = text("suffix").unwrap_or_default();
            Some(SecretSource::Environment { prefix, suffix })
        }
        "dotenv" => Some(SecretSource::Dotenv {
            file: text("location").unwrap_or(".env".into()),
        }),
        "files" => Some(SecretSource::Files {
            folder: text("location").unwrap_or_default(),
        }),
        "command" => match text("command") {
            Some(text) => Some(SecretSource::Command { text }),
            None => {
                let message = "`secrets` is missing `command`";
                let help = "for example, `command: pass show app/$DAGMAR_SECRET`";
                report
                    .error(DiagnosticCode::MissingKey, kind.span, message)
                    .help(help);
                None
            }
        },
        "aws-secrets-manager" | "aws" => Some(SecretSource::Aws {
            region: text("region").unwrap_or_default(),
            prefix: text("prefix").unwrap_or_default(),
            location: text("location").unwrap_or_default(),
        }),
        _ => {
            let message = format!("unknown secrets provider `{}`", sanitize(kind.value));
            let help = did_you_mean(kind.value, TYPES)
                .unwrap_or_else(|| format!("expected one of: {KNOWN_TYPES}"));
            report
                .error(DiagnosticCode::UnknownType, kind.span, message)
                .help(help);
            None
        }
    }
}
