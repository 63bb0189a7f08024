//! Due runs: how a pipeline without partitions gets one run for each event.
//!
//! An event enters the state once, and becomes a due run with a unique number (`ticket`). The
//! leader submits the stored version with that number, and `apply` removes the due run as it
//! creates the real one. So each event starts one run, whichever leader is lost in between.

use bincode::{Decode, Encode};
use dagmar_types::context::TriggerKind;
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;

use super::build::Input;
use super::object_watch::ObjectId;

/// A run that the leader has yet to submit.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DueRun {
    pub ticket: u64,
    pub trigger: TriggerKind,
    pub event: DueEvent,
    /// The partitions that the runs of `DueEvent::Successes` have built.
    pub inputs: Vec<Input>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DueEvent {
    Time(WallTime),
    /// One successful run of each upstream pipeline.
    Successes(Vec<RunId>),
    Object {
        url: String,
        id: ObjectId,
    },
}

impl DueRun {
    pub(super) fn new(ticket: u64, event: DueEvent) -> Self {
        let trigger = match event {
            DueEvent::Time(_) => TriggerKind::Schedule,
            DueEvent::Successes(_) => TriggerKind::Success,
            DueEvent::Object { .. } => TriggerKind::Object,
        };
        DueRun {
            ticket,
            trigger,
            event,
            inputs: Vec::new(),
        }
    }

    pub(super) fn object_id(&self) -> Option<ObjectId> {
        match self.event {
            DueEvent::Object { id, .. } => Some(id),
            DueEvent::Time(_) | DueEvent::Successes(_) => None,
        }
    }
}
