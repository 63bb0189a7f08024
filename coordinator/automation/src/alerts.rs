//! The outbox of alerts, and the deadlines that are being watched.
//!
//! `apply` adds an alert for each of its recipients. The leader delivers it and then proposes
//! `AlertDone`, so a new leader finds exactly the deliveries that may not have happened.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_run_log::alert::Alert;
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::AlertEvent;
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::{PartitionId, PartitionKey, PartitionRange};
use dagmar_types::time::{LogTime, WallTime};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Alerts {
    /// The deliveries of each recipient, by their numbers. No queue is empty.
    outbox: SortedMap<(Namespace, Recipient), SortedMap<u64, OutboxRow>>,
    last_number: u64,
    /// Deadlines are in wall time, because log time stands still during an outage.
    deadlines: SortedMap<Watched, WallTime>,
    by_deadline: SortedSet<(WallTime, Watched)>,
    /// The wall time of the last log entry, from which `next_deadline` converts a deadline to log
    /// time. `pop_late` is called for every entry, and updates this while there are deadlines.
    wall: WallTime,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Recipient {
    /// The coordinator's log, and its notifier for all runs if it has one.
    Operator,
    /// The notifier in a run's configuration, encoded as a `RunContext` with no other field set.
    Configured(Arc<[u8]>),
    /// The notifier that a rule under `notify` names.
    Named(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct OutboxRow {
    event: Option<AlertEvent>,
    alert: Arc<Alert>,
}

/// One alert that one recipient has yet to get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingAlert {
    pub number: u64,
    pub recipient: Recipient,
    /// The event of the rule that matched, for a named recipient.
    pub event: Option<AlertEvent>,
    pub alert: Arc<Alert>,
}

/// Something that is late unless it ends in time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) enum Watched {
    Run(RunNo),
    /// A scheduled time that has no run yet.
    Scheduled {
        namespace: Namespace,
        pipeline: String,
        time: WallTime,
    },
}

/// The failures of a deployed pipeline from which it has not recovered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct OpenFailures {
    /// A run without a partition has the empty key.
    by_partition: SortedMap<String, AlertedFailure>,
    /// The failure of the last run outside a backfill that has failed.
    latest: Option<AlertedFailure>,
}

/// A failure for which one alert was raised. Several partitions can share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
struct AlertedFailure {
    cause: Digest,
    /// Until then, the alert also stands for further failures with this cause.
    covers_until: WallTime,
}

/// A build that has just ended.
#[derive(Clone, Copy)]
pub struct EndedBuild<'a> {
    pub partition: &'a str,
    pub is_backfill: bool,
    pub time: WallTime,
}

impl Alerts {
    /// The number of the newest delivery, whether or not it is done.
    pub fn last_number(&self) -> u64 {
        self.last_number
    }

    /// The deliveries that are not done and are newer than `number`, oldest first.
    pub fn pending_after(&self, number: u64) -> Vec<PendingAlert> {
        let mut pending = Vec::new();
        for ((_, recipient), rows) in &self.outbox {
            pending.extend(rows.range(number + 1..).map(|(number, row)| PendingAlert {
                number: *number,
                recipient: recipient.clone(),
                event: row.event,
                alert: row.alert.clone(),
            }));
        }
        pending.sort_by_key(|pending| pending.number);
        pending
    }

    pub fn pending_count(&self) -> usize {
        self.outbox.values().map(SortedMap::len).sum()
    }

    pub fn is_pending(&self, number: u64) -> bool {
        self.outbox.values().any(|rows| rows.contains_key(&number))
    }

