//! Conversion rules for pipelines and configurations.
//!
//! A rule only proposes edits. They are kept if the file still compiles to the same graph or
//! configuration, so a rule need not know every case in which it would change the meaning.

use std::sync::Arc;

use dagmar_common::graph::PythonFunction;

use super::edits::{Edit, add_after, apply, remove, unnest};
use super::yaml_queries::{has_key, maps_in, notes, syntax_errors, text_of, visit_maps, with_root};
use super::{Conversion, ConversionNote, argo};
use crate::compile_file;
use crate::configuration::{Configuration, dummy_variables, read_configuration};
use crate::diagnostic::Severity;
use crate::source::{Source, SourceSpan};
use crate::yaml::Map;

/// A conversion rule: a summary for the user, and a function that computes the edits.
struct Rule {
    summary: &'static str,
    edits: fn(&str, Map<'_>) -> Vec<Edit>,
}

/// Applied in order, each to the text that the previous rule has left.
const PIPELINE_RULES: [Rule; 8] = [
    Rule {
        summary: "renamed `as-is` to `stub`",
        edits: rename_as_is,
    },
    Rule {
        summary: "added `command_type: python` to steps that call a function",
        edits: add_python_command_type,
    },
    Rule {
        summary: "removed `dag:` and moved its keys to the top level",
        edits: unnest_dag,
    },
    Rule {
        summary: "removed `dag:` and moved its keys to the top level; added `import_as` and \
                  `convert_values`, so that the old imports and conversions keep working",
        edits: unnest_dag_with_its_defaults,
    },
    Rule {
        summary: "renamed `max_attempts` to `retry`",
        edits: rename_max_attempts,
    },
    Rule {
        summary: "renamed `max_time` of a step to `timeout`",
        edits: rename_step_max_time,
    },
    Rule {
        summary: "renamed `max_time` of a pipeline or branch to `time_limit`",
        edits: rename_section_max_time,
    },
    Rule {
        summary: "removed `type: task`, which is the default",
        edits: remove_default_type,
    },
];

const CONFIGURATION_RULES: [Rule; 2] = [
    Rule {
        summary: "renamed services to `executor`, `run_log_store` and `experiment_tracker`",
        edits: rename_services,
    },
    Rule {
        summary: "changed the secrets provider to `type: env`",
        edits: rename_env_secrets,
    },
];

/// Options that Dagmar accepts and ignores.
const IGNORED_OPTIONS: [(&str, &str); 3] = [
    ("auto_remove_container", "containers are always removed"),
    ("object_serialisation", "objects are always pickled"),
    ("pickler", "objects are always pickled"),
];

/// Converts a pipeline. A file with errors is left unchanged, and the errors are reported.
pub fn convert_pipeline(path: &str, text: &str) -> Conversion {
    let compile = |text: &str| {
        let configuration = Arc::new(Configuration::default());
        compile_file(path, text, None, configuration)
    };
    let before = compile(text);
    let mut conversion = Conversion {
        text: text.to_owned(),
        ..Conversion::default()
    };
    conversion.unresolved = notes(&before.diagnostics);
    if before.graph.is_some() {
        let is_equivalent = |new: &str| compile(new).graph == before.graph;
        conversion.apply_rules(&PIPELINE_RULES, &is_equivalent);
        if has_key(&conversion.text, &["dag"]) {
            let text = "kept `dag:` because the file has other top-level keys".to_owned();
            conversion
                .unresolved
                .push(ConversionNote::without_lines(text));
        }
    }
    conversion
}

/// Converts a configuration file.
pub fn convert_configuration(path: &str, text: &str) -> Conversion {
    let read = |text: &str| {
        let files = [(path.to_owned(), text.to_owned())];
        // The real values of variables are only known at run time.
        read_configuration(&files, &dummy_variables(text))
    };

    // The Argo translation is not a rule, because it does change how Dagmar reads the file. It is
    // kept if the result is valid YAML.
    let unchanged = Conversion {
        text: text.to_owned(),
        ..Conversion::default()
    };
    let mut conversion = unchanged.clone();
    argo::translate(&mut conversion);
    if syntax_errors(path, &conversion.text).is_some() {
        conversion = unchanged;
    }

    let (before, diagnostics) = read(&conversion.text);
    let mut unresolved = notes(&diagnostics);
    if conversion.text != text {
        // Notes must cite lines of the original file, but these came from the edited text.
        for note in unresolved.iter_mut() {
            note.lines.clear();
        }
    }

    conversion.unresolved.extend(unresolved);
    conversion.apply_rules(&CONFIGURATION_RULES, &|new| {
        let (after, diagnostics_after) = read(new);
        after == before
            && diagnostics_after.count(Severity::Error) == diagnostics.count(Severity::Error)
    });
    if before.export_target().is_some() && before.shared_store().is_none() {
        argo::add_store_placeholder(&mut conversion);
    }

    conversion.unresolved.extend(ignored_options(path, text));
    conversion
}

/// A note for each of the [`IGNORED_OPTIONS`] that a configuration sets.
fn ignored_options(path: &str, text: &str) -> Vec<ConversionNote> {
    let source = Source::new(path, text);
    let mut found = Vec::new();
    for (option, reason) in IGNORED_OPTIONS {
        let mut lines = Vec::new();
        with_root(text, |root| {
            visit_maps(root, &mut |map| {
                if let Some((key, _)) = map.get(option) {
                    lines.push(source.line_of(key.span.start));
                }
            });
        });
        if !lines.is_empty() {
            found.push(ConversionNote {
                lines,
                text: format!("`{option}` has no effect: {reason}"),
            });
        }
    }
    found
}

impl Conversion {
    fn apply_rules(&mut self, rules: &[Rule], is_equivalent: &dyn Fn(&str) -> bool) {
        for rule in rules {
            let edits = with_root(&self.text, |root| {
                root.as_map()
                    .map_or_else(Vec::new, |root| (rule.edits)(&self.text, root))
            });
            if edits.is_empty() {
                continue;
            }

            let new = apply(&self.text, edits);
            if is_equivalent(&new) {
                self.text = new;
                self.translated
                    .push(ConversionNote::without_lines(rule.summary.to_owned()));
            }
        }
    }
}

/// The mapping under `dag:`, or the root itself.
fn pipeline_of(root: Map<'_>) -> Map<'_> {
    root.get("dag")
        .and_then(|(_, dag)| dag.as_map())
        .unwrap_or(root)
}

/// All mappings with `steps`: the pipeline, its sections and branches.
fn groups<'t>(root: Map<'t>) -> Vec<Map<'t>> {
    let mut stack = vec![pipeline_of(root)];
    let mut groups = Vec::new();
    while let Some(group) = stack.pop() {
        groups.push(group);
        let inside = |map: Map<'t>, name| map.get(name).and_then(|(_, value)| value.as_map());
        let steps: Vec<Map<'_>> = inside(group, "steps").map_or_else(Vec::new, maps_in);
        for step in steps {
            stack.extend(inside(step, "branch"));
            stack.extend(inside(step, "branches").map_or_else(Vec::new, maps_in));
        }
        stack.extend(inside(group, "sections").map_or_else(Vec::new, maps_in));
    }
    groups
}

