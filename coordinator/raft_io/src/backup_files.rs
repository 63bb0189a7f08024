//! Keeps garbage collection from deleting what a downloaded backup file needs, for 30 days.
//!
//! A backup holds only the hashes of the blobs that define the versions of deployed pipelines and
//! refer to their code. So each download writes a list of those hashes to the object
//! `backup-files/TIME-HASH`, and garbage collection treats them as references.
//!
//! The files of runs need no such list. A run in the backup is either still in the cluster or its
//! history, or it has been removed and is never restored.

use std::time::Duration;

use dagmar_automation::deployment::Templates;
use dagmar_daemon::clock;
use dagmar_state_types::stored::StoredError;
use dagmar_storage::SharedStore;
use dagmar_types::collections::SortedSet;
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{Span, WallTime};
use tokio::runtime::Handle;

const DIRECTORY: &str = "backup-files";
const BACKUP_FILE_LIFETIME: Span = Span::from_secs(30 * 24 * 3_600);
const VERSION: u16 = 1;
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a download waits for its list to be stored.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// All methods block; call them outside the async runtime.
#[derive(Clone)]
pub struct BackupFiles {
    /// The shared store, or else the data directory.
    pub store: SharedStore,
    pub runtime: Handle,
}

struct ListName {
    time: WallTime,
    hash: Digest,
}

impl ListName {
    fn parse(name: &str) -> Option<ListName> {
        let (time, hash) = name.split_once('-')?;
        Some(ListName {
            time: WallTime(time.parse().ok()?),
            hash: Digest::from_hex(hash)?,
        })
    }

    fn key(&self) -> String {
        format!("{DIRECTORY}/{:020}-{}", self.time.0, self.hash)
    }
}

impl BackupFiles {
    /// Records a backup that is about to be downloaded. A backup file is most needed while the
    /// store is down, so a failed write is repeated in the background instead of being reported.
    pub fn register(&self, templates: &Templates) {
        let bytes = encode(templates);
        let name = ListName {
            time: clock::wall(),
            hash: Digest::of(&bytes),
        };
        let store = self.store.clone();
        let write = self.runtime.spawn(async move {
            while store.put_bytes(&name.key(), bytes.clone()).await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
        let waited = self
            .runtime
            .block_on(async { tokio::time::timeout(STORE_TIMEOUT, write).await });
        if waited.is_err() {
            tracing::warn!("cannot record a backup file in the store yet; will retry");
        }
    }

    /// The templates of one namespace that the recorded backups need.
    pub fn templates(&self, namespace: &Namespace) -> Result<SortedSet<Digest>, Error> {
        let mut names = self.list()?;
        // The backups between two deployments all have the same list.
        names.dedup_by_key(|name| name.hash);
        let mut needed = SortedSet::new();
        for name in names {
            let key = name.key();
            let bytes = self.runtime.block_on(self.store.get_bytes(&key))?;
            let mut templates = decode(&bytes).map_err(|error| {
                Error::new(
                    Code::Damaged,
                    format!("cannot read {key} in {}", self.store.url()),
                )
                .caused_by(error)
                .with_help("delete that object, and take a new backup file")
            })?;
            needed.extend(templates.remove(namespace).unwrap_or_default());
        }
        Ok(needed)
    }

    /// When the oldest of the recorded backups was taken.
    pub fn oldest(&self) -> Result<Option<WallTime>, Error> {
        Ok(self.list()?.first().map(|name| name.time))
    }

    pub fn expire(&self, now: WallTime) -> Result<(), Error> {
        for name in self.list()? {
            if name.time.plus(BACKUP_FILE_LIFETIME) < now {
                self.runtime.block_on(self.store.remove_file(&name.key()))?;
            }
        }
        Ok(())
    }

    /// Oldest first.
    fn list(&self) -> Result<Vec<ListName>, Error> {
        let names = self
            .runtime
            .block_on(self.store.list_after(DIRECTORY, ""))?;
        Ok(names
            .iter()
            .filter_map(|name| ListName::parse(name))
            .collect())
    }
}

fn encode(templates: &Templates) -> Vec<u8> {
    envelope::seal_encoded(EnvelopeKind::BackupTemplates, VERSION, templates)
}

fn decode(bytes: &[u8]) -> Result<Templates, StoredError> {
    let body = envelope::open(EnvelopeKind::BackupTemplates, VERSION, bytes)?;
    Ok(encoding::decode(body)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn templates() -> Templates {
        [(Namespace::DEFAULT, [Digest([7; 32])].into())].into()
    }

    #[test]
    fn a_backup_file_protects_its_templates_until_it_expires() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let files = BackupFiles {
            store: SharedStore::open("memory:").unwrap(),
            runtime: runtime.handle().clone(),
        };
        files.register(&templates());
        let end = files.oldest().unwrap().unwrap().plus(BACKUP_FILE_LIFETIME);

        files.expire(end).unwrap();
        assert_eq!(files.templates(&Namespace::DEFAULT).unwrap().len(), 1);
        files.expire(end.plus(Span(1))).unwrap();
        assert!(files.templates(&Namespace::DEFAULT).unwrap().is_empty());
    }

    #[test]
    fn a_list_matches_the_golden_file() {
        let golden =
            dagmar_support::golden::frozen("backup-templates-v1.bin", &encode(&templates()));
        assert_eq!(decode(&golden).unwrap(), templates());
    }
}
