//! Formats notifications, and sends them to a webhook or a plugin.
//!
//! An [`Alert`] is an event that a user wants to hear about, such as the end of a run or a missed
//! schedule. [`alert_message`] turns it into JSON, which is reformatted if the webhook is Slack's.
//! A [`Notifier`] makes one attempt to send it; retrying is up to the caller.

use dagmar_daemon::subprocess;
use dagmar_run_log::RunSummary;
use dagmar_run_log::alert::{Alert, AlertSubject, PartitionAlert, PartitionProblem, StepFailures};
use dagmar_run_log::display::run_status_label;
use dagmar_run_log::json::SummaryJson;
use dagmar_types::error::{Code, Error, escape_invisible, shell_quote};
use dagmar_types::formatting::{format_count, format_span_short};
use dagmar_types::graph::AlertEvent;
use dagmar_types::namespace::Namespace;
use dagmar_types::plugin::Plugin;
use dagmar_types::step_path::format_step_path;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value as Json, json};

use super::{EndedRun, RunSink};
use crate::plugin::{PluginCall, PluginOperation};
use crate::{WebUrl, webhook};

/// The characters to escape in one segment of a route of the web UI.
const ROUTE_SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

#[derive(Debug)]
pub(crate) enum Notifier {
    Webhook(WebUrl, MessageFormat),
    Plugin(Plugin),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageFormat {
    Json,
    Slack,
}

impl MessageFormat {
    /// Splits `slack:` or `json:` from the start of a notifier's definition.
    pub fn split(target: &str) -> (Option<MessageFormat>, &str) {
        match target.split_once(':') {
            Some(("slack", url)) => (Some(MessageFormat::Slack), url),
            Some(("json", url)) => (Some(MessageFormat::Json), url),
            _ => (None, target),
        }
    }

    pub fn default_for(url: &WebUrl) -> MessageFormat {
        // Other paths there start workflows, which read the fields of any JSON.
        let is_slack = url
            .as_str()
            .starts_with("https://hooks.slack.com/services/");
        if is_slack {
            MessageFormat::Slack
        } else {
            MessageFormat::Json
        }
    }
}

impl RunSink for Notifier {
    /// Reports the end of an exported run, which has no coordinator and so no outbox.
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        let summary = Box::new(RunSummary::of(run.record, run.pipeline));
        let failures = match summary.counts.failed {
            0 => StepFailures::default(),
            _ => StepFailures::find((run.entries)().map_while(Result::ok)),
        };
        let partition = run.record.context.partition.as_ref();
        let alert = Alert {
            id: format!("{}-{}", summary.run_id, summary.generation),
            time: summary.ended_at.unwrap_or_default(),
            namespace: Namespace::DEFAULT,
            pipeline: run.pipeline.to_owned(),
            version: None,
            partition: partition.map(|partition| partition.name()),
            subject: AlertSubject::Ended { summary, failures },
        };
        self.notify(&alert_message(&alert, None, None))
    }

    fn notify(&self, event: &Json) -> Result<(), Error> {
        let sent = match self {
            Notifier::Plugin(plugin) => {
                let call = PluginCall::new(plugin, PluginOperation::Notify, event.clone());
                call.send(subprocess::command)
                    .map(drop)
                    .map_err(|error| error.to_string())
            }
            Notifier::Webhook(url, format) => {
                let slack = (*format == MessageFormat::Slack).then(|| slack_message(event));
                // The address can be a secret, so the reason does not name it.
                webhook::send(url.as_str(), &[], slack.as_ref().unwrap_or(event))
                    .map_err(|reason| format!("webhook error: {reason}"))
            }
        };
        sent.map_err(|reason| Error::wrap(Code::Unreachable, "cannot send a notification", reason))
    }
}

/// The message of an event that is not an alert of a pipeline.
pub fn event_message(namespace: &Namespace, event: &str, text: &str) -> Json {
    in_namespace(json!({ "event": event, "text": text }), namespace)
}

fn in_namespace(mut message: Json, namespace: &Namespace) -> Json {
    if !namespace.is_default() {
        message["namespace"] = json!(namespace.as_str());
    }
    message
}

