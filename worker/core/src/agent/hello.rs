//! The hello of a worker: its identity, its capacity and its health.

use dagmar_common::ids::{Incarnation, WorkerId};
use dagmar_common::lease::Hello;
use dagmar_common::limits::UNHEALTHY_DURATION_MIN;
use dagmar_common::time::Span;

use super::Agent;
use crate::io::{AgentOutput, Leaving};

/// The name and the capacity of a worker, fixed for one incarnation.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    pub worker: WorkerId,
    pub incarnation: Incarnation,
    pub name: String,
    pub cpu_millis: u32,
    /// Sorted by key.
    pub labels: Vec<(String, String)>,
    /// The version of the worker binary, for display.
    pub program: String,
    /// The version of the lease messages that it speaks.
    pub protocol: u32,
    /// Resources besides CPUs, as `memory` in bytes; sorted by name.
    pub resources: Vec<(String, u64)>,
    /// The time without contact after which its leases end; None: the coordinator decides.
    pub lost_after: Option<Span>,
}

impl Agent {
    /// Why this worker takes no leases; None if it is healthy.
    pub fn unhealthy(&self) -> Option<&str> {
        self.unhealthy.as_ref().map(|(reason, _)| reason.as_str())
    }

    pub(super) fn hello(&self) -> Hello {
        let me = self.identity.clone();
        Hello {
            worker: me.worker,
            incarnation: me.incarnation,
            name: me.name,
            cpu_millis: me.cpu_millis,
            labels: me.labels,
            program: me.program,
            protocol: me.protocol,
            resources: me.resources,
            lost_after: me.lost_after,
            unhealthy: self.unhealthy().map(str::to_owned),
            held: self.held(),
        }
    }

    /// Takes the result of a health check. The leader learns of a change from the next hello, so
    /// that it cannot be lost; trials that have not started go back (lease rule L22).
    pub(super) fn health_checked(&mut self, fault: Option<String>, out: &mut Vec<AgentOutput>) {
        let now = self.now.boot;
        let is_held =
            self.unhealthy.as_ref().is_some_and(|(_, at)| now < *at + UNHEALTHY_DURATION_MIN);
        if is_held || fault.as_deref() == self.unhealthy() {
            return;
        }
        self.leave(Leaving::HealthChanged, out);
        self.unhealthy = fault.map(|reason| (reason, now));
        if self.unhealthy.is_some() {
            let held = self.held.iter().map(|(fence, _)| fence).collect();
            self.recall(held, out);
        }
    }
}
