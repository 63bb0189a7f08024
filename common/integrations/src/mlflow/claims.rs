//! Which attempt has logged an entry of an MLflow run, and whether that attempt still counts.
//!
//! All steps log to one run, and MLflow does not record who logs. So our plugin for its Python
//! client, `_dagmar_mlflow.py`, claims each entry first, in a tag that MLflow's UI hides. The tag
//! has the attempt, and then a [`Fingerprint`] of each entry. A copy of an entry has the same
//! fingerprint, so claims hold across the MLflow runs of one Dagmar run. Deliveries claim what they
//! log, too.
//!
//! An entry is anything logged, such as a parameter or a point of a metric. If `train` fails and
//! starts afresh, the entries of its first attempt are discarded.

use std::ops::RangeInclusive;

use dagmar_run_log::metric_series::MetricSource;
use dagmar_run_log::{AttemptRecord, AttemptStatus, NodeRecord, NodeStatus, RunRecord};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::tracker_variables::{AttemptId, step_hash};

use super::client::{MlflowRun, Point, Texts};
use super::milliseconds;
use crate::sinks::EndedRun;

pub(super) const CLAIM_PREFIX: &str = "mlflow.dagmar.";
/// Starts a tag with the value that one attempt has given to another tag.
pub(super) const SAVED_TAG_PREFIX: &str = "mlflow.dagmar-tag.";
/// Stands for the attempt in the claims of a delivery.
const DELIVERY: &str = "delivery";
/// These fit into the 5,000 characters that every server allows for a tag.
const FINGERPRINTS_PER_TAG: usize = 280;

/// The hash of an entry. The plugin must compute the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fingerprint(u64);

impl Fingerprint {
    /// `parts` starts with the kind of the entry.
    pub fn of(parts: &[&str]) -> Self {
        let digest = Digest::of(parts.join("\0").as_bytes());
        Fingerprint(u64::from_be_bytes(std::array::from_fn(|i| digest.0[i])))
    }

    pub fn point(key: &str, point: Point) -> Self {
        let numbers = format!("{} {} {}", point.timestamp, point.step, point.stored_bits());
        Self::of(&["point", key, &numbers])
    }

    /// Stands for the points of a metric that are not claimed one by one.
    pub fn series(key: &str) -> Self {
        Self::of(&["series", key])
    }

    pub fn parameter(key: &str, value: &str) -> Self {
        Self::of(&["param", key, value])
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Logged by this attempt, which counts.
    Valid(AttemptId),
    Discarded,
    /// Logged by another client, or by a person.
    Unclaimed,
}

/// The attempts of a run, by the hashes of their steps.
#[derive(Default)]
pub(super) struct Attempts(SortedMap<u64, Vec<Attempt>>);

struct Attempt {
    number: u32,
    /// The fencing token of the attempt's lease. A lost attempt is repeated under the same number,
    /// so only this tells the two apart. None if the record has no log.
    fence: Option<Fence>,
    milliseconds: RangeInclusive<i64>,
    role: Role,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Valid,
    Discarded,
    /// A success before a cache hit from this same run. The last one that has logged is valid.
    BeforeHit,
}

/// Whether the latest attempt of a step belongs to this generation. A step that was to run again,
/// and never did, still lists its earlier attempts.
pub(super) fn is_current(node: &NodeRecord, record: &RunRecord) -> bool {
    let has_run = |last: &AttemptRecord| last.started_at >= record.submitted_at;
    record.generation == 0
        || matches!(node.status, NodeStatus::Succeeded | NodeStatus::Failed)
        || node.attempts.last().is_some_and(has_run)
}

impl Attempts {
    /// The latest attempt of each step counts, with those whose checkpoints it has continued.
    pub fn of(run: &EndedRun<'_>) -> Result<Self, Error> {
        let own_steps = format!("{}/", run.record.run_id);
        let mut attempts = Attempts::default();
        run.for_each_node(|node| {
            let mut valid = Vec::new();
            if is_current(node, run.record) {
                valid.extend(node.attempts.last());
                if let Some(latest) = MetricSource::all_of(node).pop() {
                    valid.extend(run.with_available_logs(|read_log| latest.continued(read_log))?);
                }
            }
            let is_own_hit = node
                .metadata
                .cached_from()
                .is_some_and(|from| from.starts_with(&own_steps));
            attempts.add(node, |attempt| {
                if valid.contains(&attempt) {
                    Role::Valid
                } else if is_own_hit && attempt.status == AttemptStatus::Succeeded {
                    Role::BeforeHit
                } else {
                    Role::Discarded
                }
            });
            Ok(())
        })?;
        Ok(attempts)
    }

