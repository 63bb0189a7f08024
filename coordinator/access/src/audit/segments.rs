//! The audit log in the store, as immutable objects called segments.
//!
//! Readers merge all segments by the keys of their records. So it does no harm if a record is
//! stored twice, for example by a deposed leader or by one that was restored from a backup.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use dagmar_state_machine::audit::{AuditKey, AuditRecord};
use dagmar_state_types::stored::StoredError;
use dagmar_storage::SharedStore;
use dagmar_types::collections::SortedMap;
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::time::WallTime;

const AUDIT_DIR: &str = "audit";
const VERSION: u16 = 1;
/// A segment may be replaced between a listing and its download.
const READ_ATTEMPTS_MAX: u32 = 3;

pub fn encode(records: &[AuditRecord]) -> Vec<u8> {
    envelope::seal_encoded(EnvelopeKind::AuditSegment, VERSION, &records)
}

pub fn decode(bytes: &[u8]) -> Result<Vec<AuditRecord>, StoredError> {
    let body = envelope::open(EnvelopeKind::AuditSegment, VERSION, bytes)?;
    Ok(encoding::decode(body)?)
}

/// `audit/LAST-FIRST-HASH`, with the times of the segment's newest and oldest record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditSegmentName {
    last: WallTime,
    first: WallTime,
    hash: Digest,
}

impl AuditSegmentName {
    fn parse(file_name: &str) -> Option<Self> {
        let mut parts = file_name.splitn(3, '-');
        let mut time = || parts.next()?.parse().ok().map(WallTime);
        let last = time()?;
        let first = time()?;
        Some(AuditSegmentName {
            last,
            first,
            hash: Digest::from_hex(parts.next()?)?,
        })
    }
}

impl fmt::Display for AuditSegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{AUDIT_DIR}/{:020}-{:020}-{}",
            self.last.0, self.first.0, self.hash
        )
    }
}

/// Selects the newest `limit` records in a range that pass a filter.
pub struct AuditQuery<F> {
    pub range: Range<AuditKey>,
    pub filter: F,
    pub limit: usize,
}

#[derive(Default)]
pub struct AuditPage {
    pub records: SortedMap<AuditKey, AuditRecord>,
    /// One for each segment that cannot be read.
    pub warnings: Vec<String>,
}

impl<F: Fn(&AuditRecord) -> bool> AuditQuery<F> {
    fn offer(&self, record: &AuditRecord, page: &mut AuditPage) {
        if self.range.contains(&record.key) && (self.filter)(record) {
            page.records.insert(record.key, record.clone());
            if page.records.len() > self.limit {
                page.records.pop_first();
            }
        }
    }

    /// Whether the page is full of records newer than `time`, so that older ones cannot enter it.
    fn is_complete(&self, page: &AuditPage, time: WallTime) -> bool {
        page.records.len() == self.limit && page.records.keys().all(|key| key.time > time)
    }
}

#[derive(Clone)]
pub struct AuditSegments(pub SharedStore);

impl AuditSegments {
    /// Returns when the segment is durable.
    pub async fn put(&self, records: &[AuditRecord]) -> Result<AuditSegmentName, Error> {
        let bytes = encode(records);
        let times = || records.iter().map(|record| record.key.time);
        let last = times().max().unwrap_or_default();
        let first = times().min().unwrap_or_default();
        let name = AuditSegmentName {
            last,
            first,
            hash: Digest::of(&bytes),
        };
        self.put_verified(name, bytes).await?;
        Ok(name)
    }

    /// Writes a segment and reads it back, because the only other copy is deleted next, and
    /// some stores expose partial objects.
    async fn put_verified(&self, name: AuditSegmentName, bytes: Vec<u8>) -> Result<(), Error> {
        self.0.put_bytes(&name.to_string(), bytes.clone()).await?;
        if self.0.get_bytes(&name.to_string()).await? == bytes {
            return Ok(());
        }
        Err(Error::new(
            Code::Damaged,
            format!("{name} is corrupt in {}", self.0.url()),
        ))
    }

    pub async fn remove(&self, name: AuditSegmentName) -> Result<(), Error> {
        self.0.remove_file(&name.to_string()).await
    }

    /// Removes the segments whose records are all older than `horizon`.
    pub async fn expire(&self, horizon: WallTime) -> Result<(), Error> {
        for name in self.list_since(WallTime(0)).await? {
            if name.last < horizon {
                self.remove(name).await?;
            }
        }
        Ok(())
    }

    /// Moves all segments of another store into this one.
    pub async fn take_over(&self, other: &AuditSegments) -> Result<(), Error> {
        for name in other.list_since(WallTime(0)).await? {
            self.put_verified(name, other.0.get_bytes(&name.to_string()).await?)
                .await?;
            other.remove(name).await?;
        }
        Ok(())
    }

