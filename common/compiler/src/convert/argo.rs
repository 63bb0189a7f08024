//! Conversion of the Argo options of Magnus and runnable.
//!
//! Nested options are flattened: `argoWorkflow.metadata.namespace` becomes `namespace`. Options
//! without an equivalent are commented out, with a note on what to use instead.

use super::edits::{Edit, add_before, apply, comment_out, remove};
use super::yaml_queries::{maps_in, syntax_errors, text_of, visit_maps, with_root};
use super::{Conversion, ConversionNote};
use crate::diagnostic::Report;
use crate::source::Source;
use crate::spec::field_reader::Field;
use crate::spec::key_tables;
use crate::yaml::{Map, View, Yaml, to_value};

const VOLUMES: &str = "custom_volumes";
/// Mappings that group options in runnable, and do not exist in Dagmar.
const GROUPS: [&str; 5] = [
    "defaults",
    "argoWorkflow",
    "metadata",
    "spec",
    "templateDefaults",
];

/// runnable's options with their names in Dagmar.
const MOVED: [(&str, &str); 13] = [
    (VOLUMES, "persistent_volumes"),
    ("defaults.image", "image"),
    ("defaults.imagePullPolicy", "image_pull_policy"),
    ("defaults.resources", "resources"),
    ("defaults.nodeSelector", "node_selector"),
    ("defaults.tolerations", "tolerations"),
    ("argoWorkflow.metadata.generateName", "name"),
    ("argoWorkflow.metadata.namespace", "namespace"),
    ("argoWorkflow.metadata.labels", "labels"),
    ("argoWorkflow.metadata.annotations", "annotations"),
    (
        "argoWorkflow.spec.serviceAccountName",
        "service_account_name",
    ),
    ("argoWorkflow.spec.parallelism", "parallelism"),
    (
        "argoWorkflow.spec.activeDeadlineSeconds",
        "max_workflow_duration_in_seconds",
    ),
];

/// Options that must be migrated by hand, with instructions.
const REPLACED: [(&str, &str); 12] = [
    ("env", "set `env` on the steps"),
    ("active_deadline_seconds", "set `timeout` on the steps"),
    ("timeout", "set `timeout` on the steps"),
    ("fail_fast", "define failure handling in the pipeline"),
    (
        "secret_from_k8s",
        "list each key of the Secret under `secrets_from_k8s`",
    ),
    (
        VOLUMES,
        "use `persistent_volumes`, which mounts claims as writable",
    ),
    (
        "pvc_for_runnable",
        "steps share a store; to mount your own volume, use `persistent_volumes`",
    ),
    ("configmap_cache_name", "step results are kept in the store"),
    (
        "cron_schedule",
        "set `on: {schedule: {cron: …, time_zone: …}}` in the pipeline",
    ),
    ("retry_strategy", "set `retry` on the steps"),
    ("max_step_duration_in_seconds", "set `timeout` on the steps"),
    (
        "parallelism",
        "set `max_parallel` on the map or parallel step",
    ),
];

/// Renames and moves runnable's options.
pub fn translate(conversion: &mut Conversion) {
    let original = conversion.text.clone();
    rename_override_options(conversion);
    // Parse again for each option, because every move shifts the offsets.
    for (old, new) in MOVED {
        let text = &conversion.text;
        let edits = with_root(text, |root| move_option(text, argo_config(root)?, old, new));
        if let Some(edits) = edits {
            conversion.text = apply(text, edits);
            let note = ConversionNote::without_lines(format!("renamed `{old}` to `{new}`"));
            conversion.translated.push(note);
        }
    }
    comment_out_unsupported(conversion, &original);
}

/// Writes `node_selector` for `nodeSelector`, and so on.
fn rename_override_options(conversion: &mut Conversion) {
    let old = &conversion.text;
    let mut edits = Vec::new();
    with_root(old, |root| {
        let overrides = argo_config(root).and_then(|options| options.get("overrides")?.1.as_map());
        for settings in overrides.map_or_else(Vec::new, maps_in) {
            for new in key_tables::ARGO_OVERRIDE.names() {
                if settings.get(new).is_some() {
                    continue;
                }
                let Some(Field { key, .. }) = find_option(settings, new) else {
                    continue;
                };
                let range = key.span.start as usize..key.span.end as usize;
                edits.push(Edit {
                    range,
                    replacement: new.to_owned(),
                });
                let lines = vec![Source::new("", old).line_of(key.span.start)];
                let text = format!("renamed `{}` to `{new}`", key.value);
                conversion.translated.push(ConversionNote { lines, text });
            }
        }
    });
    conversion.text = apply(old, edits);
}

