//! Steps that wait without a process, and the policy of tasks that are polled.
//!
//! The coordinator handles a [`Wait`] itself, so an approval or a delay occupies no worker. A step
//! with `until` does need one: it is a task that a [`PollPolicy`] repeats until it succeeds.

use prost::Message;

use super::codec::step_options::{argument_to_wire, arguments_from_wire};
use super::decode_error::{DecodeError, malformed};
use super::invariants::verify_arguments;
use super::{Function, Graph, StepArgument, TaskCommand, wire};
use crate::artifact::PathPattern;
use crate::collections::SortedSet;
use crate::error::sanitize;
use crate::ids::is_pipeline_name;
use crate::limits::{CONDITION_BYTES_MAX, SHOWN_FILES_MAX};
use crate::role::Role;
use crate::template::Template;
use crate::time::{Span, WallTime};

/// What a step without a process waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A user's decision. The message is a [`Template`], and may be empty.
    Approval {
        message: String,
        /// [`Template`]s of the patterns of the artifacts that the user should look at.
        show: Vec<String>,
        timeout: Option<Span>,
        approvers: Approvers,
    },
    Duration(Span),
    /// A [`Template`] that gives a time in RFC 3339.
    Time(String),
    /// The end of a run of a deployed pipeline, which the step starts.
    Run {
        pipeline: String,
        arguments: Vec<StepArgument>,
        /// The output of the step that gets the result of that run.
        output: Option<String>,
    },
}

/// Who may decide an approval on a cluster. By default, every submitter of the namespace may.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Approvers {
    /// The lowest role that may decide.
    pub role: Option<Role>,
    /// Nobody who has submitted, started or retried the run may approve.
    pub second_person: bool,
}

impl Approvers {
    /// Reads the name of a role that an approval can require.
    pub fn parse_role(text: &str) -> Option<Role> {
        Role::parse(text).filter(|role| matches!(role, Role::Operator | Role::Admin))
    }

    pub fn is_restricted(self) -> bool {
        self != Approvers::default()
    }
}

/// Makes a task run repeatedly until it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PollPolicy {
    /// The pause between the end of one poll and the start of the next.
    pub every: Span,
    /// The limit for all polls together.
    pub timeout: Option<Span>,
}

/// Why a text is not the time of a [`Wait::Time`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`at` must be a time with an offset, such as `2026-12-01T06:00:00Z`, found `{0}`")]
pub struct InvalidTime(String);

