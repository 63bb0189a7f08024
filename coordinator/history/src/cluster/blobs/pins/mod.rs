//! Pins, which keep a blob from being deleted until a run references it.
//!
//! Whoever is about to upload or reuse a blob first pins it at the leader, which is also the only
//! coordinator that deletes. Pins are kept in memory, so they cost no durable write. Two rules make
//! that safe when the leader changes:
//!
//! - A leader does not know the pins of the leases that its predecessors have granted, so it deletes
//!   nothing until those leases have ended. Submissions are checked again when they arrive.
//! - A leader announces each batch in the store before it deletes it. Its successor reads the
//!   announcements, and grants no pin on those blobs while a DELETE may still be on its way.

mod submissions;
mod sweep;
mod table;

use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_daemon::tasks;
use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_run_log::RunStatus;
use dagmar_state_machine::State;
use dagmar_storage::SharedStore;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, Fence, Term};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::block_in_place;

use self::table::{Owner, PinTable};
use super::deferred::decode_hashes;
use super::{ClusterBlobs, NamedStore};

/// Holds the announcements: a file with the hashes of each batch that is being deleted.
const ANNOUNCEMENTS_DIR: &str = "deleting";
/// A leader sends no DELETE later than this after it has confirmed that it leads.
const BATCH_TIMEOUT: Duration = Duration::from_secs(20);
/// A DELETE without an answer is assumed to take effect within this time, or never.
const SETTLE_TIME: Duration = Duration::from_secs(60);
/// How long a pin waits for a deletion, and a deletion for the end of a pause.
const WAIT_TIMEOUT: Duration = Duration::from_secs(70);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often the pins of ended runs are looked for while new pins arrive.
const RELEASE_INTERVAL: Duration = Duration::from_secs(10);

/// The pins of one namespace.
pub struct Pins {
    driver: NamespaceHandle,
    /// None if the blobs are in a place from which no other process deletes.
    store: Option<SharedStore>,
    table: Mutex<PinTable>,
    /// The last term in which this coordinator has read the announcements.
    announcements_term: Mutex<Option<Term>>,
    last_release: Mutex<Instant>,
}

/// Dropping this releases the pins of a request or an upload.
pub struct PinGuard {
    pins: Arc<Pins>,
    owner: Owner,
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        self.pins.table().release(self.owner);
    }
}

impl PinGuard {
    async fn pin(&self, blobs: &[Digest]) -> Result<(), Error> {
        self.pins.pin_as_leader(self.owner, blobs).await
    }
}

impl ClusterBlobs {
    /// Enables pins and deletions, which need to know the leader and its leases.
    #[must_use]
    pub fn with_driver(mut self, driver: NamespaceHandle) -> ClusterBlobs {
        self.pins = Some(Arc::new(Pins {
            driver,
            store: self.durable_shared_store().cloned(),
            table: Mutex::default(),
            announcements_term: Mutex::default(),
            last_release: Mutex::new(Instant::now()),
        }));
        self
    }

    /// None for the catalog of a project, which the local web UI serves.
    pub fn pins(&self) -> Option<&Arc<Pins>> {
        self.pins.as_ref()
    }

    /// The term in which this coordinator believes that it leads.
    pub(super) async fn leading_term(&self) -> Result<Option<Term>, Error> {
        let Some(pins) = self.pins() else {
            return Ok(None);
        };
        let tenure = pins.driver.cluster().tenure().await?;
        Ok(tenure.map(|tenure| tenure.term))
    }

    /// The blobs that do not exist. Only pinned blobs are sure to stay.
    pub async fn find_missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        if let Some(NamedStore { store, .. }) = &self.shared {
            return store.with_health_checks(store.missing(blobs)).await;
        }
        let mut missing = blobs.to_vec();
        // The directory may be the catalog of a project, which protects a blob by its time.
        block_in_place(|| missing.retain(|blob| !self.local.renew(*blob)));
        Ok(missing)
    }

    fn required_pins(&self) -> Result<&Arc<Pins>, Error> {
        self.pins()
            .ok_or_else(|| Error::new(Code::Internal, "these blobs do not belong to a cluster"))
    }
}

impl Pins {
    /// Pins blobs until the run of a lease ends.
    pub async fn pin_for_lease(&self, fence: Fence, blobs: &[Digest]) -> Result<(), Error> {
        // If this coordinator is deposed after the read, its successor inherits the lease.
        let find_run = move |state: &State, _| Some(state.run_of_lease(fence)?.number());
        let (tenure, run) = self.driver.cluster().read_as_leader(find_run).await?;
        let run = run.ok_or_else(|| Error::new(Code::Usage, format!("lease {fence} has ended")))?;
        self.pin(tenure.term, Owner::Run(run), blobs).await
    }

    pub async fn pin_for_upload(&self, id: u64, blobs: &[Digest]) -> Result<(), Error> {
        self.pin_as_leader(Owner::Upload(id), blobs).await
    }

    /// Keeps the pins of an upload for as long as the guard exists.
    pub fn hold_upload(self: &Arc<Self>, id: u64) -> Result<PinGuard, Error> {
        self.table().hold_upload(id, Instant::now())?;
        Ok(PinGuard {
            pins: self.clone(),
            owner: Owner::Upload(id),
        })
    }

