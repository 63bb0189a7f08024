//! The ledger of deliveries: which ended runs have yet to reach which stores, catalogs and trackers.
//!
//! A cluster keeps one ledger for each namespace in its replicated state, and a project keeps one in
//! a file. A delivery is entered before its run is archived, and removed after its sink has
//! succeeded. So a crash can repeat a delivery, but cannot lose it.
//!
//! Each generation of a run is delivered again. An entry's `ticket` is a version number, with which
//! the ledger ignores changes that were based on an outdated entry.

use std::fmt;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::{RunContext, StoreConfig, TrackerConfig};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;

use crate::RunRecord;
use crate::alert::truncated;

/// A run has at most one destination of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum DeliveryKind {
    RunLogStore,
    Catalog,
    Tracker,
}

impl DeliveryKind {
    pub const ALL: [DeliveryKind; 3] = [Self::RunLogStore, Self::Catalog, Self::Tracker];

    /// The destination of this kind that a run selects, if any.
    pub fn destination(self, context: &RunContext) -> Option<DestinationId> {
        // A reproduction is a check, which must not look like a new result.
        if context.reproduction.is_some() {
            return None;
        }

        // Copy only the destination's settings into an empty context, and hash its encoding.
        let mut address = RunContext::default();
        match self {
            Self::RunLogStore => {
                address.run_log_store = Some(external_store(context.run_log_store.as_ref()?)?);
            }
            Self::Catalog => address.catalog = Some(external_store(context.catalog.as_ref()?)?),
            Self::Tracker => {
                address.tracker = Some(TrackerConfig {
                    target: Some(context.tracker.as_ref()?.target.clone()?),
                    ..TrackerConfig::default()
                });
            }
        }
        Some(DestinationId {
            kind: self,
            address: Digest::of(&address.to_bytes()),
        })
    }
}

/// None for Dagmar's own store, which needs no copy.
fn external_store(store: &StoreConfig) -> Option<StoreConfig> {
    let is_external = store.copy_location().is_some() || store.target.is_some();
    is_external.then(|| store.clone())
}

impl fmt::Display for DeliveryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RunLogStore => "run log store",
            Self::Catalog => "catalog",
            Self::Tracker => "tracker",
        })
    }
}

/// Equal for runs that configure the same destination. The address itself is in their archives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct DestinationId {
    pub kind: DeliveryKind,
    pub address: Digest,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct DeliveryKey {
    pub run: RunId,
    pub destination: DestinationId,
}

/// An ended generation of a run, with the destinations that must get it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OwedRun {
    pub run: RunId,
    pub generation: u32,
    pub ended_at: WallTime,
    pub destinations: Vec<DestinationId>,
}

impl OwedRun {
    /// None if the run has no destination.
    pub fn new(
        run: &RunId,
        generation: u32,
        ended_at: WallTime,
        context: &RunContext,
    ) -> Option<OwedRun> {
        let destinations: Vec<DestinationId> = DeliveryKind::ALL
            .into_iter()
            .filter_map(|kind| kind.destination(context))
            .collect();
        (!destinations.is_empty()).then(|| OwedRun {
            run: run.clone(),
            generation,
            ended_at,
            destinations,
        })
    }

    pub fn of(record: &RunRecord) -> Option<OwedRun> {
        let ended_at = record.ended_at.unwrap_or(record.submitted_at);
        OwedRun::new(&record.run_id, record.generation, ended_at, &record.context)
    }
}

/// One run that one destination has yet to get.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OwedDelivery {
    pub key: DeliveryKey,
    pub generation: u32,
    pub ended_at: WallTime,
    /// New whenever the delivery is requested, so that an earlier attempt cannot settle it.
    pub ticket: u64,
    pub requested_at: WallTime,
    /// None until an attempt has failed.
    pub failure: Option<DeliveryFailure>,
}

impl OwedDelivery {
    /// Whether the delivery will be attempted automatically, because it has not been given up.
    pub fn is_pending(&self) -> bool {
        self.failure
            .as_ref()
            .is_none_or(|failure| !failure.is_final)
    }

