//! One cluster writes to a store.
//!
//! An epoch is the time during which one cluster owns the store. The first cluster has epoch 0.
//! A restored cluster takes over in three steps:
//!
//! 1. It claims the epoch by creating `epochs/N`, if that object is absent.
//! 2. It waits until the [`StoreLease`] of the previous owner has run out.
//! 3. It writes `epochs/N.inherited`, which lists the objects that it keeps from earlier epochs.
//!
//! An object that an earlier owner manages to write after that is not in the list, so no reader
//! sees it. Callers need not know any of this: they get a [`SharedStore`] that applies the rules.

mod fenced;
mod lease;
#[cfg(test)]
mod tests;
mod view;

use std::sync::Arc;
use std::time::Duration;

use bincode::{BorrowDecode, Decode, Encode};
use dagmar_types::collections::SortedMap;
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::ClusterId;
use dagmar_types::namespace::NAMESPACES_DIR;
use dagmar_types::time::WallTime;
use futures_util::TryStreamExt;
use object_store::path::Path as Key;
use object_store::{Error as StoreError, PutMode};

pub(super) use self::fenced::reason_for_refusal;
use self::fenced::{Access, FencedStore};
use self::lease::LeaseTerms;
pub use self::lease::StoreLease;
use self::view::{EpochView, FENCED_DIRS};
use super::SharedStore;

/// The directory with the automatic backups of the cluster's state.
pub const BACKUPS_DIR: &str = "backups";
const EPOCHS_DIR: &str = "epochs";
const INHERITED_SUFFIX: &str = ".inherited";
const VERSION: u16 = 1;

/// Says which cluster owns an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EpochClaim {
    pub cluster: ClusterId,
    /// The host and the time are only for the messages of the cluster that loses the store.
    pub host: String,
    pub time: WallTime,
}

/// The newest epochs of a store.
#[derive(Default)]
struct LatestEpochs {
    /// None if no cluster has claimed the store.
    claimed: Option<u64>,
    /// The newest epoch whose takeover has finished. Later ones have written nothing.
    started: u64,
}

impl SharedStore {
    /// Whether a cluster has used this store. Its backups show that even if its claim is gone.
    pub async fn has_owner(&self) -> Result<bool, Error> {
        Ok(self.latest_epochs().await?.claimed.is_some() || self.has_backups().await?)
    }

    /// The store as its current owner sees it. The handle refuses to write or delete.
    pub async fn read_only(&self) -> Result<SharedStore, Error> {
        let view = self.current_view().await?;
        Ok(self.with_access(Access::Reader(Arc::new(view))))
    }

    /// How long [`take_over`](Self::take_over) waits for the previous owner.
    pub fn takeover_delay(&self) -> Duration {
        if self.is_private() {
            // No other process can hold a lease on a store in memory.
            return Duration::from_millis(1);
        }
        LeaseTerms::of(self).takeover_delay
    }

    /// Makes a cluster the owner of this store, and stops the previous owner. If this fails
    /// midway, the store may have no working owner until the takeover is repeated.
    pub async fn take_over(&self, claim: &EpochClaim) -> Result<(), Error> {
        // Objects from a time without claims count as those of epoch 0.
        let epoch = self.latest_epochs().await?.claimed.unwrap_or(0) + 1;
        self.claim_if_absent(epoch, claim).await?;
        self.require_claim(epoch, claim.cluster).await?;

        tokio::time::sleep(self.takeover_delay()).await;

        // Another takeover may have begun meanwhile. On a server that ignores the condition of a
        // PUT, it may even have replaced this claim.
        let latest = self.latest_epochs().await?.claimed.unwrap_or(epoch);
        self.require_claim(latest, claim.cluster).await?;

        let inherited = self.visible_objects(&self.current_view().await?).await?;
        let bytes = encode(EnvelopeKind::EpochInheritance, &inherited);
        self.put_bytes(&inherited_name(epoch), bytes).await
    }

    fn with_access(&self, access: Access) -> SharedStore {
        let mut handle = self.clone();
        handle.store = Arc::new(FencedStore {
            inner: self.store.clone(),
            root: self.root.clone(),
            access,
        });
        handle
    }

    async fn has_backups(&self) -> Result<bool, Error> {
        Ok(!self.list_after(BACKUPS_DIR, "").await?.is_empty())
    }

    async fn latest_epochs(&self) -> Result<LatestEpochs, Error> {
        let mut latest = LatestEpochs::default();
        for name in self.list_after(EPOCHS_DIR, "").await? {
            match name.strip_suffix(INHERITED_SUFFIX) {
                Some(number) => latest.started = latest.started.max(number.parse().unwrap_or(0)),
                None => latest.claimed = latest.claimed.max(name.parse().ok()),
            }
        }
        Ok(latest)
    }

