//! The driver's view of a tenant: its mailbox, what it has reported, and whether it still responds.
//!
//! A tenant's thread can block on a step's files. If it stops reading its mailbox, it gets no new
//! trials. If it owes an answer for much longer, the driver gives it up and kills its processes.

use std::sync::Arc;

use dagmar_environment::host::limits::{TENANT_LOST_AFTER, TENANT_STALLED_AFTER};
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::Fence;
use dagmar_types::limits::FORK_SERVER_IDLE_TIME;
use dagmar_types::time::Span;

use super::mailbox::{Mailbox, Request};

/// Delays are counted in checks, so that a pause of the whole process is not held against a tenant.
pub(super) const CHECK_INTERVAL: Span = Span::from_secs(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// The tenant takes over from an earlier daemon, and the first hello waits for that.
    Adopting,
    /// The tenant still adopts, but the wait has timed out. The agent assumes that all of its
    /// trials run.
    AdoptingLate,
    /// The tenant starts for its first trial.
    #[default]
    Starting,
    Running,
    Exited,
}

#[derive(Default)]
pub(super) struct TenantHandle {
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) phase: Phase,
    /// The dispatched trials that have not ended.
    pub(crate) open: SortedSet<Fence>,
    /// The open trials that the tenant was asked to stop.
    pub(crate) stopping: SortedSet<Fence>,
    pub(crate) fault: Option<String>,
    pub(crate) transfer_stall: Option<String>,
    /// The size of its caches, once it has been told one.
    pub(crate) cache_share: Option<u64>,
    /// What it was last told with [`Request::SetMemoryShare`].
    pub(crate) memory_share: Option<u64>,
    pub(crate) is_evicting: bool,
    has_mail: bool,
    /// How often the tenant had read its mailbox at the last check.
    last_turn: u64,
    /// The number of consecutive checks between which the tenant has not read its mailbox.
    silent_checks: u64,
    /// The number of consecutive checks at which the driver was waiting for the tenant to read its
    /// mailbox, free resources or stop a trial. [`note_progress`](Self::note_progress) resets it.
    overdue_checks: u64,
    /// The number of checks since it last had a trial.
    idle_checks: u64,
}

impl TenantHandle {
    pub fn new(mailbox: Arc<Mailbox>, phase: Phase) -> TenantHandle {
        TenantHandle {
            mailbox,
            phase,
            ..TenantHandle::default()
        }
    }

    /// The tenant is woken by the next [`wake_if_needed`](Self::wake_if_needed).
    pub fn send(&mut self, request: Request) {
        self.mailbox.push(request);
        self.has_mail = true;
    }

    /// Sends a request that supersedes those of its kind, so that they cannot pile up.
    pub fn send_replacing(&mut self, request: Request) {
        let kind = std::mem::discriminant(&request);
        self.mailbox
            .withdraw(|earlier| std::mem::discriminant(earlier) == kind);
        self.send(request);
    }

    pub fn wake_if_needed(&mut self) {
        if std::mem::take(&mut self.has_mail) {
            self.mailbox.ring();
        }
    }

    /// Returns false if the trial had ended before.
    pub fn end(&mut self, fence: Fence) -> bool {
        self.idle_checks = 0;
        self.stopping.remove(&fence);
        self.open.remove(&fence)
    }

    pub fn note_progress(&mut self) {
        self.overdue_checks = 0;
    }

    /// Call it once in each [`CHECK_INTERVAL`]. Returns true when the tenant becomes lost, and
    /// again after each further [`TENANT_LOST_AFTER`] without progress. `blocks_others` says
    /// whether a trial waits for resources that this tenant has to free.
    pub fn check(&mut self, blocks_others: bool) -> bool {
        self.idle_checks += 1;
        let turn = self.mailbox.turns();
        let is_silent = turn == self.last_turn;
        self.last_turn = turn;
        self.silent_checks = if is_silent { self.silent_checks + 1 } else { 0 };

        let is_overdue = is_silent || blocks_others || !self.stopping.is_empty();
        self.overdue_checks = if is_overdue {
            self.overdue_checks + 1
        } else {
            0
        };
        let is_lost = self.overdue_checks >= checks_in(TENANT_LOST_AFTER);
        if is_lost {
            self.overdue_checks = 0;
        }
        is_lost
    }

    pub fn may_have_fork_servers(&self) -> bool {
        !self.open.is_empty() || self.idle_checks < checks_in(FORK_SERVER_IDLE_TIME)
    }

    pub fn is_stalled(&self) -> bool {
        self.silent_checks >= checks_in(TENANT_STALLED_AFTER)
    }

    /// Whether its processes were killed during the current stall.
    pub fn is_written_off(&self) -> bool {
        self.silent_checks >= checks_in(TENANT_LOST_AFTER)
    }
}

fn checks_in(span: Span) -> u64 {
    span.0 / CHECK_INTERVAL.0
}