    /// Before a generation starts, only the attempts whose results it keeps count.
    pub fn kept_of(steps: &[NodeRecord]) -> Self {
        let mut attempts = Attempts::default();
        for node in steps {
            attempts.add(node, |attempt| {
                if node.status == NodeStatus::Succeeded && node.attempts.last() == Some(attempt) {
                    Role::Valid
                } else {
                    Role::Discarded
                }
            });
        }
        attempts
    }

    fn add(&mut self, node: &NodeRecord, role: impl Fn(&AttemptRecord) -> Role) {
        let attempts = node.attempts.iter().map(|attempt| {
            let ended = attempt.started_at.plus(attempt.duration);
            Attempt {
                number: attempt.number,
                fence: attempt.log.map(|log| log.fence),
                milliseconds: milliseconds(attempt.started_at)..=milliseconds(ended),
                role: role(attempt),
            }
        });
        self.0.insert(step_hash(&node.path), attempts.collect());
    }

    fn find(&self, id: AttemptId) -> Option<&Attempt> {
        self.0.get(&id.step)?.iter().rfind(|attempt| {
            attempt.number == id.number && attempt.fence.is_none_or(|fence| fence == id.fence)
        })
    }

    /// Those of the `authors` that count.
    fn valid_among(&self, authors: &SortedSet<AttemptId>) -> SortedSet<AttemptId> {
        let mut valid = SortedSet::new();
        let mut in_order = authors.iter().copied().peekable();
        while let Some(id) = in_order.next() {
            let Some(attempt) = self.find(id) else {
                continue;
            };
            let next = in_order.peek().filter(|next| next.step == id.step);
            let was_repeated = next.is_some_and(|next| next.number == id.number);
            let counts = match attempt.role {
                // Without a fence, the record also matches the lost attempts before it.
                Role::Valid => attempt.fence.is_some() || !was_repeated,
                Role::BeforeHit => next.is_none(),
                Role::Discarded => false,
            };
            if counts {
                valid.insert(id);
            }
        }
        valid
    }
}

/// The times at which any of several attempts was running, as the ends of ranges by their starts.
struct Periods(SortedMap<i64, i64>);

impl Periods {
    fn of(attempts: &Attempts, role: Role) -> Self {
        let all = attempts.0.values().flatten();
        let mut selected = Vec::from_iter(all.filter(|attempt| attempt.role == role));
        selected.sort_by_key(|attempt| *attempt.milliseconds.start());

        let mut ends = SortedMap::new();
        // Attempts overlap. Storing the latest end so far lets `contains` look at a single entry:
        // 0..=10 and 2..=3 are stored as {0: 10, 2: 10}.
        let mut latest_end = i64::MIN;
        for attempt in selected {
            latest_end = latest_end.max(*attempt.milliseconds.end());
            ends.insert(*attempt.milliseconds.start(), latest_end);
        }
        Periods(ends)
    }

    fn contains(&self, time: i64) -> bool {
        let last_started = self.0.range(..=time).next_back();
        last_started.is_some_and(|(_, end)| time <= *end)
    }
}

/// The claims of steps in all MLflow runs of one Dagmar run.
pub(super) struct Claims {
    attempts: Attempts,
    authors: SortedMap<Fingerprint, SortedSet<AttemptId>>,
    valid: SortedSet<AttemptId>,
    valid_periods: Periods,
    discarded_periods: Periods,
}

impl Claims {
    pub fn read(runs: &[MlflowRun], attempts: Attempts) -> Self {
        let mut authors = SortedMap::<Fingerprint, SortedSet<AttemptId>>::new();
        let mut all_authors = SortedSet::new();
        for tag in runs.iter().flat_map(ClaimTag::all_of) {
            let Some(id) = tag.attempt() else { continue };
            all_authors.insert(id);
            for fingerprint in tag.fingerprints() {
                authors.entry(fingerprint).or_default().insert(id);
            }
        }
        Claims {
            authors,
            valid: attempts.valid_among(&all_authors),
            valid_periods: Periods::of(&attempts, Role::Valid),
            discarded_periods: Periods::of(&attempts, Role::Discarded),
            attempts,
        }
    }

    pub fn judge(&self, entry: Fingerprint) -> Verdict {
        let Some(authors) = self.authors.get(&entry) else {
            return Verdict::Unclaimed;
        };
        let valid = authors.iter().rfind(|id| self.valid.contains(*id));
        valid.map_or(Verdict::Discarded, |id| Verdict::Valid(*id))
    }

