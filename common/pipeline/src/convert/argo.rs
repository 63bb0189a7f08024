//! The options that Magnus and runnable have for workflows of Argo, and that Dagmar has elsewhere.

use super::edits::{Edit, add_before, apply, comment_out, remove};
use super::files::{find, map_of, maps_in, text_of, walk, with_root};
use super::{Conversion, Note};
use crate::diagnostic::Report;
use crate::source::Source;
use crate::yaml::{Map, Yaml, to_value};

/// Options of runnable, and their names here.
const MOVED: [(&str, &str); 12] = [
    ("defaults.image", "image"),
    ("defaults.imagePullPolicy", "image_pull_policy"),
    ("defaults.resources", "resources"),
    ("defaults.nodeSelector", "node_selector"),
    ("defaults.tolerations", "tolerations"),
    ("argoWorkflow.metadata.generateName", "name"),
    ("argoWorkflow.metadata.namespace", "namespace"),
    ("argoWorkflow.metadata.labels", "labels"),
    ("argoWorkflow.metadata.annotations", "annotations"),
    ("argoWorkflow.spec.serviceAccountName", "service_account_name"),
    ("argoWorkflow.spec.parallelism", "parallelism"),
    ("argoWorkflow.spec.activeDeadlineSeconds", "max_workflow_duration_in_seconds"),
];

/// Options that a person has to replace, and how.
const REPLACED: [(&str, &str); 6] = [
    ("pvc_for_runnable", "steps share a store; `persistent_volumes` mounts a volume of your own"),
    ("configmap_cache_name", "the results of steps lie in the store"),
    ("cron_schedule", "write `schedule: {cron: …, time_zone: …}` in the pipeline"),
    ("retry_strategy", "write `retry` in the steps"),
    ("max_step_duration_in_seconds", "write `timeout` in the steps"),
    ("parallelism", "write `max_parallel` in the map or the parallel step"),
];

/// Gives the options of runnable their names and places.
pub fn translate(conversion: &mut Conversion) {
    set_aside(conversion);
    for (old, new) in MOVED {
        let (text, mut edits) = (&conversion.text, None);
        with_root(text, |root| edits = options(root).and_then(|it| moved(text, it, old, new)));
        if let Some(edits) = edits {
            conversion.text = apply(text, edits);
            let text = format!("`{old}` is called `{new}`");
            conversion.translated.push(Note { lines: Vec::new(), text });
        }
    }
}

/// Makes comments of the options that a person has to replace, and says what does the same here.
fn set_aside(conversion: &mut Conversion) {
    let (old, mut edits) = (&conversion.text, Vec::new());
    with_root(old, |root| {
        let Some(options) = options(root) else { return };
        let overrides = find(options, "overrides").and_then(|(_, all)| map_of(all));
        // The whole workflow can have a `parallelism`.
        let shared = options.iter().filter(|(key, _)| key.value != "parallelism");
        let mut entries: Vec<_> = shared.collect();
        for own in overrides.map_or_else(Vec::new, maps_in) {
            entries.extend(own.iter());
        }
        for (key, _) in entries {
            let Some((option, how)) = REPLACED.iter().find(|it| it.0 == key.value) else {
                continue;
            };
            let edit = comment_out(old, key.span.start as usize);
            let done = if edit.is_some() { ", and is a comment now" } else { "" };
            let lines = vec![Source::new("", old).place(key.span.start).0];
            let text = format!("`{option}` is no option here{done}: {how}");
            conversion.left.push(Note { lines, text });
            edits.extend(edit);
        }
    });
    conversion.text = apply(old, edits);
}

/// Asks for the store that all steps share. A variable stands for it, as for the image in the old
/// files. Their volume is no default, since the machine that compiles seldom has that volume.
pub fn ask_for_store(conversion: &mut Conversion) {
    let (old, mut edit) = (&conversion.text, None);
    with_root(old, |root| {
        let options = options(root).filter(|options| find(*options, "store").is_none());
        let image = options.and_then(|options| find(options, "image"));
        edit = image.and_then(|(key, _)| add_before(old, key.span.start as usize, "store: $store"));
    });
    let how = match edit {
        Some(_) => {
            "replace `$store` in the new file, or set DAGMAR_VAR_store: `s3://BUCKET/PREFIX`, or \
             `file:///DIRECTORY` on a volume that the pods and this machine have at the same place"
        }
        None => "write `run_log_store: {type: s3, bucket: NAME}`",
    };
    conversion.text = apply(old, edit.into_iter().collect());
    let text = format!("steps in containers share a store, and the file names none; {how}");
    conversion.left.push(Note { lines: Vec::new(), text });
}

/// The `config` of an executor of `type: argo`.
fn options(root: Yaml<'_>) -> Option<Map<'_>> {
    let mut found = None;
    walk(root, &mut |map| {
        if find(map, "type").is_some_and(|(_, kind)| text_of(kind) == "argo") {
            found = find(map, "config").and_then(|(_, options)| map_of(options));
        }
    });
    found
}

/// The edits that move one option up, and remove the mappings that held nothing else.
fn moved(text: &str, options: Map<'_>, old: &str, new: &str) -> Option<Vec<Edit>> {
    let mut names = old.split('.');
    let top = find(options, names.next()?).filter(|_| find(options, new).is_none())?;
    let (mut gone, mut last) = (top, top);
    for name in names {
        let holder = map_of(last.1)?;
        let entry = find(holder, name)?;
        // An alias leads to an earlier place, which others may need.
        if entry.0.span.start < last.0.span.start {
            return None;
        }
        last = entry;
        gone = if holder.iter().count() > 1 { entry } else { gone };
    }
    let value = to_value(last.1, &mut Report::new(&Source::new("", text)))?;
    let at = top.0.span.start as usize;
    // Before the old entry, so that the two edits never overlap.
    let added = add_before(text, at, &format!("{new}: {}", value.spelled()))?;
    Some(vec![remove(text, gone.0.span.start as usize, gone.1.span().end as usize), added])
}