/// The JSON of an alert. `rule` is the event of the rule under `notify` that asked for it.
pub fn alert_message(alert: &Alert, rule: Option<AlertEvent>, ui_url: Option<&str>) -> Json {
    let route = web_ui_route(alert);
    let mut message = json!({
        "id": alert.id,
        "text": alert_text(alert, rule),
        "time": alert.time.rfc3339(),
        "pipeline": alert.pipeline,
        "version": alert.version,
        "partition": alert.partition,
        "run": alert.run().map(|run| json!({ "run_id": run.as_str() })),
        "step": null,
        "error": null,
        "url": ui_url.map(|base| format!("{}/{route}", base.trim_end_matches('/'))),
    });
    let event = add_subject(&mut message, alert);
    message["event"] = json!(rule.map_or(event, AlertEvent::as_str));
    in_namespace(message, &alert.namespace)
}

/// Returns the relative URL of the alert's run in the web UI, or else that of its pipeline.
fn web_ui_route(alert: &Alert) -> String {
    let (kind, name) = match alert.run() {
        Some(run) => ("run", run.as_str()),
        None => ("pipeline", &*alert.pipeline),
    };
    let query = if alert.namespace.is_default() {
        String::new()
    } else {
        format!("?namespace={}", alert.namespace)
    };
    let name = utf8_percent_encode(name, ROUTE_SEGMENT);
    format!("{query}#/{kind}/{name}")
}

/// Adds the fields that depend on the kind of the alert, and returns the name of its event.
fn add_subject(message: &mut Json, alert: &Alert) -> &'static str {
    match &alert.subject {
        AlertSubject::Ended { summary, failures } => {
            let failed = failed_paths(failures);
            message["run"] = json!(SummaryJson::of(summary));
            message["step"] = json!(failed.first());
            message["error"] = json!(
                [&failures.error, &summary.reason]
                    .into_iter()
                    .find(|text| !text.is_empty())
            );
            message["failed"] = json!(failed);
            "run.ended"
        }
        AlertSubject::Approval { step, question, .. } => {
            message["step"] = json!(format_step_path(step));
            message["question"] = json!(question);
            "approval.requested"
        }
        AlertSubject::Late { .. } => AlertEvent::Late.as_str(),
        AlertSubject::NotStarted {
            scheduled,
            waits_for,
            ..
        } => {
            message["scheduled_time"] = json!(scheduled.rfc3339_seconds());
            message["waits_for"] = json!(waits_for);
            AlertEvent::Late.as_str()
        }
        AlertSubject::Missed { first, count } => {
            message["scheduled_time"] = json!(first.rfc3339_seconds());
            message["count"] = json!(count);
            AlertEvent::Missed.as_str()
        }
        AlertSubject::Partitions(partitions) => {
            message["partitions"] = json!(partitions.names);
            message["count"] = json!(partitions.count);
            message["scheduled_time"] = json!(partitions.due.rfc3339_seconds());
            message["reason"] = json!(partitions.reason);
            message["commands"] = json!(suggested_commands(partitions, &alert.namespace));
            partitions.problem.event().as_str()
        }
        AlertSubject::BackfillPaused { id, reason } => {
            message["backfill"] = json!(id);
            message["reason"] = json!(reason);
            "backfill.paused"
        }
    }
}

/// An alert in one line.
pub fn alert_text(alert: &Alert, rule: Option<AlertEvent>) -> String {
    let pipeline = &alert.pipeline;
    match &alert.subject {
        AlertSubject::Ended { summary, failures } => {
            let text = ended_text(summary, failures);
            match rule {
                Some(AlertEvent::Recovery) => format!("{pipeline} has recovered: {text}"),
                _ => text,
            }
        }
        AlertSubject::Approval {
            run,
            step,
            question,
        } => {
            let mut step = shell_quote(&format!("{run}/{}", format_step_path(step)));
            if !alert.namespace.is_default() {
                step += &format!(" --namespace {}", alert.namespace);
            }
            match question.as_str() {
                "" => format!("{run} is waiting for approval: dagmar approve {step}"),
                _ => format!("{run} is waiting for approval: {question} (dagmar approve {step})"),
            }
        }
        AlertSubject::Late {
            run,
            deadline,
            is_queued,
        } => {
            let state = if *is_queued { "queued" } else { "running" };
            let deadline = format_span_short(*deadline);
            format!("{run} is late: still {state} at its deadline of {deadline}")
        }
        AlertSubject::NotStarted {
            scheduled,
            deadline,
            waits_for,
        } => format!(
            "{pipeline} is late: the run scheduled for {} has not started within {}; it waits for \
             {waits_for}",
            scheduled.rfc3339_seconds(),
            format_span_short(*deadline),
        ),
        AlertSubject::Missed { first, count } => format!(
            "{pipeline} missed {}, starting at {}",
            format_count((*count).into(), "scheduled run"),
            first.rfc3339_seconds(),
        ),
        AlertSubject::Partitions(partitions) => partitions_text(alert, partitions),
        AlertSubject::BackfillPaused { id, reason } => {
            let mut command = format!("dagmar backfill resume {id}");
            if !alert.namespace.is_default() {
                command += &format!(" --namespace {}", alert.namespace);
            }
            format!("backfill {id} has paused: {reason}. Fix the cause, and run: {command}")
        }
    }
}

