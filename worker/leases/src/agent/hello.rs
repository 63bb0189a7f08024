//! Builds the [`Hello`], the first message that a worker sends on each stream to the leader.
//!
//! It states the worker's identity, capacity and health, and the leases that it holds. Health is
//! part of this message, so the worker reports a change of it by reconnecting.

use dagmar_types::graph::GPUS;
use dagmar_types::lease::Hello;
use dagmar_types::limits::UNHEALTHY_DURATION_MIN;

use super::Agent;
use crate::io::{AgentOutput, DisconnectReason};

/// The name and the capacity of a worker: a hello without its health and its leases. While the
/// daemon runs, only its number of GPUs changes.
pub type WorkerIdentity = Hello;

impl Agent {
    /// Why this worker takes no leases; None if it is healthy.
    pub fn unhealthy_reason(&self) -> Option<&str> {
        self.unhealthy.as_ref().map(|(reason, _)| reason.as_str())
    }

    pub(super) fn hello(&self) -> Hello {
        Hello {
            unhealthy_reason: self.unhealthy_reason().map(str::to_owned),
            held: self.fences(),
            ..self.identity.clone()
        }
    }

    /// Withdraws GPUs that have failed, or offers them again, with the next hello.
    pub(super) fn on_gpus_counted(&mut self, count: u64, out: &mut Vec<AgentOutput>) {
        let mut resources = self.identity.resources.iter_mut();
        if let Some((_, offered)) = resources.find(|(name, _)| name == GPUS)
            && *offered != count
        {
            *offered = count;
            self.disconnect(DisconnectReason::HealthChanged, out);
        }
    }

    /// Takes the result of a health check. A change closes the stream: the leader learns of it from
    /// the next hello, which is repeated until it is answered. An unhealthy worker returns the
    /// trials that have not started (lease rule L22).
    pub(super) fn on_health_checked(
        &mut self,
        unhealthy_reason: Option<String>,
        out: &mut Vec<AgentOutput>,
    ) {
        let now = self.now.boot;
        let is_debounced = self
            .unhealthy
            .as_ref()
            .is_some_and(|(_, at)| now < *at + UNHEALTHY_DURATION_MIN);
        if is_debounced || unhealthy_reason.as_deref() == self.unhealthy_reason() {
            return;
        }

        self.disconnect(DisconnectReason::HealthChanged, out);
        self.unhealthy = unhealthy_reason.map(|reason| (reason, now));
        if self.unhealthy.is_some() {
            let held = self.fences.iter().map(|(fence, _)| fence).collect();
            self.recall(held, out);
        }
    }
}