/// Comments out the options that must be migrated by hand, and names their replacements.
/// `original` is the text before any option was moved; the notes cite its line numbers.
fn comment_out_unsupported(conversion: &mut Conversion, original: &str) {
    let old = &conversion.text;
    let original_options = unsupported_options(original);
    let remaining = unsupported_options(old);
    let mut edits: Vec<_> = remaining
        .iter()
        .filter_map(|item| comment_out(old, item.entry))
        .collect();

    // Edits must not overlap, so drop each one that lies within an earlier one. The options of a
    // group all comment out the whole group, and an alias can point into such a group.
    edits.sort_by_key(|edit| edit.range.start);
    edits.dedup_by(|inner, outer| inner.range.start < outer.range.end);
    let new = apply(old, edits);

    // Commenting out an anchor breaks its aliases. In that case, keep the text and only add notes.
    let is_readable = syntax_errors("", &new).is_none();
    for unsupported in remaining {
        let name = unsupported.path.rsplit('.').next().unwrap_or_default();
        let help =
            migration_help(name).unwrap_or("see `dagmar help argo` for the supported options");
        let is_comment = is_readable && comment_out(old, unsupported.entry).is_some();
        let done = if is_comment {
            " and was commented out"
        } else {
            ""
        };

        let occurrences = original_options
            .iter()
            .filter(|item| item.path == unsupported.path);
        let lines = occurrences
            .map(|item| Source::new("", original).line_of(item.key))
            .collect();
        let text = format!("`{name}` is not supported{done}: {help}");
        conversion.unresolved.push(ConversionNote { lines, text });
    }

    if is_readable {
        conversion.text = new;
    }
}

/// An option that Dagmar does not support, at least in this position.
struct UnsupportedOption {
    /// Identifies the option across edits of the text. It starts with the name of the override, if
    /// any: `gpu.timeout` in the override `gpu`, and `.defaults.timeout` outside of overrides.
    path: String,
    /// The offset of its key.
    key: u32,
    /// The offset of the entry to comment out: the option, or its outermost group.
    entry: usize,
}

fn unsupported_options(text: &str) -> Vec<UnsupportedOption> {
    let mut found = Vec::new();
    with_root(text, |root| {
        let Some(options) = argo_config(root) else {
            return;
        };
        collect_unsupported(options, "", None, &mut found);
        // `parallelism` is supported at the top level, where it limits the whole workflow.
        found.retain(|unsupported| unsupported.path != ".parallelism");
        let overrides = options.get("overrides").and_then(|(_, all)| all.as_map());
        for (name, settings) in overrides.into_iter().flat_map(Map::iter) {
            let Some(settings) = settings.as_map() else {
                continue;
            };
            collect_unsupported(settings, name.value, None, &mut found);
        }
    });
    found
}

/// Adds the unsupported options of the mapping at `path`. `outermost_group` is the offset of the
/// outermost of the [`GROUPS`] around the mapping. Dagmar supports no option inside a group.
fn collect_unsupported(
    map: Map<'_>,
    path: &str,
    outermost_group: Option<usize>,
    found: &mut Vec<UnsupportedOption>,
) {
    for (key, value) in map.iter() {
        let path = format!("{path}.{}", key.value);
        let entry = outermost_group.unwrap_or(key.span.start as usize);
        let is_group = GROUPS.iter().any(|name| is_same_word(name, key.value));
        if is_group && let Some(inner) = value.as_map() {
            collect_unsupported(inner, &path, Some(entry), found);
        } else if outermost_group.is_some() || migration_help(key.value).is_some() {
            found.push(UnsupportedOption {
                path,
                key: key.span.start,
                entry,
            });
        }
    }
}

/// The instructions for an option that must be migrated by hand.
fn migration_help(option: &str) -> Option<&'static str> {
    REPLACED
        .iter()
        .find(|(name, _)| is_same_word(name, option))
        .map(|(_, help)| *help)
}

/// Ignores case and `_`, since runnable treats `nodeSelector` and `node_selector` as one option.
fn is_same_word(a: &str, b: &str) -> bool {
    a.replace('_', "").eq_ignore_ascii_case(&b.replace('_', ""))
}

/// An option in any of its spellings.
fn find_option<'t>(map: Map<'t>, name: &str) -> Option<Field<'t>> {
    let (key, value) = map.iter().find(|(key, _)| is_same_word(key.value, name))?;
    Some(Field { key, value })
}

