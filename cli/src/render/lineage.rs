//! The lineage of a file: one paragraph for each step.
//!
//! By default, `dagmar catalog lineage` goes backwards from the file to the steps and inputs that
//! produced it. Forward lineage goes to the results that used it.

use dagmar_proto::v1::{self, ArtifactKind, LineageItemKind};
use dagmar_types::formatting::format_count;
use serde_json::{Value as Json, json};

use super::catalog::artifact_json;
use super::fields::non_empty;
use super::text::{escaped, truncate};

const VALUE_WIDTH_MAX: usize = 60;
/// Other producers and runs that are named; the rest are counted.
const NAMES_MAX: usize = 5;

/// `name` is what the user has asked for.
pub fn lines(name: &str, lineage: &v1::GetLineageResponse, is_forward: bool) -> Vec<String> {
    let mut lines = vec![match &lineage.artifact {
        Some(artifact) => format!("{}  {}", artifact.path, artifact.sha256),
        None => format!("no step is known to have read this version of {name}"),
    }];
    for step in &lineage.steps {
        lines.extend([String::new(), heading(step)]);
        let verb = if is_run_input(step) { "given" } else { "wrote" };

        let outputs = step
            .outputs
            .iter()
            .map(|item| format!("  {verb}  {}", describe(item)));
        let inputs = step
            .inputs
            .iter()
            .map(|item| format!("  read   {}", describe(item)));
        // List in the direction of the search, so that each paragraph leads to the next.
        if is_forward {
            lines.extend(inputs.chain(outputs));
        } else {
            lines.extend(outputs.chain(inputs).chain(code_line(step)));
        }

        if step.omitted_item_count > 0 {
            lines.push(format!("  and {} more", step.omitted_item_count));
        }
    }

    if !lineage.run_links.is_empty() {
        lines.extend([String::new(), "between runs".to_owned()]);
        lines.extend(lineage.run_links.iter().map(link_line));
    }

    if !lineage.other_producers.is_empty() {
        lines.extend([
            String::new(),
            format!("also produced by {}", list(&lineage.other_producers)),
        ]);
    }

    if !lineage.other_versions.is_empty() {
        lines.extend([String::new(), format!("other versions of {name}")]);
        let versions = lineage.other_versions.iter();
        lines.extend(versions.map(|version| {
            format!(
                "  {:.8}  read by {}/{}",
                version.sha256, version.run_id, version.step
            )
        }));
    }

    if !lineage.untraced_runs.is_empty() {
        let runs = list(&lineage.untraced_runs);
        lines.extend([
            String::new(),
            format!("steps without a trace may have read it in {runs}"),
        ]);
    }
    lines.iter().map(|line| escaped(line)).collect()
}

/// `  score-2 used train-1 (removed)  as parameter model`
fn link_line(link: &v1::RunLink) -> String {
    let note = |is_removed| if is_removed { " (removed)" } else { "" };
    let user = format!("{}{}", link.run_id, note(link.run_removed));
    let source = format!("{}{}", link.source_run_id, note(link.source_removed));
    format!("  {user} used {source}  as {}", link.description)
}

fn heading(step: &v1::LineageStep) -> String {
    let v1::LineageStep {
        run_id,
        step: path,
        cached_from,
        ..
    } = step;
    if is_run_input(step) {
        format!("input of {run_id}")
    } else if !cached_from.is_empty() {
        format!("{run_id}/{path}  (cached from {cached_from})")
    } else if step.traced {
        format!("{run_id}/{path}")
    } else {
        format!("{run_id}/{path}  (not traced)")
    }
}

