//! A cluster's right to write to its store and to delete from it.
//!
//! A coordinator renews the lease by asking for the claim of the next epoch. If that is absent, any
//! takeover begins after the question was sent, and then waits for longer than the lease lasts. So
//! a renewal costs one read, and the clocks of the hosts need not agree.
//!
//! An epoch is the time during which one cluster owns the store, and its claim is the object
//! that names that cluster. The parent module describes how another cluster takes over.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use dagmar_types::error::{Code, Error};
use object_store::path::Path as Key;
use object_store::{Error as StoreError, ObjectStoreExt};

use super::fenced::{Access, refusal};
use super::view::EpochView;
use super::{BACKUPS_DIR, EpochClaim, claim_name};
use crate::SharedStore;

/// All clusters that use a store must agree on these times, so they are not configurable.
#[derive(Clone, Copy)]
pub(super) struct LeaseTerms {
    /// A request may start for this long after a renewal was sent.
    fresh_for: Duration,
    /// A deletion is abandoned this long after that renewal. None if it cannot be abandoned.
    expires_after: Option<Duration>,
    /// Includes a margin for a deletion that has been sent, but has yet to take effect.
    pub(crate) takeover_delay: Duration,
}

impl LeaseTerms {
    pub fn of(store: &SharedStore) -> LeaseTerms {
        if store.directory.is_some() {
            // Renewals are free in a directory, and a deletion is one system call.
            return LeaseTerms {
                fresh_for: Duration::from_secs(2),
                expires_after: None,
                takeover_delay: Duration::from_secs(5),
            };
        }
        LeaseTerms {
            fresh_for: Duration::from_secs(10),
            expires_after: Some(Duration::from_secs(20)),
            takeover_delay: Duration::from_secs(30),
        }
    }
}

/// When a renewal was sent. It takes two clocks, because the monotonic one stops while the host is
/// suspended, and the other can be set back.
#[derive(Clone, Copy)]
struct Renewal {
    monotonic: Instant,
    wall: SystemTime,
}

impl Renewal {
    fn now() -> Renewal {
        Renewal {
            monotonic: Instant::now(),
            wall: SystemTime::now(),
        }
    }

    fn age(self) -> Duration {
        self.monotonic
            .elapsed()
            .max(self.wall.elapsed().unwrap_or_default())
    }
}

/// One coordinator's proof that its cluster still owns the store.
pub struct StoreLease {
    /// The underlying store, whose requests do not check the lease.
    unfenced: SharedStore,
    terms: LeaseTerms,
    own_claim: Box<dyn Fn() -> Option<EpochClaim> + Send + Sync>,
    view: OnceLock<Arc<EpochView>>,
    /// Whether the store keeps another cluster from replacing this one's claim.
    is_claim_protected: OnceLock<bool>,
    last_renewal: Mutex<Option<Renewal>>,
    /// Set for good once the store is known to belong to another cluster.
    loss: OnceLock<Error>,
}

impl StoreLease {
    /// Sends no request, so a coordinator can start during an outage. The first use claims the
    /// store if it has never had an owner. `own_claim` returns None until this coordinator knows
    /// which cluster it belongs to.
    pub fn new(
        store: SharedStore,
        own_claim: impl Fn() -> Option<EpochClaim> + Send + Sync + 'static,
    ) -> Arc<StoreLease> {
        Arc::new(StoreLease {
            terms: LeaseTerms::of(&store),
            unfenced: store,
            own_claim: Box::new(own_claim),
            view: OnceLock::new(),
            is_claim_protected: OnceLock::new(),
            last_renewal: Mutex::default(),
            loss: OnceLock::new(),
        })
    }

    /// The handle for all of a coordinator's requests.
    pub fn store(self: &Arc<Self>) -> SharedStore {
        self.unfenced.with_access(Access::Owner(self.clone()))
    }

    /// The epoch of this cluster.
    pub async fn epoch(&self) -> Result<u64, Error> {
        Ok(self.view().await?.epoch)
    }

    /// Renews the lease, and returns the reason if the store belongs to another cluster.
    pub async fn check_for_loss(&self) -> Option<Error> {
        // An outage is no loss. The health checks report it, and writes fail in the meantime.
        let _ = self.renew().await;
        self.loss.get().cloned()
    }

    /// Keeps the lease fresh, so that no write waits for a renewal. Returns when it is lost.
    pub async fn hold(&self) -> Error {
        loop {
            if let Some(loss) = self.check_for_loss().await {
                return loss;
            }
            if self.view.get().is_some() && self.is_claim_protected.get().is_none() {
                let is_protected = self.unfenced.enforces_create_if_absent().await;
                self.is_claim_protected.get_or_init(|| is_protected);
            }
            tokio::time::sleep(self.terms.fresh_for / 2).await;
        }
    }