fn ended_text(summary: &RunSummary, failures: &StepFailures) -> String {
    let mut text = format!("{} {}", summary.run_id, run_status_label(summary.status));
    if let Some(ended) = summary.ended_at {
        let duration = format_span_short(ended.since(summary.submitted_at));
        text += &format!(" after {duration}");
    }
    if !failures.steps.is_empty() {
        text += &format!(": {}", failed_paths(failures).join(", "));
    }
    text
}

fn failed_paths(failures: &StepFailures) -> Vec<String> {
    let steps = failures.steps.iter();
    steps.map(|path| format_step_path(path)).collect()
}

fn partitions_text(alert: &Alert, partitions: &PartitionAlert) -> String {
    let first = alert.partition.clone().unwrap_or_default();
    let subject = match partitions.count.saturating_sub(1) {
        0 => format!("{first} is"),
        others => format!(
            "{first} and {} are",
            format_count(others.into(), "more partition")
        ),
    };
    let problem = match partitions.problem {
        PartitionProblem::Late => "late",
        PartitionProblem::Missed => "missing",
        PartitionProblem::Stuck => "stuck",
        PartitionProblem::Stale => "stale",
        PartitionProblem::RefreshBlocked => "stale, and refresh cannot proceed",
    };
    let text = format!(
        "{} {subject} {problem}: {}",
        alert.pipeline, partitions.reason
    );

    let commands = suggested_commands(partitions, &alert.namespace);
    if commands.is_empty() {
        text
    } else {
        format!("{text}. Run: {}", commands.join("; "))
    }
}

fn suggested_commands(partitions: &PartitionAlert, namespace: &Namespace) -> Vec<String> {
    if namespace.is_default() {
        return partitions.commands.clone();
    }
    let commands = partitions.commands.iter();
    commands
        .map(|command| format!("{command} --namespace {namespace}"))
        .collect()
}

/// A message as Slack's incoming webhooks take it.
fn slack_message(message: &Json) -> Json {
    let field = |name: &str| message[name].as_str().map(escape_for_slack);
    let mut lines = vec![format!("*{}*", field("text").unwrap_or_default())];
    if let Some(error) = field("error") {
        lines.push(format!("```{error}```"));
    }
    let details = [
        field("namespace").map(|name| format!("namespace {name}")),
        field("pipeline")
            .filter(|name| !name.is_empty())
            .map(|name| format!("pipeline {name}")),
        message["version"]
            .as_u64()
            .map(|version| format!("version {version}")),
        field("partition").map(|key| format!("partition {key}")),
        field("url").map(|url| format!("<{url}|Open in Dagmar>")),
        field("id").map(|id| format!("alert {id}")),
    ];
    lines.push(
        details
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join(" · "),
    );
    json!({ "text": lines.join("\n").trim_end(), "unfurl_links": false, "unfurl_media": false })
}

/// Keeps the output of a step from mentioning users, disguising links or ending a code block.
fn escape_for_slack(text: &str) -> String {
    let text = escape_invisible(text).replace('&', "&amp;");
    text.replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace("```", "'''")
}

#[cfg(test)]
mod tests {
    use dagmar_types::ids::RunId;
    use dagmar_types::time::WallTime;

    use super::*;

    #[test]
    fn a_slack_message_escapes_untrusted_text_and_links_to_the_run() {
        let run = RunId::new("r");
        let question = "<!channel> & ```".to_owned();
        let alert = Alert {
            namespace: Namespace::DEFAULT,
            id: "1".into(),
            time: WallTime(0),
            pipeline: "nightly".into(),
            version: Some(3),
            partition: Some("2026-12-01".into()),
            subject: AlertSubject::Approval {
                run,
                step: "ok".into(),
                question,
            },
        };
        let message = alert_message(&alert, Some(AlertEvent::Approval), Some("https://ui/"));
        assert_eq!(message["event"], "approval");
        assert_eq!(
            slack_message(&message)["text"],
            "*r is waiting for approval: &lt;!channel&gt; &amp; ''' (dagmar approve r/ok)*\n\
             pipeline nightly · version 3 · partition 2026-12-01 · \
             <https://ui/#/run/r|Open in Dagmar> · alert 1"
        );
    }
}
