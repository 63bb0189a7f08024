//! Notifications: their messages, and one attempt to deliver them to a webhook or a plugin.

use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::ids::RunId;
use dagmar_common::plugin::Plugin;
use dagmar_common::record::json::{JsonWriter, write_summary};
use dagmar_common::record::{
    NodeRecord, NodeStatus, RunLogEntry, RunStatus, RunSummary, display, unfold,
};
use dagmar_common::step_path::format_step_path;
use dagmar_daemon::subprocess;
use serde_json::{Value as Json, json};

use super::{EndedRun, RunSink};
use crate::plugin::{PluginCall, PluginOperation};
use crate::{WebUrl, webhook};

/// How many failed steps a notification lists.
const LISTED_FAILURES_MAX: usize = 10;

/// Whether the run's notifier is configured to report this status.
pub fn should_notify(status: RunStatus, context: &RunContext) -> bool {
    context
        .notifier
        .as_ref()
        .is_some_and(|notifier| !notifier.failures_only || status != RunStatus::Succeeded)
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
        self.notify(&run_ended_message(&summary, &failed)).map_err(|error| {
            error.with_help("dagmar lint -c FILE    to show the configured notifier")
        })
    }

    fn notify(&self, event: &Json) -> Result<(), Error> {
        let sent = match self {
            Notifier::Plugin(plugin) => {
                let call = PluginCall {
                    plugin,
                    operation: PluginOperation::Notify,
                    params: event.clone(),
                };
                call.send(subprocess::command).map(drop).map_err(|error| error.to_string())
            }
            // The address can be a secret, so the reason does not name it.
            Notifier::Webhook(url) => webhook::send(url.as_str(), &[], event)
                .map_err(|reason| format!("webhook error: {reason}")),
        };
        sent.map_err(|reason| {
            Error::new(Code::Unreachable, format!("cannot send a notification: {reason}"))
        })
    }
}

/// The message that a step waits for an approval.
pub fn approval_message(run: &RunId, path: &str, prompt: &str) -> Json {
    let path = format_step_path(path);
    let command = format!("dagmar approve {}", shell_quote(&format!("{run}/{path}")));
    let text = match prompt {
        "" => format!("{run} is waiting for approval: {command}"),
        prompt => format!("{run} is waiting for approval: {prompt} ({command})"),
    };
    json!({
        "event": "approval.requested",
        "text": text,
        "run": { "run_id": run.as_str() },
        "step": path,
        "question": prompt,
    })
}

/// The message of an event that belongs to no run.
pub fn event_message(event: &str, text: &str) -> Json {
    json!({ "event": event, "text": text })
}

/// The paths of failed steps, except composites.
pub fn failed_steps(
    entries: impl Iterator<Item = Result<RunLogEntry, Error>>,
) -> Result<Vec<String>, Error> {
    let mut failed = Vec::new();
    let is_failed = |node: &NodeRecord| node.status == NodeStatus::Failed && node.frame_count == 0;
    for entry in entries {
        if failed.len() == LISTED_FAILURES_MAX {
            break;
        }
        unfold(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry
                && is_failed(&node)
                && failed.len() < LISTED_FAILURES_MAX
            {
                failed.push(format_step_path(&node.path));
            }
            Ok::<(), Error>(())
        })?;
    }
    Ok(failed)
}

/// The message that a run has ended. Chat services display its `text` field.
pub fn run_ended_message(summary: &RunSummary, failed: &[String]) -> Json {
    let mut text = format!("{} {}", summary.run_id, display::run_status_label(summary.status));
    if let Some(ended) = summary.ended_at {
        text +=
            &format!(" after {}", display::format_span_short(ended.since(summary.submitted_at)));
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