    /// Deletes the backups that earlier owners have written after losing the store. Nobody reads
    /// them, but they may hold a run that is to be erased.
    pub async fn remove_ignored_backups(&self) -> Result<(), Error> {
        let view = self.view().await?;
        if view.epoch == 0 {
            return Ok(());
        }
        let store = &self.unfenced;
        for stored in store.keys_below(&store.file_key(BACKUPS_DIR)).await? {
            if view.identify(&stored).is_none() {
                let deleted = self.delete(&stored).await;
                deleted.map_err(|error| store.error("removing", &error))?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete(&self, stored: &Key) -> Result<(), StoreError> {
        let age = self.require_fresh().await.map_err(refusal)?;
        let deletion = self.unfenced.store.delete(stored);
        let Some(lifetime) = self.terms.expires_after else {
            return deletion.await;
        };
        // The timer comes first, so that a process that was paused does not retry the request.
        tokio::select! {
            biased;
            () = tokio::time::sleep(lifetime.saturating_sub(age)) => Err(refusal(self.too_slow_error())),
            deleted = deletion => deleted,
        }
    }

    /// Renews the lease if necessary, and returns its age.
    pub(super) async fn require_fresh(&self) -> Result<Duration, Error> {
        if let Some(age) = self.age_if_fresh() {
            return Ok(age);
        }
        self.renew().await?;
        self.age_if_fresh().ok_or_else(|| self.too_slow_error())
    }

    pub(super) async fn view(&self) -> Result<Arc<EpochView>, Error> {
        if let Some(loss) = self.loss.get() {
            return Err(loss.clone());
        }
        if let Some(view) = self.view.get() {
            return Ok(view.clone());
        }
        // Concurrent callers get the same result. A lock would make them fail one after the other
        // during an outage.
        let epoch = self.find_own_epoch().await?;
        let view = self.unfenced.view_of(epoch).await?;
        Ok(self.view.get_or_init(|| Arc::new(view)).clone())
    }

    fn age_if_fresh(&self) -> Option<Duration> {
        let age = self.last_renewal().as_ref()?.age();
        (age < self.terms.fresh_for && self.loss.get().is_none()).then_some(age)
    }

    async fn renew(&self) -> Result<(), Error> {
        let store = &self.unfenced;
        let epoch = self.epoch().await?;
        let next = epoch + 1;
        // Take the time before the request. A takeover may begin while the response is on its way,
        // so counting from its arrival would make the lease last too long.
        let renewal = Renewal::now();
        let is_superseded = if store.directory.is_some() {
            // An NFS client remembers that a file is absent, but asks the server for a listing.
            store.latest_epochs().await?.claimed >= Some(next)
        } else {
            store
                .get_bytes_if_exists(&claim_name(next))
                .await?
                .is_some()
        };
        if is_superseded {
            return Err(self.record_loss_to(next, &store.read_claim(next).await?));
        }
        // Unless the store is known to enforce conditional writes, another cluster may have
        // overwritten the claim of our own epoch.
        if self.is_claim_protected.get() != Some(&true) {
            self.verify_claim(epoch).await?;
        }

        let mut last = self.last_renewal();
        // The response to a later renewal may have overtaken this one.
        if last.is_none_or(|last| last.monotonic < renewal.monotonic) {
            *last = Some(renewal);
        }
        Ok(())
    }

    /// Returns the epoch that this cluster owns. A store that has never had an owner is claimed.
    async fn find_own_epoch(&self) -> Result<u64, Error> {
        let store = &self.unfenced;
        let own = (self.own_claim)().ok_or_else(|| {
            Error::new(
                Code::StoreUnavailable,
                "this coordinator has not joined a cluster yet",
            )
        })?;
        if !store.has_owner().await? {
            store.claim_if_absent(0, &own).await?;
            // S3 also refuses a claim while that of a peer is still being written. The claim is
            // then missing for a moment, which must fail only this attempt and not stop the process.
            self.verify_claim(0).await?;
            return Ok(0);
        }

        let Some(epoch) = store.latest_epochs().await?.claimed else {
            let message = format!("{} has the backups of another cluster", store.url());
            return Err(self.record_loss(Error::new(Code::Usage, message)));
        };
        self.verify_claim(epoch).await?;
        Ok(epoch)
    }

    async fn verify_claim(&self, epoch: u64) -> Result<(), Error> {
        let claim = self.unfenced.read_claim(epoch).await?;
        if (self.own_claim)().is_some_and(|own| own.cluster == claim.cluster) {
            return Ok(());
        }
        Err(self.record_loss_to(epoch, &claim))
    }

    fn record_loss_to(&self, epoch: u64, claim: &EpochClaim) -> Error {
        let url = self.unfenced.url();
        let message = match epoch {
            0 => format!("{url} belongs to another cluster"),
            _ => format!("another cluster has taken over {url}"),
        };
        self.record_loss(Error::new(Code::Usage, message).with_detail(claim.describe(epoch)))
    }

    /// Records that the store belongs to another cluster. The first reason is kept and returned.
    fn record_loss(&self, reason: Error) -> Error {
        let error = reason
            .with_detail("only one cluster may write to a store, so this coordinator stops")
            .with_help("to join the other cluster, start this coordinator with an empty --data")
            .with_help(
                "dagmar coordinator recover --force --take-over --data DIR    takes the store, \
                 and stops the other cluster",
            );
        self.loss.get_or_init(|| error).clone()
    }

    fn too_slow_error(&self) -> Error {
        let message = format!("{} responds too slowly", self.unfenced.url());
        Error::new(Code::StoreUnavailable, message)
            .with_detail("this cluster cannot confirm in time that it still owns the store")
    }

    fn last_renewal(&self) -> MutexGuard<'_, Option<Renewal>> {
        self.last_renewal
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