fn steps(root: Map<'_>) -> Vec<Map<'_>> {
    let groups = groups(root).into_iter();
    let steps = groups.filter_map(|group| group.get("steps")?.1.as_map());
    steps.flat_map(maps_in).collect()
}

fn replace(span: SourceSpan, new: &str) -> Edit {
    Edit {
        range: span.start as usize..span.end as usize,
        replacement: new.to_owned(),
    }
}

/// Renames a key in all these mappings, unless the new name is taken.
fn rename(maps: Vec<Map<'_>>, old: &str, new: &str) -> Vec<Edit> {
    let maps = maps.into_iter().filter(|map| map.get(new).is_none());
    maps.filter_map(|map| Some(replace(map.get(old)?.0.span, new)))
        .collect()
}

fn rename_as_is(_: &str, root: Map<'_>) -> Vec<Edit> {
    let types = steps(root).into_iter().filter_map(|step| step.get("type"));
    let old = types.filter(|(_, kind)| text_of(*kind) == "as-is");
    old.map(|(_, kind)| replace(kind.span(), "stub")).collect()
}

fn add_python_command_type(text: &str, root: Map<'_>) -> Vec<Edit> {
    // Python is the default command type only under `dag:`, which a later rule removes.
    if root.get("dag").is_none() {
        return Vec::new();
    }
    let untyped = steps(root)
        .into_iter()
        .filter(|step| step.get("command_type").is_none());
    let commands = untyped.filter_map(|step| step.get("command"));
    let functions = commands.filter(|(_, value)| PythonFunction::is_path(text_of(*value).trim()));
    let typed = functions.map(|(key, value)| {
        add_after(
            text,
            key.span.start as usize,
            value.span().end as usize,
            "command_type: python",
        )
    });
    typed.collect()
}

fn unnest_dag(text: &str, root: Map<'_>) -> Vec<Edit> {
    let has_other_keys = root
        .iter()
        .any(|(key, _)| !["dag", "parameters"].contains(&key.value));
    if has_other_keys {
        return Vec::new();
    }
    let Some((key, dag)) = root.get("dag") else {
        return Vec::new();
    };
    let first = dag.as_map().and_then(|dag| dag.iter().next());
    let inner = first.map(|(first, _)| first.span.start as usize);
    inner
        .and_then(|inner| unnest(text, key.span.start as usize, inner))
        .unwrap_or_default()
}

/// Like [`unnest_dag`], and spells out the defaults that `dag:` implies. This rule runs after that
/// one, so it only finds `dag:` if removing the key without the defaults would change the graph.
fn unnest_dag_with_its_defaults(text: &str, root: Map<'_>) -> Vec<Edit> {
    let mut edits = unnest_dag(text, root);
    // The first edit deletes the `dag:` line. Put the defaults in its place.
    if let Some(first) = edits.first_mut() {
        let defaults = [
            ("import_as", "[magnus, runnable]"),
            ("convert_values", "true"),
        ];
        let missing = defaults
            .iter()
            .filter(|(key, _)| pipeline_of(root).get(key).is_none());
        let lines: Vec<_> = missing
            .map(|(key, value)| format!("{key}: {value}\n"))
            .collect();
        first.replacement = lines.concat();
    }
    edits
}

fn rename_max_attempts(_: &str, root: Map<'_>) -> Vec<Edit> {
    rename(steps(root), "max_attempts", "retry")
}

fn rename_step_max_time(_: &str, root: Map<'_>) -> Vec<Edit> {
    rename(steps(root), "max_time", "timeout")
}

fn rename_section_max_time(_: &str, root: Map<'_>) -> Vec<Edit> {
    rename(groups(root), "max_time", "time_limit")
}

fn remove_default_type(text: &str, root: Map<'_>) -> Vec<Edit> {
    let types = steps(root).into_iter().filter_map(|step| step.get("type"));
    let plain = types.filter(|(_, kind)| text_of(*kind) == "task");
    let removed =
        plain.map(|(key, kind)| remove(text, key.span.start as usize, kind.span().end as usize));
    removed.collect()
}

fn rename_services(_: &str, root: Map<'_>) -> Vec<Edit> {
    let names = [
        ("pipeline-executor", "executor"),
        ("pipeline_executor", "executor"),
        ("run-log-store", "run_log_store"),
        ("experiment-tracker", "experiment_tracker"),
    ];
    names
        .iter()
        .flat_map(|(old, new)| rename(vec![root], old, new))
        .collect()
}

fn rename_env_secrets(_: &str, root: Map<'_>) -> Vec<Edit> {
    let kind = root
        .get("secrets")
        .and_then(|(_, secrets)| secrets.as_map()?.get("type"));
    let old = kind.filter(|(_, kind)| text_of(*kind).starts_with("env-secrets"));
    old.map(|(_, kind)| replace(kind.span(), "env"))
        .into_iter()
        .collect()
}