    fn begin_request(self: &Arc<Self>) -> PinGuard {
        let owner = Owner::Request(self.table().new_id());
        PinGuard {
            pins: self.clone(),
            owner,
        }
    }

    /// Waits for the deletions in progress, and lets no others begin while the guard exists.
    async fn pause_deletions(self: &Arc<Self>) -> Result<PinGuard, Error> {
        let guard = self.begin_request();
        self.table().pause(guard.owner);
        self.read_announcements(self.confirm_term().await?).await?;
        self.wait_while_deleting(PinTable::is_deleting_anything)
            .await?;
        Ok(guard)
    }

    async fn pin_as_leader(&self, owner: Owner, blobs: &[Digest]) -> Result<(), Error> {
        if blobs.is_empty() {
            return Ok(());
        }
        self.pin(self.confirm_term().await?, owner, blobs).await
    }

    async fn pin(&self, term: Term, owner: Owner, blobs: &[Digest]) -> Result<(), Error> {
        self.read_announcements(term).await?;
        if self.is_release_due() {
            self.release_ended().await?;
        }
        // Pin first, so that no new batch of deletions includes these blobs. Then wait for the
        // batches in progress, which could otherwise delete a blob just after the caller has
        // uploaded it.
        self.table().pin(owner, blobs, Instant::now())?;
        self.wait_while_deleting(|table, now| table.is_deleting(blobs, now))
            .await
    }

    /// Fails unless a majority confirms that this coordinator leads.
    async fn confirm_term(&self) -> Result<Term, Error> {
        let (tenure, ()) = self.driver.cluster().read_as_leader(|_, _| ()).await?;
        Ok(tenure.term)
    }

    /// Learns, once in each term, what earlier leaders may still be deleting.
    async fn read_announcements(&self, term: Term) -> Result<(), Error> {
        let Some(store) = &self.store else {
            return Ok(());
        };
        if *self.announcements_term.lock() >= Some(term) {
            return Ok(());
        }

        // The lock is not held meanwhile, or callers would fail one after the other in an outage.
        let mut announced = Vec::new();
        let read = store.read_by_digest(ANNOUNCEMENTS_DIR, |name, bytes| {
            announced.push((name, bytes));
        });
        store.with_health_checks(read).await?;

        let mut announcements_term = self.announcements_term.lock();
        // Another caller was faster, so this one may have read announcements of the current term.
        if *announcements_term >= Some(term) {
            return Ok(());
        }
        for (name, bytes) in announced {
            self.let_settle(store, name, &decode_hashes(&bytes));
        }
        *announcements_term = Some(term);
        Ok(())
    }

    /// Delays pins on the blobs of a batch whose outcome is unknown, and then withdraws its
    /// announcement.
    fn let_settle(&self, store: &SharedStore, announcement: Digest, blobs: &[Digest]) {
        self.table()
            .add_unsettled(blobs, Instant::now() + SETTLE_TIME);
        let store = store.clone();
        tasks::spawn(async move {
            tokio::time::sleep(SETTLE_TIME).await;
            withdraw(&store, announcement).await;
        });
    }

    fn is_release_due(&self) -> bool {
        let mut last_release = self.last_release.lock();
        let is_due = last_release.elapsed() >= RELEASE_INTERVAL;
        if is_due {
            *last_release = Instant::now();
        }
        is_due
    }

    /// Releases the pins of ended runs and abandoned uploads.
    async fn release_ended(&self) -> Result<(), Error> {
        let mut runs = self.table().runs();
        let find_ended = move |state: &State| {
            runs.retain(|run| {
                let run = state.run(*run);
                run.is_none_or(|run| run.status() != RunStatus::Running)
            });
            runs
        };
        let driver = self.driver.cluster().monotonic();
        let ended = driver.read_async(find_ended).await?;

        let mut table = self.table();
        for run in ended {
            table.release(Owner::Run(run));
        }
        table.release_idle_uploads(Instant::now());
        Ok(())
    }

    async fn wait_while_deleting(
        &self,
        is_deleting: impl Fn(&mut PinTable, Instant) -> bool,
    ) -> Result<(), Error> {
        let reason = "files with the same content are being deleted";
        self.wait_for(reason, |table| {
            let is_done = !is_deleting(table, Instant::now());
            is_done.then_some(())
        })
        .await
    }

    /// Repeats `attempt` until it returns a value. Fails with `reason` if that takes too long.
    async fn wait_for<T>(
        &self,
        reason: &str,
        attempt: impl Fn(&mut PinTable) -> Option<T>,
    ) -> Result<T, Error> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(value) = attempt(&mut self.table()) {
                return Ok(value);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(Error::new(Code::Busy, reason).with_help("try again in a minute"))
    }

    fn table(&self) -> MutexGuard<'_, PinTable> {
        self.table.lock()
    }
}

fn announcement_path(name: Digest) -> String {
    format!("{ANNOUNCEMENTS_DIR}/{name}")
}

/// Removes an announcement. A failure is only logged: the next leader finds the leftover
/// announcement, delays pins on its blobs for [`SETTLE_TIME`], and removes it.
async fn withdraw(store: &SharedStore, announcement: Digest) {
    let path = announcement_path(announcement);
    if let Err(error) = store.remove_file(&path).await {
        tracing::warn!("cannot remove {path} from the store: {error}");
    }
}
