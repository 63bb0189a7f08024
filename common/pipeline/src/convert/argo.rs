//! The options that Magnus and runnable have for workflows of Argo, and that Dagmar has elsewhere.

use super::edits::{Edit, add_before, apply, remove};
use super::files::{find, map_of, text_of, walk, with_root};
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
    ("pvc_for_runnable", "steps share a bucket; `persistent_volumes` mounts a volume of your own"),
    ("configmap_cache_name", "the results of steps lie in the bucket, so remove the option"),
    ("cron_schedule", "write `schedule` in the pipeline"),
    ("retry_strategy", "write `retry` in the steps"),
    ("max_step_duration_in_seconds", "write `timeout` in the steps"),
    ("parallelism", "write `max_parallel` in the map or the parallel step"),
];

/// Gives the options of runnable their names and places.
pub fn translate(conversion: &mut Conversion) {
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

/// Lets the notes on unknown options say what does the same here.
pub fn advise(text: &str, left: &mut [Note]) {
    let mut is_argo = false;
    with_root(text, |root| is_argo = options(root).is_some());
    for note in left.iter_mut().filter(|_| is_argo) {
        let is_meant = |option: &str| note.text.starts_with(&format!("unknown key `{option}`"));
        if let Some((option, how)) = REPLACED.iter().find(|(option, _)| is_meant(option)) {
            note.text = format!("`{option}` is no option here: {how}");
        }
    }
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