    /// Adds a delivery. If the namespace already has `capacity` deliveries, the oldest in its
    /// longest queue is dropped, so that a failing notifier cannot displace the alerts of another.
    pub(crate) fn push(
        &mut self,
        recipient: Recipient,
        event: Option<AlertEvent>,
        alert: Arc<Alert>,
        capacity: u32,
    ) {
        let queues = self
            .outbox
            // The operator sorts before all other recipients.
            .range((alert.namespace.clone(), Recipient::Operator)..)
            .take_while(|((owner, _), _)| *owner == alert.namespace)
            .map(|(_, rows)| rows);
        if queues.clone().map(SortedMap::len).sum::<usize>() >= capacity as usize
            && let Some(longest) = queues.max_by_key(|rows| rows.len())
            && let Some(&oldest) = longest.keys().next()
        {
            self.remove(oldest);
        }

        self.last_number += 1;
        let rows = self
            .outbox
            .entry((alert.namespace.clone(), recipient))
            .or_default();
        rows.insert(self.last_number, OutboxRow { event, alert });
    }

    pub(crate) fn remove(&mut self, number: u64) {
        for rows in self.outbox.values_mut() {
            rows.remove(&number);
        }
        self.outbox.retain(|_, rows| !rows.is_empty());
    }

    pub(crate) fn watch(&mut self, watched: Watched, deadline: WallTime) {
        self.unwatch(&watched);
        self.deadlines.insert(watched.clone(), deadline);
        self.by_deadline.insert((deadline, watched));
    }

    /// Returns whether it was being watched.
    pub(crate) fn unwatch(&mut self, watched: &Watched) -> bool {
        let Some((watched, deadline)) = self.deadlines.remove_entry(watched) else {
            return false;
        };
        self.by_deadline.remove(&(deadline, watched))
    }

    /// Takes the earliest of the deadlines that have passed at `wall`.
    pub(crate) fn pop_late(&mut self, wall: WallTime) -> Option<(WallTime, Watched)> {
        let (deadline, watched) = self.by_deadline.first()?;
        self.wall = wall;
        if *deadline > wall {
            return None;
        }
        self.deadlines.remove(watched);
        self.by_deadline.pop_first()
    }

    /// The log time at which the next deadline passes, if the last entry was at `now`.
    pub fn next_deadline(&self, now: LogTime) -> Option<LogTime> {
        self.by_deadline
            .first()
            .map(|(deadline, _)| now + deadline.since(self.wall))
    }
}

impl OpenFailures {
    pub(crate) fn len(&self) -> usize {
        self.by_partition.len()
    }

    pub(crate) fn key_of(id: PartitionId) -> String {
        let key = id.key.as_ref().map_or("", PartitionKey::as_str);
        format!("{}/{key}", id.number.0)
    }

    /// Somebody has repaired these partitions without a run.
    pub(crate) fn forget(&mut self, partitions: &PartitionRange) {
        for id in partitions.ids() {
            self.by_partition.remove(&Self::key_of(id));
        }
    }

    /// Returns whether the failure needs an alert, because no recent one has this `cause`.
    pub fn record_failure(
        &mut self,
        build: EndedBuild<'_>,
        cause: Digest,
        rules: &Ruleset,
    ) -> bool {
        let mut open = self.by_partition.values().copied();
        let equal = open.find(|other| other.cause == cause && build.time < other.covers_until);
        let failure = equal.unwrap_or(AlertedFailure {
            cause,
            covers_until: build.time.plus(rules.equal_failure_window),
        });

        if self.by_partition.len() >= rules.pending_alerts as usize {
            self.by_partition.pop_first();
        }
        self.by_partition
            .insert(build.partition.to_owned(), failure);
        if !build.is_backfill {
            self.latest = Some(failure);
        }
        equal.is_none()
    }

    /// Returns whether the success is a recovery: it repairs the last of the partitions that share an
    /// alert, or it follows a failure outside backfills. The latter counts only once an equal failure
    /// would be alerted again, so that a recovery is never the last word on a failing pipeline.
    pub fn record_success(&mut self, build: EndedBuild<'_>) -> bool {
        let own = self.by_partition.remove(build.partition);
        let repaired = own.filter(|own| self.by_partition.values().all(|other| other != own));
        let followed = self.latest.take_if(|latest| {
            repaired == Some(*latest) || (!build.is_backfill && latest.covers_until <= build.time)
        });
        repaired.is_some() || followed.is_some()
    }
}
