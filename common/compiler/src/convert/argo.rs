//! Conversion of the Argo options of Magnus and runnable.
//!
//! Nested options are flattened: `argoWorkflow.metadata.namespace` becomes `namespace`. Options
//! without an equivalent are commented out, with a note on what to use instead.

use super::edits::{Edit, add_before, apply, comment_out, remove};
use super::yaml_rules::{maps_in, syntax_errors, text_of, walk, with_root};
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
        let edits = with_root(text, |root| move_option(text, options(root)?, old, new));
        if let Some(edits) = edits {
            conversion.text = apply(text, edits);
            let text = format!("renamed `{old}` to `{new}`");
            conversion.translated.push(ConversionNote {
                lines: Vec::new(),
                text,
            });
        }
    }
    comment_out_unsupported(conversion, &original);
}

/// Writes `node_selector` for `nodeSelector`, and so on.
fn rename_override_options(conversion: &mut Conversion) {
    let old = &conversion.text;
    let mut edits = Vec::new();
    with_root(old, |root| {
        let overrides = options(root).and_then(|options| options.get("overrides")?.1.as_map());
        for settings in overrides.map_or_else(Vec::new, maps_in) {
            for new in key_tables::ARGO_OVERRIDE.names() {
                if settings.get(new).is_some() {
                    continue;
                }
                let Some(Field { key, .. }) = option(settings, new) else {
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
fn comment_out_unsupported(conversion: &mut Conversion, original: &str) {
    let old = &conversion.text;
    let original_options = unsupported_options(original);
    let remaining = unsupported_options(old);
    let mut edits: Vec<_> = remaining
        .iter()
        .filter_map(|item| comment_out(old, item.entry))
        .collect();

    // An alias can point into a group that is commented out as a whole.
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
    path: String,
    /// The offset of its key.
    key: u32,
    /// The offset of the entry to remove: the option, or its outermost group.
    entry: usize,
}

fn unsupported_options(text: &str) -> Vec<UnsupportedOption> {
    let mut found = Vec::new();
    with_root(text, |root| {
        let Some(options) = options(root) else { return };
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

fn collect_unsupported(
    map: Map<'_>,
    path: &str,
    group: Option<usize>,
    found: &mut Vec<UnsupportedOption>,
) {
    for (key, value) in map.iter() {
        let path = format!("{path}.{}", key.value);
        let entry = group.unwrap_or(key.span.start as usize);
        let is_group = GROUPS.iter().any(|name| is_same_option(name, key.value));
        if is_group && let Some(inner) = value.as_map() {
            collect_unsupported(inner, &path, Some(entry), found);
        } else if group.is_some() || migration_help(key.value).is_some() {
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
        .find(|(name, _)| is_same_option(name, option))
        .map(|(_, help)| *help)
}

/// Whether runnable treats both names as one option, like `nodeSelector` and `node_selector`.
fn is_same_option(a: &str, b: &str) -> bool {
    a.replace('_', "").eq_ignore_ascii_case(&b.replace('_', ""))
}

/// An option in any of its spellings.
fn option<'t>(map: Map<'t>, name: &str) -> Option<Field<'t>> {
    let (key, value) = map
        .iter()
        .find(|(key, _)| is_same_option(key.value, name))?;
    Some(Field { key, value })
}

/// Adds the shared store as a variable, like the image in the old files. Their volume is not used
/// as the default, because it is rarely mounted on the machine that compiles the pipeline.
pub fn add_store_placeholder(conversion: &mut Conversion) {
    let old = &conversion.text;
    let edit = with_root(old, |root| {
        let options = options(root).filter(|options| options.get("store").is_none())?;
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
    conversion.unresolved.push(ConversionNote {
        lines: Vec::new(),
        text,
    });
}

/// The `config` of an executor of `type: argo`.
fn options(root: Yaml<'_>) -> Option<Map<'_>> {
    let mut found = None;
    walk(root, &mut |map| {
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

    let mut names = old.split('.');
    let top = option(options, names.next()?)?;
    let mut removed = top;
    let mut last = top;
    for name in names {
        let parent = last.value.as_map()?;
        let entry = option(parent, name)?;
        // An alias points to an earlier node, which other aliases may need.
        if entry.key.span.start < last.key.span.start {
            return None;
        }
        last = entry;
        // A parent with other entries must stay, so the removal starts below it.
        if parent.iter().count() > 1 {
            removed = entry;
        }
    }

    let value = if old == VOLUMES {
        volumes(text, last.value)
    } else {
        inline_value(text, last.value)
    }?;
    let at = top.key.span.start as usize;

    // Before the old entry, so that the two edits never overlap.
    let added = add_before(text, at, &format!("{new}: {value}"))?;
    Some(vec![
        remove(
            text,
            removed.key.span.start as usize,
            removed.value.span().end as usize,
        ),
        added,
    ])
}

/// Converts runnable's volumes to `persistent_volumes`. None if a claim is read-only.
fn volumes(text: &str, list: Yaml<'_>) -> Option<String> {
    let View::List(list) = list.view() else {
        return None;
    };
    let mut all = Vec::new();
    for volume in list.iter() {
        let volume = volume.as_map()?;
        let claim = option(volume, "persistent_volume_claim")?.value.as_map()?;
        if option(claim, "read_only")
            .is_some_and(|flag| !is_same_option(text_of(flag.value), "false"))
        {
            return None;
        }
        let name = inline_value(text, option(claim, "claim_name")?.value)?;
        let path = inline_value(text, option(volume, "mount_path")?.value)?;
        all.push(format!("{{name: {name}, mount_path: {path}}}"));
    }
    Some(format!("[{}]", all.join(", ")))
}

/// A value on one line.
fn inline_value(text: &str, value: Yaml<'_>) -> Option<String> {
    Some(
        to_value(value, &mut Report::new(&Source::new("", text)))?
            .raw_json()
            .to_owned(),
    )
}