/// `artifact raw.csv  7d48e0d6  from etl-7/load`
fn describe(item: &v1::LineageItem) -> String {
    let mut parts = vec![
        format!("{} {}", noun(item.kind()), item.name)
            .trim_end()
            .to_owned(),
    ];
    match &item.artifact {
        Some(artifact) if artifact.kind() == ArtifactKind::Directory => {
            parts[0] += if item.name.is_empty() { " ./" } else { "/" };
            let files = format_count(artifact.file_count, "file");
            parts.push(format!("{:.8} ({files})", artifact.sha256));
        }
        Some(artifact) if !artifact.url.is_empty() => parts.push(artifact.url.clone()),
        Some(artifact) => parts.push(format!("{:.8}", artifact.sha256)),
        None if item.value.is_empty() => {}
        None => parts.push(truncate(&item.value, VALUE_WIDTH_MAX)),
    }

    if !item.producers.is_empty() {
        parts.push(format!("from {}", item.producers.join(", ")));
    }
    parts.join("  ")
}

fn noun(kind: LineageItemKind) -> &'static str {
    match kind {
        LineageItemKind::ProjectFile | LineageItemKind::ExternalFile => "file",
        LineageItemKind::Artifact => "artifact",
        LineageItemKind::Data => "data",
        LineageItemKind::Value => "value",
        LineageItemKind::Metric => "metric",
        LineageItemKind::CredentialFile => "credential file",
        LineageItemKind::Package => "package",
        LineageItemKind::System => "system",
        LineageItemKind::Network => "network",
        LineageItemKind::Unspecified => "input",
    }
}

/// Whether the entry is no step, but stands for the inputs that the run was submitted with.
fn is_run_input(step: &v1::LineageStep) -> bool {
    step.step.is_empty()
}

/// `  code   snapshot 7d48e0d6, commit 1f2e3d4c`
fn code_line(step: &v1::LineageStep) -> Option<String> {
    if is_run_input(step) {
        return None;
    }
    let changes = if step.uncommitted_changes {
        " with uncommitted changes"
    } else {
        ""
    };
    let mut parts = Vec::new();
    if !step.snapshot.is_empty() {
        parts.push(format!("snapshot {:.8}", step.snapshot));
    }
    if !step.commit.is_empty() {
        parts.push(format!("commit {:.8}{changes}", step.commit));
    }
    (!parts.is_empty()).then(|| format!("  code   {}", parts.join(", ")))
}

fn list(names: &[String]) -> String {
    let (named, others) = names.split_at(names.len().min(NAMES_MAX));
    match others.len() {
        0 => named.join(", "),
        count => format!("{} and {count} more", named.join(", ")),
    }
}

fn item_json(item: &v1::LineageItem) -> Json {
    let kind = item
        .kind()
        .as_str_name()
        .trim_start_matches("LINEAGE_ITEM_KIND_");
    json!({
        "kind": kind.to_lowercase(),
        "name": item.name,
        "sha256": item.artifact.as_ref().map(|artifact| non_empty(&artifact.sha256)),
        "value": non_empty(&item.value),
        "producers": item.producers,
    })
}

fn step_json(step: &v1::LineageStep) -> Json {
    json!({
        "run_id": step.run_id,
        "step": non_empty(&step.step),
        "traced": step.traced,
        "cached_from": non_empty(&step.cached_from),
        "snapshot": non_empty(&step.snapshot),
        "commit": non_empty(&step.commit),
        "uncommitted_changes": step.uncommitted_changes,
        "inputs": Json::from_iter(step.inputs.iter().map(item_json)),
        "outputs": Json::from_iter(step.outputs.iter().map(item_json)),
        "omitted_items": step.omitted_item_count,
    })
}

pub fn to_json(lineage: &v1::GetLineageResponse) -> Json {
    json!({
        "artifact": lineage.artifact.as_ref().map(artifact_json),
        "steps": Json::from_iter(lineage.steps.iter().map(step_json)),
        "run_links": lineage.run_links,
        "other_producers": lineage.other_producers,
        "other_versions": lineage.other_versions,
        "untraced_runs": lineage.untraced_runs,
        "truncated": lineage.truncated,
    })
}
