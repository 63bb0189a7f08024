//! Formats the files of a run for `dagmar catalog ls`, and the files that an approver should
//! review.
//!
//! A listing is printed while it is streamed, so its columns have fixed widths.

use dagmar_api::artifacts::path_from_wire;
use dagmar_proto::v1::{self, ArtifactKind};
use dagmar_run_log::watch::Explanation;
use dagmar_types::data::display_path;
use dagmar_types::error::shell_quote;
use dagmar_types::formatting::format_bytes;
use dagmar_types::ids::RunId;
use dagmar_types::step_path::format_step_reference;
use serde_json::{Value as Json, json};

use super::text::escaped;

/// For a step that waits for approval: the command that downloads each file to review, and what is
/// not shown. The lines are not escaped.
pub fn shown_files(run: &RunId, explanation: &Explanation) -> Vec<String> {
    let Some(prompt) = &explanation.approval else {
        return Vec::new();
    };
    let step = format_step_reference(run, &explanation.path);
    let mut lines = Vec::new();
    for file in &prompt.files {
        let path = display_path(&file.path);
        // The name must not look like an option.
        let path = if path.starts_with('-') {
            format!("./{path}")
        } else {
            path
        };
        lines.push(format!(
            "dagmar catalog get {} {}",
            shell_quote(&step),
            shell_quote(&path)
        ));
    }
    for entry in &prompt.missing {
        lines.push(format!("no artifact matches `{entry}`"));
    }
    if prompt.is_truncated {
        lines.push("`show` may match more files".to_owned());
    }
    lines
}

pub fn header(with_hashes: bool) -> String {
    columns(
        "SIZE",
        if with_hashes { "SHA-256" } else { "FILES" },
        "PATH",
        with_hashes,
    )
}

pub fn row(artifact: &v1::Artifact, with_hashes: bool) -> String {
    let kind = artifact.kind();
    let mut name = name_of(artifact);
    if kind == ArtifactKind::Link {
        name += &format!(" -> {}", link_target(artifact));
    } else if !artifact.url.is_empty() {
        name += &format!("  (at {})", artifact.url);
    } else if artifact.hash_only {
        name += "  (hash only)";
    } else if kind == ArtifactKind::Object {
        name += "  (Python object)";
    }

    let size = if kind == ArtifactKind::Link {
        String::new()
    } else {
        format_bytes(artifact.size)
    };

    let hash_or_count = match kind {
        _ if with_hashes => format!("{:.12}", artifact.sha256),
        ArtifactKind::Directory => artifact.file_count.to_string(),
        _ => String::new(),
    };
    escaped(&columns(&size, &hash_or_count, &name, with_hashes))
}

fn columns(size: &str, hash_or_count: &str, name: &str, with_hashes: bool) -> String {
    if with_hashes {
        format!("{size:>10}  {hash_or_count:<12}  {name}")
    } else {
        format!("{size:>10}  {hash_or_count:>7}  {name}")
    }
}

fn name_of(artifact: &v1::Artifact) -> String {
    match artifact.kind() {
        ArtifactKind::Directory if artifact.path.is_empty() => "./".to_owned(),
        ArtifactKind::Directory => format!("{}/", artifact.path),
        _ => artifact.path.clone(),
    }
}

fn link_target(artifact: &v1::Artifact) -> String {
    display_path(path_from_wire("", &artifact.link_target))
}

/// Keys that do not apply are left out.
pub fn artifact_json(artifact: &v1::Artifact) -> Json {
    let (kind, detail_key, detail) = match artifact.kind() {
        ArtifactKind::Directory => ("dir", "files", json!(artifact.file_count)),
        ArtifactKind::Link => ("link", "target", json!(link_target(artifact))),
        ArtifactKind::Object => ("object", "executable", json!(false)),
        _ => ("file", "executable", json!(artifact.executable)),
    };

    let mut json = json!({ "path": artifact.path, "type": kind, "size": artifact.size });
    json[detail_key] = detail;
    for (key, text) in [("sha256", &artifact.sha256), ("url", &artifact.url)] {
        if !text.is_empty() {
            json[key] = json!(text);
        }
    }

    if artifact.hash_only {
        json["hash_only"] = json!(true);
    }
    if !artifact.raw_path.is_empty() {
        json["path_bytes"] = json!(artifact.raw_path);
    }
    json
}
