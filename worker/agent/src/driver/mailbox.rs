//! The messages between the driver and the thread of a tenant. No lock here is held during I/O, so
//! a tenant that is blocked on a step's files cannot block the driver.
//!
//! A tenant runs the trials of one namespace. Its mailbox is a list and not a channel, so that the
//! driver can take requests back from a tenant that is stuck. The count of turns serves as the
//! tenant's heartbeat.

use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Instant;

use crossbeam_channel::Sender;
use dagmar_environment::host::supervisor::SupervisorMark;
use dagmar_leases::{AgentInput, StopCause};
use dagmar_supervisor::sync::lock;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::{BarrierNotice, ProgressAnswer, ResidentFunction, StartTrial, TenantId};
use dagmar_types::time::BootTime;
use tokio::sync::oneshot;

use super::DriverOutput;
use super::recovery::Recovery;
use super::resident_resources::Holdings;
use crate::executor::disk_use::{DiskCulprit, TrialFiles};

/// What the driver asks of a tenant, which handles it in order.
pub(super) enum Request {
    /// With `needs_room`, the tenant reports [`Report::AwaitsRoom`] and waits for `Proceed`.
    Run {
        start: StartTrial,
        needs_room: bool,
    },
    PrefetchInputs(StartTrial),
    Proceed(Fence),
    /// News for a running step that adds work to its run.
    Progress(ProgressAnswer),
    PassBarrier(BarrierNotice),
    Stop {
        fence: Fence,
        reason: StopCause,
    },
    SetCleaningUp {
        fence: Fence,
        is_cleaning_up: bool,
    },
    /// Gives back those of these trials that have not started.
    Recall(Vec<Fence>),
    /// Deletes the records of trials whose ends the leader has acknowledged.
    Forget(Vec<Fence>),
    ExclusiveDeadline(BootTime),
    ReleaseResidents(ResidentFunction),
    /// Ends idle resident processes until they hold no more than this of the resource.
    ShrinkIdle {
        resource: String,
        amount_max: u64,
    },
    /// Ends idle fork servers whenever they do not fit into this many bytes beside the tenant's
    /// trials and resident processes.
    SetMemoryShare(u64),
    ResizeCaches(u64),
    /// Answered by [`Report::CachesEvicted`].
    EvictCaches {
        bytes: u64,
    },
    Purge {
        blobs: Arc<[Digest]>,
        is_idle: bool,
        reply: oneshot::Sender<bool>,
    },
    ListFiles(Sender<Vec<(Fence, TrialFiles)>>),
    KillDiskCulprit(DiskCulprit),
    /// Answered by [`Report::Exited`].
    Exit(Exit),
}

/// What becomes of a tenant's processes when its thread ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    /// The next daemon adopts them.
    Detach,
    /// They are stopped, with TERM first.
    ShutDown,
    /// The same as if this process had died.
    Disconnect,
}

/// What a tenant tells the driver.
pub(super) enum Report {
    /// The first report, unless the tenant fails to start.
    Started(Recovery),
    Agent(AgentInput),
    /// An output that the driver passes on to its caller.
    Output(DriverOutput),
    /// This trial waits for [`Request::Proceed`], until other tenants have freed its resources.
    AwaitsRoom(Fence),
    Holdings(Holdings),
    /// Why it cannot start trials; None: it can again.
    Fault(Option<String>),
    /// Why trials wait for the store.
    TransferStall(Option<String>),
    CachesEvicted,
    /// No process of these trials is left. It comes from the thread that kills a lost tenant.
    Killed(Vec<Fence>),
    /// The thread has ended without being asked to.
    Failed(TenantError),
    Exited,
}

#[derive(Debug)]
pub(super) enum TenantError {
    /// Its directory, user or rights cannot be set up.
    Prepare(Error),
    /// It cannot start a supervisor or a thread.
    Start(io::Error),
}

impl TenantError {
    pub fn describe(self, tenant: &TenantId) -> Error {
        match self {
            TenantError::Prepare(error) => error,
            TenantError::Start(error) => {
                let namespace = tenant.namespace();
                let message = format!("cannot start processes for `{namespace}`: {error}");
                Error::new(Code::Internal, message)
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Mailbox {
    contents: Mutex<Contents>,
    bell: Condvar,
}

#[derive(Default)]
struct Contents {
    requests: Vec<Request>,
    has_rung: bool,
    /// How often the tenant has taken its requests.
    turns: u64,
    supervisor: Option<SupervisorMark>,
}

impl Mailbox {
    /// Adds a request without waking the tenant, so that the requests of one tick form a batch.
    pub fn push(&self, request: Request) {
        lock(&self.contents).requests.push(request);
    }

    /// Takes back the requests that the tenant has not taken and that match.
    pub fn withdraw(&self, matches: impl Fn(&Request) -> bool) -> Vec<Request> {
        lock(&self.contents)
            .requests
            .extract_if(.., |request| matches(request))
            .collect()
    }

    pub fn ring(&self) {
        let had_rung = std::mem::replace(&mut lock(&self.contents).has_rung, true);
        if !had_rung {
            self.bell.notify_one();
        }
    }

    /// Returns when the bell has rung since the last call, or at the deadline.
    pub fn wait(&self, deadline: Instant) {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let contents = lock(&self.contents);
        let waited = self
            .bell
            .wait_timeout_while(contents, timeout, |contents| !contents.has_rung);
        let (mut contents, _) = waited.unwrap_or_else(PoisonError::into_inner);
        contents.has_rung = false;
    }

    pub fn take(&self) -> Vec<Request> {
        let mut contents = lock(&self.contents);
        contents.turns += 1;
        std::mem::take(&mut contents.requests)
    }

    pub fn turns(&self) -> u64 {
        lock(&self.contents).turns
    }

    /// Tells the driver which supervisor to kill if the tenant gets stuck.
    ///
    /// The order of calls ensures that no trial escapes the kill. The tenant calls this and then
    /// [`take`](Self::take) before it starts a trial under a new supervisor. The driver pushes its
    /// stop requests and then calls [`supervisor`](Self::supervisor). So either the driver sees the
    /// new supervisor, or the tenant sees the stop requests before it starts those trials.
    pub fn set_supervisor(&self, supervisor: SupervisorMark) {
        lock(&self.contents).supervisor = Some(supervisor);
    }

    /// Names the supervisor of an earlier daemon, unless the tenant has named one by now.
    pub fn assume_supervisor(&self, supervisor: SupervisorMark) {
        lock(&self.contents).supervisor.get_or_insert(supervisor);
    }

    pub fn supervisor(&self) -> Option<SupervisorMark> {
        lock(&self.contents).supervisor.clone()
    }
}
