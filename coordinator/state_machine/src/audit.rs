//! The newest records of the audit log, which stay in the state until the store has them.
//!
//! `apply` appends records to this backlog. The leader copies them to the store, and then proposes
//! `AuditStored` to remove them, so a failover can repeat a record but cannot lose one.

use std::collections::VecDeque;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::SortedMap;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

/// Identifies a record, and orders the log. A record may be stored twice, under the same key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct AuditKey {
    /// When the call arrived.
    pub time: WallTime,
    pub nonce: u64,
}

/// One call, or the number of refusals that were not recorded one by one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct AuditRecord {
    pub key: AuditKey,
    /// The authenticated name; empty without one.
    pub caller: String,
    /// The IP address of the connection.
    pub address: String,
    /// None for calls that concern the whole cluster.
    pub namespace: Option<Namespace>,
    /// Such as `CancelRun`. Empty if the record counts calls of several methods.
    pub method: String,
    /// What the call was about, such as its `run_id`.
    pub details: SortedMap<String, String>,
    pub outcome: AuditOutcome,
    /// Why it did not succeed.
    pub reason: String,
    /// The number of calls that this record stands for.
    pub count: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum AuditOutcome {
    #[default]
    Succeeded,
    /// The caller was not authenticated or not authorized.
    Denied,
    Failed,
}

impl AuditRecord {
    /// Counts another refusal in this record, which keeps only what both have in common.
    pub fn absorb(&mut self, other: &AuditRecord) {
        fn keep_if_equal<T: Default + PartialEq>(own: &mut T, other: &T) {
            if own != other {
                *own = T::default();
            }
        }
        keep_if_equal(&mut self.caller, &other.caller);
        keep_if_equal(&mut self.address, &other.address);
        keep_if_equal(&mut self.namespace, &other.namespace);
        keep_if_equal(&mut self.method, &other.method);
        keep_if_equal(&mut self.details, &other.details);
        keep_if_equal(&mut self.reason, &other.reason);
        if other.outcome == AuditOutcome::Denied {
            self.outcome = AuditOutcome::Denied;
        }
        self.count = self.count.saturating_add(other.count);
    }

    pub(crate) fn estimated_size(&self) -> usize {
        const FIXED_BYTES: usize = 64;
        let details = self.details.iter().flat_map(|(name, value)| [name, value]);
        let texts = [&self.caller, &self.address, &self.method, &self.reason];
        FIXED_BYTES
            + details
                .chain(texts)
                .map(|text| text.len() + 1)
                .sum::<usize>()
    }
}

#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct AuditBacklog {
    /// The number of records that have moved to the store, and so the position of the first of
    /// `records`.
    stored: u64,
    records: VecDeque<Arc<AuditRecord>>,
    /// Counts the refusals that arrive while the backlog is full. Changes are always kept.
    overflow: Option<AuditRecord>,
}

impl AuditBacklog {
    /// The position of the first record.
    pub fn start(&self) -> u64 {
        self.stored
    }

    pub fn records(&self) -> impl ExactSizeIterator<Item = &Arc<AuditRecord>> {
        self.records.iter()
    }

    pub(crate) fn push(&mut self, record: AuditRecord, capacity: u32) {
        // Anyone can cause refusals, so beyond the capacity they are folded into a single record.
        if record.outcome == AuditOutcome::Succeeded || self.records.len() < capacity as usize {
            self.records.push_back(Arc::new(record));
        } else if let Some(overflow) = &mut self.overflow {
            overflow.absorb(&record);
        } else {
            self.overflow = Some(record);
        }
    }

    /// Appends the record of a command, if that command has taken effect.
    pub(crate) fn push_change(&mut self, mut record: AuditRecord, reply: Option<&Reply>) -> Reply {
        match reply {
            None | Some(Reply::Dropped | Reply::RetryLater | Reply::Refused(_)) => {
                return Reply::Dropped;
            }
            // A generated id is final only now.
            Some(Reply::Submitted { run, .. }) => {
                record.details.insert("run_id".to_owned(), run.to_string());
            }
            Some(_) => {}
        }
        self.records.push_back(Arc::new(record));
        Reply::Done
    }

    /// Removes the records that the store now has. The refusals counted in `overflow` meanwhile
    /// become an ordinary record, so that they are stored next.
    pub(crate) fn remove_before(&mut self, position: u64) {
        while self.stored < position && self.records.pop_front().is_some() {
            self.stored += 1;
        }
        self.records.extend(self.overflow.take().map(Arc::new));
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::ids::{RunId, RunNo};

    use super::*;
    use dagmar_state_types::reply::Refusal;

    fn record(caller: &str, outcome: AuditOutcome) -> AuditRecord {
        AuditRecord {
            caller: caller.to_owned(),
            outcome,
            count: 1,
            ..AuditRecord::default()
        }
    }

    fn counts(backlog: &AuditBacklog) -> Vec<(&str, u64)> {
        backlog
            .records()
            .map(|record| (&*record.caller, record.count))
            .collect()
    }

    #[test]
    fn a_change_is_recorded_only_if_it_took_effect() {
        let mut backlog = AuditBacklog::default();
        let call = record("anna", AuditOutcome::Succeeded);
        for reply in [
            Reply::Dropped,
            Reply::RetryLater,
            Reply::Refused(Refusal::NotStaged),
        ] {
            assert_eq!(
                backlog.push_change(call.clone(), Some(&reply)),
                Reply::Dropped
            );
        }

        let submitted = Reply::Submitted {
            run: RunId::new("etl-2"),
            number: RunNo(1),
        };
        assert_eq!(backlog.push_change(call, Some(&submitted)), Reply::Done);
        assert_eq!(counts(&backlog), [("anna", 1)]);
        assert_eq!(backlog.records[0].details["run_id"], "etl-2");
    }

    #[test]
    fn a_full_backlog_keeps_changes_and_counts_refusals() {
        let mut backlog = AuditBacklog::default();
        for _ in 0..5 {
            backlog.push(record("bob", AuditOutcome::Denied), 2);
        }
        backlog.push(record("anna", AuditOutcome::Succeeded), 2);
        assert_eq!(counts(&backlog), [("bob", 1), ("bob", 1), ("anna", 1)]);
        // Two leaders may report the same records as stored.
        backlog.remove_before(2);
        backlog.remove_before(2);
        assert_eq!(counts(&backlog), [("anna", 1), ("bob", 3)]);
    }
}
