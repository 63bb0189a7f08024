//! Notifications: their messages, and one attempt to deliver them to a webhook or a plugin.

use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::ids::RunId;
use dagmar_common::plugin::Plugin;
use dagmar_common::record::json::{JsonWriter, write_summary};
use dagmar_common::record::{
    NodeRecord, NodeStatus, RunLogEntry, RunStatus, RunSummary, spread, words,
};
use dagmar_daemon::program;
use serde_json::{Value as Json, json};

use super::{EndedRun, RunSink};
use crate::plugin::{PluginCall, PluginOperation};
use crate::{WebUrl, webhook};

/// Failed steps that a notice names.
const FAILED_MAX: usize = 10;

/// Whether the notifier in the context of a run wants to know of an end with this status.
pub fn is_wanted(status: RunStatus, context: &RunContext) -> bool {
    context.notifier.as_ref().is_some_and(|it| !it.failures_only || status != RunStatus::Succeeded)
}

#[derive(Debug)]
pub(crate) enum Notifier {
    Webhook(WebUrl),
    Plugin(Plugin),
}

impl RunSink for Notifier {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        let summary = RunSummary::of(run.record, run.pipeline);
        let failed = match summary.counts.failed {
            0 => Vec::new(),
            _ => failed_steps((run.entries)())?,
        };
        self.notify(&ended(&summary, &failed))
            .map_err(|error| error.with_help("dagmar lint -c FILE    shows the notifier"))
    }

    fn notify(&self, event: &Json) -> Result<(), Error> {
        let sent = match self {
            Notifier::Plugin(plugin) => {
                let call = PluginCall {
                    plugin,
                    operation: PluginOperation::Notify,
                    params: event.clone(),
                };
                call.send(program::command).map(drop).map_err(|error| error.to_string())
            }
            // The address can be a secret, so the reason does not name it.
            Notifier::Webhook(url) => webhook::tell(url.as_str(), &[], event)
                .map_err(|why| format!("the webhook says: {why}")),
        };
        sent.map_err(|why| Error::new(Code::Unreachable, format!("a notification failed: {why}")))
    }
}

/// The message that a step waits for an approval.
pub fn approval(run: &RunId, path: &str, question: &str) -> Json {
    let command = format!("dagmar approve {}", shell_quote(&format!("{run}/{path}")));
    let text = match question {
        "" => format!("{run} waits for an approval: {command}"),
        question => format!("{run} asks: {question} ({command})"),
    };
    json!({
        "event": "run.asks",
        "text": text,
        "run": { "run_id": run.as_str() },
        "step": path,
        "question": question,
    })
}

/// The message of an event that belongs to no run.
pub fn event(event: &str, text: &str) -> Json {
    json!({ "event": event, "text": text })
}

/// The names of failed steps, except those that hold others.
pub fn failed_steps(
    entries: impl Iterator<Item = Result<RunLogEntry, Error>>,
) -> Result<Vec<String>, Error> {
    let mut failed = Vec::new();
    let is_failed = |node: &NodeRecord| node.status == NodeStatus::Failed && node.frames == 0;
    for entry in entries {
        if failed.len() == FAILED_MAX {
            break;
        }
        spread(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry
                && is_failed(&node)
                && failed.len() < FAILED_MAX
            {
                failed.push(node.path.to_string());
            }
            Ok::<(), Error>(())
        })?;
    }
    Ok(failed)
}

/// The message that a run has ended. `text` is the field that chats show.
pub fn ended(summary: &RunSummary, failed: &[String]) -> Json {
    let mut text = format!("{} {}", summary.run_id, words::run_status_label(summary.status));
    if let Some(ended) = summary.ended {
        text += &format!(" after {}", words::format_span_short(ended.since(summary.submitted)));
    }
    if !failed.is_empty() {
        text += &format!(": {}", failed.join(", "));
    }
    let mut run = JsonWriter::new(Vec::new());
    let run = write_summary(&mut run, summary).and_then(|()| run.finish());
    // Writing into memory does not fail.
    let run: Json = serde_json::from_slice(&run.unwrap_or_default()).unwrap_or_default();
    json!({"event": "run.ended", "text": text, "run": run, "failed": failed})
}