impl Wait {
    /// The step's `type` in a pipeline file.
    pub fn type_name(&self) -> &'static str {
        match self {
            Wait::Approval { .. } => "approval",
            Wait::Duration(_) | Wait::Time(_) => "wait",
            Wait::Run { .. } => "run",
        }
    }

    pub fn is_approval(&self) -> bool {
        matches!(self, Wait::Approval { .. })
    }

    /// The keys of the step other than `with` and `show`, as a pipeline file has them.
    pub fn keys(&self) -> Vec<(&'static str, String)> {
        match self {
            Wait::Approval {
                message,
                timeout,
                approvers,
                ..
            } => {
                let mut keys = vec![("message", message.clone())];
                if let Some(timeout) = timeout {
                    keys.push(("timeout", timeout.to_exact_text()));
                }
                if let Some(role) = approvers.role {
                    keys.push(("role", role.to_string()));
                }
                if approvers.second_person {
                    keys.push(("second_person", true.to_string()));
                }
                keys
            }
            Wait::Duration(span) => vec![("for", span.to_exact_text())],
            Wait::Time(time) => vec![("at", time.clone())],
            Wait::Run {
                pipeline, output, ..
            } => {
                let mut keys = vec![("pipeline", pipeline.clone())];
                keys.extend(output.clone().map(|name| ("returns", name)));
                keys
            }
        }
    }

    /// The entries of `with`.
    pub fn arguments(&self) -> &[StepArgument] {
        match self {
            Wait::Run { arguments, .. } => arguments,
            _ => &[],
        }
    }

    /// The name under which the step returns the result of its child run.
    pub fn output(&self) -> Option<&str> {
        match self {
            Wait::Run { output, .. } => output.as_deref(),
            _ => None,
        }
    }

    /// The entries of `show`.
    pub fn show(&self) -> &[String] {
        match self {
            Wait::Approval { show, .. } => show,
            _ => &[],
        }
    }

    /// Unrestricted unless this is an approval.
    pub fn approvers(&self) -> Approvers {
        match self {
            Wait::Approval { approvers, .. } => *approvers,
            _ => Approvers::default(),
        }
    }

    /// The name and the text of the step's key that may have placeholders: `message` or `at`.
    pub fn template(&self) -> Option<(&'static str, Template<'_>)> {
        match self {
            Wait::Approval { message, .. } => Some(("message", Template(message))),
            Wait::Time(time) => Some(("at", Template(time))),
            Wait::Duration(_) | Wait::Run { .. } => None,
        }
    }

    /// All names that the step takes from its scope.
    pub fn referenced_names(&self) -> impl Iterator<Item = &str> {
        let text = self.template().map(|(_, text)| text);
        let templates = text
            .into_iter()
            .chain(self.show().iter().map(|entry| Template(entry)));
        let placeholders = templates.flat_map(Template::placeholders);
        let sources = self.arguments().iter().filter_map(StepArgument::source);
        placeholders
            .map(|placeholder| placeholder.name())
            .chain(sources)
    }

    /// Reads the text of a [`Wait::Time`] after substitution.
    pub fn parse_time(text: &str) -> Result<WallTime, InvalidTime> {
        let time = text.trim().parse::<jiff::Timestamp>();
        time.map(WallTime::from)
            .map_err(|_| InvalidTime(sanitize(text)))
    }

    pub(super) fn verify(&self) -> Result<(), &'static str> {
        if self
            .template()
            .is_some_and(|(_, text)| text.0.len() > CONDITION_BYTES_MAX)
        {
            return Err("the text is too long");
        }

        if self.show().len() > SHOWN_FILES_MAX {
            return Err("`show` has too many entries");
        }
        // The values of placeholders are unknown until the step runs, so check with a stand-in.
        let mut patterns = self
            .show()
            .iter()
            .map(|entry| Template(entry).filled_with("x"));
        if patterns.any(|pattern| PathPattern::validate(&pattern).is_err()) {
            return Err("a pattern in `show` is malformed or not relative");
        }

        match self {
            Wait::Duration(Span(0))
            | Wait::Approval {
                timeout: Some(Span(0)),
                ..
            } => Err("the duration is zero"),
            Wait::Run { pipeline, .. } if !is_pipeline_name(pipeline) => {
                Err("invalid pipeline name")
            }
            Wait::Run {
                output: Some(name), ..
            } if !crate::parameter::is_name(name) => Err("invalid name in `returns`"),
            _ => verify_arguments(self.arguments()),
        }
    }

    pub(super) fn to_wire(&self) -> wire::WaitStep {
        use wire::wait_step::Event;
        let event = match self {
            Wait::Approval {
                message,
                show,
                timeout,
                approvers,
            } => Event::Approval(wire::ApprovalWait {
                message: message.clone(),
                show: show.clone(),
                role: approvers
                    .role
                    .map(|role| role.to_string())
                    .unwrap_or_default(),
                second_person: approvers.second_person,
                timeout_micros: timeout.map(|timeout| timeout.0),
            }),
            Wait::Duration(span) => Event::DurationMicros(span.0),
            Wait::Time(time) => Event::Time(time.clone()),
            Wait::Run {
                pipeline,
                arguments,
                output,
            } => Event::Run(wire::ChildRun {
                output: output.clone(),
                pipeline: pipeline.clone(),
                arguments: arguments.iter().map(argument_to_wire).collect(),
            }),
        };
        wire::WaitStep { event: Some(event) }
    }

    pub(super) fn from_wire(message: wire::WaitStep) -> Result<Wait, DecodeError> {
        use wire::wait_step::Event;
        match message.event {
            Some(Event::Approval(approval)) => approval_from_wire(approval),
            Some(Event::DurationMicros(micros)) => Ok(Wait::Duration(Span(micros))),
            Some(Event::Time(time)) => Ok(Wait::Time(time)),
            Some(Event::Run(child)) => Ok(Wait::Run {
                pipeline: child.pipeline,
                output: child.output,
                arguments: arguments_from_wire(child.arguments)?,
            }),
            None => Err(malformed("a step waits for an unknown event")),
        }
    }
}