    /// Creates the claim of an epoch unless one exists. The caller must then read the claim to
    /// learn who owns it. "Already exists" does not prove that another cluster won: if the response
    /// to our own PUT is lost, the retry gets the same error.
    async fn claim_if_absent(&self, epoch: u64, claim: &EpochClaim) -> Result<(), Error> {
        let name = claim_name(epoch);
        let key = self.file_key(&name);
        let bytes = encode(EnvelopeKind::EpochClaim, claim);
        let put = self
            .store
            .put_opts(&key, bytes.clone().into(), PutMode::Create.into());
        match put.await {
            Ok(_) | Err(StoreError::AlreadyExists { .. }) => Ok(()),
            // The user has set `AWS_CONDITIONAL_PUT=disabled` for a server without conditions. Two
            // claims can then replace each other, which the loser learns at its next renewal.
            Err(StoreError::NotImplemented { .. }) => {
                if self.get_bytes_if_exists(&name).await?.is_none() {
                    self.put_bytes(&name, bytes).await?;
                }
                Ok(())
            }
            Err(error) => Err(self.error("writing", &error)),
        }
    }

    /// Whether the store is seen to refuse the creation of an object that exists.
    async fn enforces_create_if_absent(&self) -> bool {
        let key = self.file_key(&format!("{EPOCHS_DIR}/probe"));
        // The first PUT may create the object. The second must then be refused.
        for _ in 0..2 {
            let put = self
                .store
                .put_opts(&key, "probe".into(), PutMode::Create.into());
            if let Err(error) = put.await {
                return matches!(error, StoreError::AlreadyExists { .. });
            }
        }
        tracing::warn!(
            "{} ignores the condition of a write, so never run two restores at once",
            self.url()
        );
        false
    }

    async fn read_claim(&self, epoch: u64) -> Result<EpochClaim, Error> {
        self.read_record(EnvelopeKind::EpochClaim, &claim_name(epoch))
            .await
    }

    async fn require_claim(&self, epoch: u64, cluster: ClusterId) -> Result<(), Error> {
        let claim = self.read_claim(epoch).await?;
        if claim.cluster == cluster {
            return Ok(());
        }
        let message = format!("another cluster is taking over {}", self.url());
        Err(Error::new(Code::Usage, message)
            .with_detail(claim.describe(epoch))
            .with_help("restore on one host only, and start the others with an empty --data"))
    }

    async fn current_view(&self) -> Result<EpochView, Error> {
        self.view_of(self.latest_epochs().await?.started).await
    }

    async fn view_of(&self, epoch: u64) -> Result<EpochView, Error> {
        let inherited = if epoch == 0 {
            SortedMap::new()
        } else {
            self.read_record(EnvelopeKind::EpochInheritance, &inherited_name(epoch))
                .await?
        };
        Ok(EpochView {
            root: self.root.clone(),
            epoch,
            inherited,
        })
    }

    /// The fenced objects of all namespaces that `view` shows, each with the epoch that wrote it.
    async fn visible_objects(&self, view: &EpochView) -> Result<SortedMap<String, u64>, Error> {
        let namespaces = self
            .store
            .list_with_delimiter(Some(&self.file_key(NAMESPACES_DIR)))
            .await;
        let mut prefixes = namespaces
            .map_err(|error| self.error("listing", &error))?
            .common_prefixes;
        prefixes.push(self.root.clone());

        let mut visible = SortedMap::new();
        for prefix in prefixes {
            for directory in FENCED_DIRS {
                for stored in self.keys_below(&prefix.clone().join(*directory)).await? {
                    if let Some(object) = view.identify(&stored) {
                        visible.insert(object.name, object.epoch);
                    }
                }
            }
        }
        Ok(visible)
    }

    async fn keys_below(&self, prefix: &Key) -> Result<Vec<Key>, Error> {
        let keys = self
            .store
            .list(Some(prefix))
            .map_ok(|object| object.location);
        keys.try_collect()
            .await
            .map_err(|error| self.error("listing", &error))
    }

    async fn read_record<T: for<'a> BorrowDecode<'a, ()>>(
        &self,
        kind: EnvelopeKind,
        name: &str,
    ) -> Result<T, Error> {
        let unreadable = |reason: String| {
            Error::new(
                Code::Damaged,
                format!("cannot read {name} in {}", self.url()),
            )
            .with_detail(reason)
            .with_help("restore that object from an earlier version or a copy of the store")
        };
        let bytes = self.get_bytes_if_exists(name).await?;
        let bytes = bytes.ok_or_else(|| unreadable("it is missing".to_owned()))?;
        let body =
            envelope::open(kind, VERSION, &bytes).map_err(|error| unreadable(error.to_string()))?;
        encoding::decode(body).map_err(|error| unreadable(error.to_string()))
    }
}

impl EpochClaim {
    fn describe(&self, epoch: u64) -> String {
        format!(
            "the host {} claimed epoch {epoch} of the store at {}",
            self.host,
            self.time.rfc3339()
        )
    }
}

fn claim_name(epoch: u64) -> String {
    format!("{EPOCHS_DIR}/{epoch:010}")
}

fn inherited_name(epoch: u64) -> String {
    format!("{}{INHERITED_SUFFIX}", claim_name(epoch))
}

fn encode(kind: EnvelopeKind, record: &impl Encode) -> Vec<u8> {
    envelope::seal_encoded(kind, VERSION, record)
}