    /// Searches the store and `backlog`. Records move from the backlog to the store, so the caller
    /// must read the backlog first to miss none.
    pub async fn search(
        &self,
        backlog: &[Arc<AuditRecord>],
        query: &AuditQuery<impl Fn(&AuditRecord) -> bool>,
    ) -> Result<AuditPage, Error> {
        'attempts: for _ in 0..READ_ATTEMPTS_MAX {
            let mut page = AuditPage::default();
            for record in backlog.iter() {
                query.offer(record, &mut page);
            }
            let mut names = self.list_since(query.range.start.time).await?;
            names.retain(|name| name.first <= query.range.end.time);
            // Read the newest segments first, until the rest are too old to change the page.
            while let Some(name) = names.pop_if(|name| !query.is_complete(&page, name.last)) {
                let bytes = self.0.get_bytes_if_exists(&name.to_string()).await?;
                match bytes.as_deref().map(decode) {
                    Some(Ok(records)) => {
                        for record in &records {
                            query.offer(record, &mut page);
                        }
                    }
                    Some(Err(error)) => page.warnings.push(format!("{name} {error}")),
                    // The segment was removed after the listing. Its records may now be in a larger
                    // segment that the listing lacks.
                    None => continue 'attempts,
                }
            }
            return Ok(page);
        }
        Err(Error::new(Code::Busy, "the audit log is being rewritten").with_help("try again"))
    }

    /// The segments with records from this time on, ordered by their newest record. Each name
    /// starts with the zero-padded time of that record, so the store's order of names does both.
    async fn list_since(&self, time: WallTime) -> Result<Vec<AuditSegmentName>, Error> {
        let names = self
            .0
            .list_after(AUDIT_DIR, &format!("{:020}", time.0.max(0)))
            .await?;
        Ok(names
            .iter()
            .filter_map(|name| AuditSegmentName::parse(name))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use dagmar_state_machine::audit::AuditOutcome;
    use dagmar_types::namespace::Namespace;

    use super::*;

    fn key(time: i64) -> AuditKey {
        AuditKey {
            time: WallTime(time),
            nonce: 0,
        }
    }

    fn record(time: i64) -> AuditRecord {
        AuditRecord {
            key: key(time),
            caller: "anna".to_owned(),
            address: "10.0.0.7".to_owned(),
            namespace: Some(Namespace::parse("ml").unwrap()),
            method: "CancelRun".to_owned(),
            details: [("run_id".to_owned(), "train-7".to_owned())].into(),
            outcome: AuditOutcome::Denied,
            reason: "anna has the role viewer".to_owned(),
            count: 1,
        }
    }

    async fn store_with(segments: &[&[i64]]) -> AuditSegments {
        let store = AuditSegments(SharedStore::open("memory:").unwrap());
        for times in segments {
            store
                .put(&Vec::from_iter(times.iter().copied().map(record)))
                .await
                .unwrap();
        }
        store
    }

    /// With record 8 in the backlog.
    async fn search(store: &AuditSegments, times: Range<i64>, limit: usize) -> (Vec<i64>, usize) {
        let range = key(times.start)..key(times.end);
        let filter = |_: &AuditRecord| true;
        let query = AuditQuery {
            range,
            filter,
            limit,
        };
        let page = store.search(&[Arc::new(record(8))], &query).await.unwrap();
        (
            page.records.keys().map(|key| key.time.0).collect(),
            page.warnings.len(),
        )
    }

    #[tokio::test]
    async fn overlapping_segments_yield_each_record_once_and_in_order() {
        let store = store_with(&[&[1, 2, 3], &[3, 9, 4], &[5, 6], &[6, 7, 8]]).await;
        assert_eq!(search(&store, 0..99, 4).await.0, [6, 7, 8, 9]);
        assert_eq!(search(&store, 0..6, 4).await.0, [2, 3, 4, 5]);
        assert_eq!(search(&store, 6..8, 99).await.0, [6, 7]);
    }

    #[tokio::test]
    async fn a_segment_expires_with_its_newest_record() {
        let old = store_with(&[&[1, 2], &[3, 5]]).await;
        let new = store_with(&[]).await;
        new.take_over(&old).await.unwrap();
        new.expire(WallTime(5)).await.unwrap();
        assert_eq!(search(&new, 0..8, 99).await.0, [3, 5]);
        assert!(search(&old, 0..8, 99).await.0.is_empty());
    }

    #[tokio::test]
    async fn a_damaged_segment_is_reported_and_hides_no_other() {
        let store = store_with(&[&[1]]).await;
        let name = store.put(&[record(2)]).await.unwrap();
        for index in 0..encode(&[record(2)]).len() {
            let mut bytes = encode(&[record(2)]);
            bytes[index] ^= 1;
            store.0.put_bytes(&name.to_string(), bytes).await.unwrap();
            assert_eq!(search(&store, 0..99, 99).await, (vec![1, 8], 1));
        }
    }

    #[test]
    fn a_segment_matches_the_golden_file() {
        let records = [
            AuditOutcome::Succeeded,
            AuditOutcome::Denied,
            AuditOutcome::Failed,
        ]
        .map(|outcome| AuditRecord {
            outcome,
            ..record(7)
        });
        let golden = dagmar_support::golden::frozen("audit-segment-v1.bin", &encode(&records));
        assert_eq!(decode(&golden).unwrap(), records);
    }
}