fn approval_from_wire(approval: wire::ApprovalWait) -> Result<Wait, DecodeError> {
    let role = Approvers::parse_role(&approval.role);
    if role.is_none() && !approval.role.is_empty() {
        return Err(malformed("an approval requires an unknown role"));
    }
    Ok(Wait::Approval {
        message: approval.message,
        show: approval.show,
        timeout: approval.timeout_micros.map(Span),
        approvers: Approvers {
            role,
            second_person: approval.second_person,
        },
    })
}

impl PollPolicy {
    /// The default of `every`.
    pub const DEFAULT_INTERVAL: Span = Span::from_secs(60);

    /// The keys of the step, as a pipeline file has them.
    pub fn keys(self) -> impl Iterator<Item = (&'static str, String)> {
        let spans = [("every", Some(self.every)), ("timeout", self.timeout)];
        spans
            .into_iter()
            .filter_map(|(key, span)| Some((key, span?.to_exact_text())))
    }

    pub(super) fn to_wire(self) -> wire::PollPolicy {
        wire::PollPolicy {
            every_micros: self.every.0,
            timeout_micros: self.timeout.map(|timeout| timeout.0),
        }
    }

    pub(super) fn from_wire(message: wire::PollPolicy) -> Self {
        PollPolicy {
            every: Span(message.every_micros),
            timeout: message.timeout_micros.map(Span),
        }
    }
}

impl Graph {
    /// Whether every task is a Python function. Only those can take every result of another run.
    pub fn is_all_python(&self) -> bool {
        self.tasks
            .iter()
            .all(|task| matches!(task.function, Function::Process(TaskCommand::Python(_))))
    }

    /// The deployed pipelines that steps of `type: run` start: sorted, without duplicates.
    pub fn child_pipelines(&self) -> Vec<String> {
        let names = self.waits.iter().filter_map(|wait| match wait {
            Wait::Run { pipeline, .. } => Some(pipeline),
            _ => None,
        });
        names
            .collect::<SortedSet<_>>()
            .into_iter()
            .cloned()
            .collect()
    }
}

/// Decodes only the waits of a graph. Its other fields, which can be large, are skipped.
pub fn decode_waits(graph: &[u8]) -> Result<Vec<Wait>, DecodeError> {
    #[derive(prost::Message)]
    struct GraphWaits {
        // The tag must be that of `waits` in the full message of a graph.
        #[prost(message, repeated, tag = "11")]
        waits: Vec<wire::WaitStep>,
    }
    let message = GraphWaits::decode(graph)?;
    message.waits.into_iter().map(Wait::from_wire).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn approval(show: &[&str]) -> Wait {
        let show = show.iter().map(|entry| (*entry).to_owned()).collect();
        Wait::Approval {
            message: "ok?".to_owned(),
            show,
            timeout: None,
            approvers: Approvers::default(),
        }
    }

    #[test]
    fn show_is_encoded_only_if_it_has_entries() {
        assert_eq!(
            approval(&[]).to_wire().encode_to_vec(),
            b"\x0a\x05\x0a\x03ok?"
        );
        let wait = approval(&["out/${city}.png"]);
        assert_eq!(Wait::from_wire(wait.to_wire()).ok(), Some(wait));
    }

    #[test]
    fn show_is_verified() {
        assert_eq!(
            approval(&["out/${city}/*.png"; SHOWN_FILES_MAX]).verify(),
            Ok(())
        );
        assert!(approval(&["a"; SHOWN_FILES_MAX + 1]).verify().is_err());
        for entry in ["", "/etc/passwd", "a/../../b", "[a"] {
            assert!(approval(&[entry]).verify().is_err(), "{entry}");
        }
    }
}