    /// The value of a tag from the last attempt that has set it, among those that count.
    pub fn saved_tag<'a>(&self, run: &'a MlflowRun, key: &str) -> Option<&'a String> {
        let prefix = format!("{SAVED_TAG_PREFIX}{:016x}.", Fingerprint::of(&[key]).0);
        let mut values_by_end = SortedMap::new();
        for (name, value) in run.tags.range(prefix.clone()..) {
            let Some(author) = name.strip_prefix(&prefix) else {
                break;
            };
            if let Some(id) = AttemptId::parse(author)
                && self.valid.contains(&id)
                && let Some(attempt) = self.attempts.find(id)
            {
                values_by_end.insert(*attempt.milliseconds.end(), value);
            }
        }
        values_by_end.into_values().next_back()
    }

    /// Whether a discarded attempt has written the same artifact as a step that was not repeated.
    pub fn is_overwritten(&self, path: &str) -> bool {
        let Some(authors) = self.authors.get(&Fingerprint::of(&["path", path])) else {
            return false;
        };
        let repeated = SortedSet::from_iter(authors.difference(&self.valid).map(|id| id.step));
        !repeated.is_empty() && authors.iter().any(|id| !repeated.contains(&id.step))
    }

    /// Judges a point that has no claim of its own.
    pub fn judge_in_series(&self, key: &str, point: Point) -> Verdict {
        let time = point.timestamp;
        let Some(authors) = self.authors.get(&Fingerprint::series(key)) else {
            if self.is_during_discarded(point) && !self.valid_periods.contains(time) {
                return Verdict::Discarded;
            }
            return Verdict::Unclaimed;
        };

        // Of the attempts that have logged this series, the one that was running. The nearest is
        // taken, because the clock of a step can differ from that of the record.
        let distance = |id: AttemptId| match self.attempts.find(id) {
            Some(Attempt { milliseconds, .. }) => {
                time.abs_diff(time.max(*milliseconds.start()).min(*milliseconds.end()))
            }
            None => u64::MAX,
        };
        let authors = authors.iter().copied();
        match authors.min_by_key(|id| (distance(*id), !self.valid.contains(id))) {
            Some(id) if self.valid.contains(&id) => Verdict::Valid(id),
            _ => Verdict::Discarded,
        }
    }

    pub fn is_during_discarded(&self, point: Point) -> bool {
        self.discarded_periods.contains(point.timestamp)
    }

    /// Whether a run has entries that only discarded attempts have logged.
    pub fn has_discarded(&self, run: &MlflowRun) -> bool {
        ClaimTag::all_of(run)
            .filter(|tag| tag.attempt().is_some())
            .flat_map(ClaimTag::fingerprints)
            .any(|entry| self.judge(entry) == Verdict::Discarded)
    }

    /// The tags with the claims of the attempts that count.
    pub fn valid_tags(&self, runs: &[&MlflowRun]) -> Texts {
        runs.iter()
            .flat_map(|run| ClaimTag::all_of(run))
            .filter(|tag| tag.attempt().is_some_and(|id| self.valid.contains(&id)))
            .map(|tag| (tag.key.to_owned(), tag.value.to_owned()))
            .collect()
    }
}

/// What deliveries have logged to a run.
pub(super) fn delivered_to(run: &MlflowRun) -> SortedSet<Fingerprint> {
    ClaimTag::all_of(run)
        .filter(|tag| tag.value.starts_with(DELIVERY))
        .flat_map(ClaimTag::fingerprints)
        .collect()
}

/// The tags with which a delivery claims entries.
pub(super) fn delivery_tags(entries: &[Fingerprint]) -> Texts {
    let mut tags = Texts::new();
    for chunk in entries.chunks(FINGERPRINTS_PER_TAG) {
        let words = Vec::from_iter(chunk.iter().map(|entry| format!("{:016x}", entry.0)));
        let value = format!("{DELIVERY} {}", words.join(" "));
        let key = format!("{CLAIM_PREFIX}{:.16}", Digest::of(value.as_bytes()));
        tags.insert(key, value);
    }
    tags
}

#[derive(Clone, Copy)]
struct ClaimTag<'a> {
    key: &'a str,
    value: &'a str,
}

impl<'a> ClaimTag<'a> {
    fn all_of(run: &'a MlflowRun) -> impl Iterator<Item = ClaimTag<'a>> {
        run.tags
            .iter()
            .filter(|(key, _)| key.starts_with(CLAIM_PREFIX))
            .map(|(key, value)| ClaimTag { key, value })
    }

    fn attempt(self) -> Option<AttemptId> {
        AttemptId::parse(self.value.split(' ').next()?)
    }

    fn fingerprints(self) -> impl Iterator<Item = Fingerprint> {
        let words = self.value.split(' ').skip(1);
        words.filter_map(|word| u64::from_str_radix(word, 16).ok().map(Fingerprint))
    }
}
