//! Notices of ended runs, for the webhook or program that the configuration of a run names.

use std::env;
use std::path::Path;
use std::process::Command;

use dagmar_common::graph::SecretSource;
use dagmar_common::ids::RunId;
use dagmar_common::problem::{Code, Problem, shell_word};
use dagmar_common::record::json::{JsonWriter, write_summary};
use dagmar_common::record::{
    NodeRecord, NodeStatus, RunStatus, RunSummary, StoryEntry, spread, words,
};
use dagmar_daemon::program;
use dagmar_web::webhook;
use serde_json::{Value as Json, json};

use super::History;
use super::archive::Archive;

/// The field with the notifier in the context of a run.
pub const NOTIFIER: &str = "notifier";
/// Failed steps that a notice names.
const FAILED_MAX: usize = 10;

/// Reads a notifier: a URL, or `exec:NAME` for the program `dagmar-NAME`.
pub fn parse(text: &str) -> Option<Json> {
    let is_url = ["http://", "https://"].iter().any(|scheme| text.starts_with(scheme));
    match text.strip_prefix("exec:") {
        Some(name) if SecretSource::is_program(name) => Some(json!({ "program": name })),
        None if is_url => Some(json!({ "url": text })),
        _ => None,
    }
}

/// Whether a notifier wants to be told of the end of a run.
pub fn is_wanted(status: RunStatus, notifier: &Json) -> bool {
    notifier.is_object() && (notifier["when"] != "failure" || status != RunStatus::Succeeded)
}

/// Tells a notifier of the end of an archived run.
pub fn end(history: &History, run: &RunId, notifier: &Json) -> Result<(), Problem> {
    let Some(archive) = Archive::newest(history, run)? else { return Ok(()) };
    let summary = archive.summary();
    if !is_wanted(summary.status, notifier) {
        return Ok(());
    }
    let message = message(&summary, &failed(&archive)?);
    tell(notifier, &message).map_err(|why| {
        Problem::new(Code::Unreachable, format!("nobody was told that {run} has ended: {why}"))
            .try_this("dagmar config check    says who is told")
    })
}

/// Tells notifiers that a step waits for an approval, and returns whether all have heard.
pub fn approval(run: &RunId, path: &str, question: &str, notifiers: &[Json]) -> bool {
    let command = format!("dagmar approve {}", shell_word(&format!("{run}/{path}")));
    let text = match question {
        "" => format!("{run} waits for an approval: {command}"),
        question => format!("{run} asks: {question} ({command})"),
    };
    let message = json!({
        "event": "run.asks",
        "text": text,
        "run": { "run_id": run.as_str() },
        "step": path,
        "question": question,
    });
    let mut have_heard = true;
    for notifier in notifiers {
        if let Err(why) = tell(notifier, &message) {
            tracing::warn!(%run, "nobody was told that {path} waits for an approval: {why}");
            have_heard = false;
        }
    }
    have_heard
}

/// Tells a notifier of something that is no end of a run. Null is no notifier.
pub fn event(notifier: &Json, event: &str, text: &str) {
    if notifier.is_object()
        && let Err(why) = tell(notifier, &json!({ "event": event, "text": text }))
    {
        tracing::warn!("nobody was told that {text}: {why}");
    }
}

fn tell(notifier: &Json, message: &Json) -> Result<(), String> {
    if let Some(name) = notifier["program"].as_str() {
        let program = format!("dagmar-{name}");
        let message = format!("{message}\n");
        let told = program::run(&mut Command::new(&program), Path::new("/"), message.as_bytes());
        return told.map(|_| ()).map_err(|why| format!("`{program}` {why}"));
    }
    let url = match notifier["url_variable"].as_str() {
        Some(name) => env::var(name).map_err(|_| format!("the variable `{name}` is not set"))?,
        None => notifier["url"].as_str().unwrap_or_default().to_owned(),
    };
    // The address can be a secret, so the reason does not name it.
    webhook::tell(&url, &[], message).map_err(|why| format!("the webhook says: {why}"))
}

/// The names of failed steps, except those that hold others.
fn failed(archive: &Archive) -> Result<Vec<String>, Problem> {
    let mut failed = Vec::new();
    if archive.manifest.record.counts.failed == 0 {
        return Ok(failed);
    }
    let is_failed = |node: &NodeRecord| node.status == NodeStatus::Failed && node.frames == 0;
    for entry in archive.entries() {
        if failed.len() == FAILED_MAX {
            break;
        }
        spread(entry?, &mut |entry| {
            if let StoryEntry::Node(node) = entry
                && is_failed(&node)
                && failed.len() < FAILED_MAX
            {
                failed.push(node.path.to_string());
            }
            Ok::<(), Problem>(())
        })?;
    }
    Ok(failed)
}

/// The notice. `text` is the field that chats show.
fn message(summary: &RunSummary, failed: &[String]) -> Json {
    let mut text = format!("{} {}", summary.run_id, words::run_status_spoken(summary.status));
    if let Some(ended) = summary.ended {
        text += &format!(" after {}", words::format_span_short(ended.since(summary.submitted)));
    }
    if !failed.is_empty() {
        text += &format!(": {}", failed.join(", "));
    }
    let mut run = JsonWriter::new(Vec::new());
    let run = write_summary(&mut run, summary, false).and_then(|()| run.finish());
    // Writing into memory does not fail.
    let run: Json = serde_json::from_slice(&run.unwrap_or_default()).unwrap_or_default();
    json!({"event": "run.ended", "text": text, "run": run, "failed": failed})
}