/// Adds `store: $store`, for the user to fill in. A volume of the old configuration would be a bad
/// default for the store, because it is rarely mounted on the machine that compiles the pipeline.
pub fn add_store_placeholder(conversion: &mut Conversion) {
    let old = &conversion.text;
    let edit = with_root(old, |root| {
        let options = argo_config(root).filter(|options| options.get("store").is_none())?;
        let (image, _) = options.get("image")?;
        add_before(old, image.span.start as usize, "store: $store")
    });
    let help = match edit {
        Some(_) => {
            "replace `$store` in the new file or set DAGMAR_VAR_store, to `s3://BUCKET/PREFIX` or \
             to `file:///DIRECTORY` on a volume mounted at the same path in the pods and on this \
             machine"
        }
        None => "set `run_log_store: {type: s3, bucket: NAME}`",
    };

    conversion.text = apply(old, edit.into_iter().collect());
    let text = format!("steps in containers need a shared store, but none is configured; {help}");
    conversion
        .unresolved
        .push(ConversionNote::without_lines(text));
}

/// The `config` of an executor of `type: argo`.
fn argo_config(root: Yaml<'_>) -> Option<Map<'_>> {
    let mut found = None;
    visit_maps(root, &mut |map| {
        if map
            .get("type")
            .is_some_and(|(_, kind)| text_of(kind) == "argo")
        {
            found = map.get("config").and_then(|(_, options)| options.as_map());
        }
    });
    found
}

/// The edits that move an option up and remove the mappings left empty.
fn move_option(text: &str, options: Map<'_>, old: &str, new: &str) -> Option<Vec<Edit>> {
    if options.get(new).is_some() {
        return None;
    }

    let NestedOption {
        outermost,
        value,
        removable,
    } = find_nested_option(options, old)?;
    let new_value = if old == VOLUMES {
        convert_volumes(text, value)?
    } else {
        inline_value(text, value)?
    };

    // Add the new entry before the old one, so that the two edits never overlap.
    let new_entry = format!("{new}: {new_value}");
    let addition = add_before(text, outermost.key.span.start as usize, &new_entry)?;
    let removal = remove(
        text,
        removable.key.span.start as usize,
        removable.value.span().end as usize,
    );
    Some(vec![removal, addition])
}

/// The option at a path such as `argoWorkflow.metadata.namespace`.
struct NestedOption<'t> {
    /// The entry for the first name of the path.
    outermost: Field<'t>,
    value: Yaml<'t>,
    /// The largest entry on the path that contains nothing but this option.
    removable: Field<'t>,
}

/// None if the option is absent, or if the path leads through an alias, whose target may be needed
/// elsewhere.
fn find_nested_option<'t>(options: Map<'t>, path: &str) -> Option<NestedOption<'t>> {
    let mut names = path.split('.');
    let outermost = find_option(options, names.next()?)?;
    let mut removable = outermost;
    let mut current = outermost;
    for name in names {
        let children = current.value.as_map()?;
        let child = find_option(children, name)?;
        // Only an alias can make a child appear before its parent in the text.
        if child.key.span.start < current.key.span.start {
            return None;
        }
        if children.iter().count() > 1 {
            removable = child;
        }
        current = child;
    }
    Some(NestedOption {
        outermost,
        value: current.value,
        removable,
    })
}

/// Converts runnable's volumes to `persistent_volumes`. None if a claim is read-only.
fn convert_volumes(text: &str, list: Yaml<'_>) -> Option<String> {
    let View::List(list) = list.view() else {
        return None;
    };
    let mut all = Vec::new();
    for volume in list.iter() {
        let volume = volume.as_map()?;
        let claim = find_option(volume, "persistent_volume_claim")?
            .value
            .as_map()?;
        if find_option(claim, "read_only")
            .is_some_and(|flag| !is_same_word(text_of(flag.value), "false"))
        {
            return None;
        }
        let name = inline_value(text, find_option(claim, "claim_name")?.value)?;
        let path = inline_value(text, find_option(volume, "mount_path")?.value)?;
        all.push(format!("{{name: {name}, mount_path: {path}}}"));
    }
    Some(format!("[{}]", all.join(", ")))
}

/// A value as JSON, which is valid YAML and fits on one line.
fn inline_value(text: &str, value: Yaml<'_>) -> Option<String> {
    Some(
        to_value(value, &mut Report::new(&Source::new("", text)))?
            .raw_json()
            .to_owned(),
    )
}