    /// The change that records an attempt, which has succeeded unless there is a failure.
    pub fn attempted(&self, failure: Option<DeliveryFailure>) -> DeliveryChange {
        DeliveryChange::Attempted {
            key: self.key.clone(),
            ticket: self.ticket,
            failure,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DeliveryFailure {
    pub message: String,
    /// Whether the delivery is given up.
    pub is_final: bool,
}

/// The runs that ended in this period may lack deliveries that the ledger does not list, because it
/// was full or comes from a backup. They are entered again from the history when there is room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UnlistedPeriod {
    pub first: WallTime,
    pub last: WallTime,
    /// New with every addition, even one that does not widen the period.
    pub ticket: u64,
}

impl UnlistedPeriod {
    pub fn contains(&self, ended_at: WallTime) -> bool {
        (self.first..=self.last).contains(&ended_at)
    }
}

/// Variants are stored by their position, so new ones go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DeliveryChange {
    /// Adds a delivery for each destination of a run that has ended.
    Owe(OwedRun),
    /// Removes a delivery that has succeeded, or records its failure. Ignored unless the delivery
    /// still has this ticket.
    Attempted {
        key: DeliveryKey,
        ticket: u64,
        failure: Option<DeliveryFailure>,
    },
    /// Makes the listed deliveries of a run, or of all runs, pending and due.
    Repeat(Option<RunId>),
    /// Forgets the deliveries of a run, or everything.
    Dismiss(Option<RunId>),
    /// Enters the runs of the unlisted period that ended up to `until`. Ignored unless the period
    /// still has this ticket.
    Relist {
        ticket: u64,
        until: WallTime,
        runs: Vec<OwedRun>,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeliveryLedger {
    /// The rows are shared, so that a copy of the ledger is cheap.
    rows: SortedMap<DeliveryKey, Arc<OwedDelivery>>,
    unlisted: Option<UnlistedPeriod>,
    last_ticket: u64,
}

impl DeliveryLedger {
    /// The deliveries that are pending or were given up, sorted by run.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &OwedDelivery> {
        self.rows.values().map(|row| &**row)
    }

    pub fn get(&self, key: &DeliveryKey) -> Option<&OwedDelivery> {
        self.rows.get(key).map(|row| &**row)
    }

    pub fn unlisted(&self) -> Option<UnlistedPeriod> {
        self.unlisted
    }

    /// The runs that retention must keep.
    pub fn pending_runs(&self) -> SortedSet<RunId> {
        let pending = self.iter().filter(|row| row.is_pending());
        pending.map(|row| row.key.run.clone()).collect()
    }

    /// Afterwards, the ledger lists at most `capacity` deliveries.
    pub fn apply(&mut self, change: DeliveryChange, now: WallTime, capacity: u32) {
        match change {
            DeliveryChange::Owe(run) => self.owe(&run, now),
            DeliveryChange::Attempted {
                key,
                ticket,
                failure,
            } => self.record_attempt(&key, ticket, failure),
            DeliveryChange::Repeat(run) => self.repeat(run.as_ref(), now),
            DeliveryChange::Dismiss(Some(run)) => self.dismiss(&run),
            DeliveryChange::Dismiss(None) => {
                self.rows.clear();
                self.unlisted = None;
            }
            DeliveryChange::Relist {
                ticket,
                until,
                runs,
            } => self.relist(ticket, until, &runs, now),
        }

        while self.rows.len() > capacity as usize
            && let Some(key) = self.least_important()
            && let Some(row) = self.rows.remove(&key)
        {
            self.add_unlisted(row.ended_at);
        }
    }

    pub fn dismiss(&mut self, run: &RunId) {
        self.rows.retain(|key, _| key.run != *run);
    }

    /// Records that a run which ended at this time may lack a delivery.
    pub fn add_unlisted(&mut self, ended_at: WallTime) {
        self.last_ticket += 1;
        let old = self.unlisted;
        self.unlisted = Some(UnlistedPeriod {
            first: old.map_or(ended_at, |period| period.first.min(ended_at)),
            last: old.map_or(ended_at, |period| period.last.max(ended_at)),
            ticket: self.last_ticket,
        });
    }

    fn owe(&mut self, run: &OwedRun, now: WallTime) {
        for &destination in &run.destinations {
            let key = DeliveryKey {
                run: run.run.clone(),
                destination,
            };
            // A retry may have ended since the proposer read the archive.
            let listed = self.rows.get(&key);
            if listed.is_some_and(|row| row.generation > run.generation) {
                continue;
            }

            self.last_ticket += 1;
            let row = OwedDelivery {
                key: key.clone(),
                generation: run.generation,
                ended_at: run.ended_at,
                ticket: self.last_ticket,
                requested_at: now,
                failure: None,
            };
            self.rows.insert(key, Arc::new(row));
        }
    }

    fn record_attempt(&mut self, key: &DeliveryKey, ticket: u64, failure: Option<DeliveryFailure>) {
        let Some(row) = self.rows.get_mut(key) else {
            return;
        };
        if row.ticket != ticket {
            return;
        }

        if let Some(mut failure) = failure {
            failure.message = truncated(&failure.message);
            Arc::make_mut(row).failure = Some(failure);
        } else {
            self.rows.remove(key);
        }
    }

    fn repeat(&mut self, run: Option<&RunId>, now: WallTime) {
        for (key, row) in &mut self.rows {
            if run.is_none_or(|run| key.run == *run) {
                self.last_ticket += 1;
                let row = Arc::make_mut(row);
                row.ticket = self.last_ticket;
                row.requested_at = now;
                row.failure = None;
            }
        }
    }

    fn relist(&mut self, ticket: u64, until: WallTime, runs: &[OwedRun], now: WallTime) {
        let Some(period) = self.unlisted.take_if(|period| period.ticket == ticket) else {
            return;
        };
        if until < period.last {
            self.last_ticket += 1;
            self.unlisted = Some(UnlistedPeriod {
                first: WallTime(until.0 + 1),
                last: period.last,
                ticket: self.last_ticket,
            });
        }
        for run in runs {
            self.owe(run, now);
        }
    }

    /// The row to evict from a full ledger. It belongs to the destination with the most rows, so
    /// that a dead destination cannot displace the deliveries of another. Rows that were given up
    /// go first, and then the oldest.
    fn least_important(&self) -> Option<DeliveryKey> {
        let mut counts = SortedMap::<DestinationId, usize>::new();
        for key in self.rows.keys() {
            *counts.entry(key.destination).or_default() += 1;
        }
        let most = *counts.values().max()?;
        self.iter()
            .filter(|row| counts[&row.key.destination] == most)
            .min_by_key(|row| (row.is_pending(), row.ticket))
            .map(|row| row.key.clone())
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::encoding;
    use dagmar_types::envelope::{self, EnvelopeKind};

    use super::*;

    const CAPACITY: u32 = 3;

    fn apply(ledger: &mut DeliveryLedger, change: DeliveryChange) {
        ledger.apply(change, WallTime(100), CAPACITY);
    }

    /// The run `rN`, which has ended at the time N.
    fn owed(number: i64, generation: u32, address: &str) -> OwedRun {
        OwedRun {
            run: RunId::new(&format!("r{number}")),
            generation,
            ended_at: WallTime(number),
            destinations: vec![DestinationId {
                kind: DeliveryKind::Catalog,
                address: Digest::of(address.as_bytes()),
            }],
        }
    }

    fn overflowed() -> DeliveryLedger {
        let mut ledger = DeliveryLedger::default();
        apply(&mut ledger, DeliveryChange::Owe(owed(1, 0, "slow")));
        for number in 2..=5 {
            apply(&mut ledger, DeliveryChange::Owe(owed(number, 0, "dead")));
        }
        ledger
    }

    fn runs(ledger: &DeliveryLedger) -> Vec<&str> {
        ledger.iter().map(|row| row.key.run.as_str()).collect()
    }

    #[test]
    fn an_earlier_generation_neither_settles_nor_replaces_a_retry() {
        let mut ledger = DeliveryLedger::default();
        apply(&mut ledger, DeliveryChange::Owe(owed(1, 0, "a")));
        let late_success = ledger.iter().next().unwrap().attempted(None);
        apply(&mut ledger, DeliveryChange::Owe(owed(1, 1, "a")));
        apply(&mut ledger, late_success);
        apply(&mut ledger, DeliveryChange::Owe(owed(1, 0, "a")));
        assert_eq!(Vec::from_iter(ledger.iter().map(|row| row.generation)), [1]);
    }

    #[test]
    fn a_full_ledger_remembers_the_period_of_what_it_drops() {
        let ledger = overflowed();
        assert_eq!(runs(&ledger), ["r1", "r4", "r5"]);
        let period = ledger.unlisted().unwrap();
        assert_eq!(period.first..=period.last, WallTime(2)..=WallTime(3));
    }

    #[test]
    fn a_period_shrinks_only_by_what_was_relisted_since_its_last_addition() {
        let mut ledger = DeliveryLedger::default();
        let relist = |ledger: &DeliveryLedger, number| DeliveryChange::Relist {
            ticket: ledger.unlisted().unwrap().ticket,
            until: WallTime(number),
            runs: vec![owed(number, 0, "a")],
        };
        ledger.add_unlisted(WallTime(3));
        let outdated = relist(&ledger, 3);
        ledger.add_unlisted(WallTime(2));
        apply(&mut ledger, outdated);

        for number in [2, 3] {
            assert_eq!(ledger.unlisted().unwrap().first, WallTime(number));
            let change = relist(&ledger, number);
            apply(&mut ledger, change);
        }
        assert_eq!(runs(&ledger), ["r2", "r3"]);
        assert_eq!(ledger.unlisted(), None);
    }

    #[test]
    fn golden_ledger() {
        let mut ledger = overflowed();
        let failure = DeliveryFailure {
            message: "refused".to_owned(),
            is_final: true,
        };
        let change = ledger.iter().next().unwrap().attempted(Some(failure));
        apply(&mut ledger, change);

        let mut bytes = Vec::new();
        encoding::encode_into(&ledger, &mut bytes);
        let sealed = envelope::seal(EnvelopeKind::DeliveryLedger, 1, &bytes);
        let golden = dagmar_support::golden::frozen("delivery-ledger-v1.bin", &sealed);
        let body = envelope::open(EnvelopeKind::DeliveryLedger, 1, &golden).unwrap();
        assert_eq!(encoding::decode(body), Ok(ledger));
    }
}
