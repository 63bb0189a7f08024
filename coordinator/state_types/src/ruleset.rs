//! The rule set of a log: the rule level, and the value of every constant that `apply` reads.
//!
//! Both determine which leases are granted, and an outcome in the log refers only to its lease.
//! Replaying a log with other rules would grant other leases and rerun finished steps. So every
//! leader writes its rule set into the log with `LeaderUp`, and replay uses that one.

use dagmar_types::limits;
use dagmar_types::rule_level::{self, LEVEL, LEVEL_MIN, TEST_LEVEL};
use dagmar_types::time::Span;

/// A type of constant, and the range in which sums and products with it cannot overflow. Zero is
/// never valid: some constants are divisors.
trait Constant: Copy {
    const MAX: u64;
    fn to_u64(self) -> u64;
    fn from_u64(number: u64) -> Self;
}

impl Constant for u32 {
    const MAX: u64 = 1 << 24;

    fn to_u64(self) -> u64 {
        u64::from(self)
    }

    fn from_u64(number: u64) -> Self {
        number as u32
    }
}

/// The baseline of a switch must be `false`, because zero cannot be stored.
impl Constant for bool {
    const MAX: u64 = 1;

    fn to_u64(self) -> u64 {
        u64::from(self)
    }

    fn from_u64(number: u64) -> Self {
        number != 0
    }
}

impl Constant for Span {
    const MAX: u64 = limits::TIME_LIMIT_MAX.0;

    fn to_u64(self) -> u64 {
        self.0
    }

    fn from_u64(number: u64) -> Self {
        Span(number)
    }
}

fn in_range<T: Constant>(number: u64) -> Option<T> {
    (1..=T::MAX).contains(&number).then(|| T::from_u64(number))
}

/// Declares the constants: each one's id in the log (never reused), its value in this build, and
/// its baseline for logs that omit it. The baseline never changes; for a new constant it is the
/// value that preserves the previous behaviour of `apply`.
macro_rules! constants {
    ($(
        $(#[$doc:meta])*
        $id:literal $name:ident: $kind:ty = $now:expr, baseline $baseline:expr;
    )*) => {
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct Ruleset {
            pub level: u32,
            $( $(#[$doc])* pub $name: $kind, )*
        }

        impl Ruleset {
            /// The rule set with which this build leads.
            pub fn current() -> Self {
                Ruleset { level: LEVEL, $( $name: $now, )* }
            }

            /// The rule set before the first leader, which is the same in every build.
            pub fn baseline() -> Self {
                Ruleset { level: 12, $( $name: $baseline, )* }
            }

            /// The constants that differ from their baseline, by id.
            pub fn overrides(&self) -> Vec<(u8, u64)> {
                let baseline = Ruleset::baseline();
                let mut overrides = Vec::new();
                $( if self.$name != baseline.$name {
                    overrides.push(($id, self.$name.to_u64()));
                } )*
                overrides
            }

            /// Sets a constant; None if its id is unknown or the value is out of range.
            fn set(&mut self, id: u8, number: u64) -> Option<()> {
                match id {
                    $( $id => self.$name = in_range(number)?, )*
                    _ => return None,
                }
                Some(())
            }
        }
    };
}

impl Default for Ruleset {
    fn default() -> Self {
        Ruleset::baseline()
    }
}

// Each line reads `ID NAME: TYPE = VALUE IN THIS BUILD, baseline VALUE IN A LOG THAT OMITS IT`. The
// constants that come from `limits` are explained there.
constants! {
    0 entry_units: u32 = limits::ENTRY_UNITS_MAX, baseline 4_096;
    1 edges_per_unit: u32 = limits::EDGES_PER_UNIT, baseline 64;
    /// Results of map items that are merged for one unit.
    2 merged_per_unit: u32 = 8, baseline 8;
    /// Units of one run's turn on the agenda while other runs are waiting.
    3 turn_units: u32 = 64, baseline 64;
    /// While runs have an agenda, validating staged graphs gets 1/n of the units.
    4 staged_share: u32 = 4, baseline 4;
    6 request_dedup_ttl: Span = limits::REQUEST_DEDUP_TTL, baseline Span::from_secs(24 * 3_600);
    7 run_id_bytes: u32 = limits::RUN_ID_BYTES_MAX as u32, baseline 128;
    8 run_id_suffixes: u32 = limits::RUN_ID_SUFFIXES_MAX as u32, baseline 64;
    9 map_frames_open: u32 = limits::MAP_FRAMES_OPEN_MIN, baseline 1_024;
    10 schedule_pairs: u32 = limits::SCHEDULE_PAIRS_MAX, baseline 256;
    11 worker_leases: u32 = limits::WORKER_LEASES_MAX, baseline 4_096;
    12 grants: u32 = limits::GRANTS_MAX, baseline 4_096;
    13 prefetch_leases: u32 = limits::PREFETCH_LEASES_MAX, baseline 2_048;
    14 prefetch_window: Span = limits::PREFETCH_WINDOW, baseline Span::from_millis(100);
    15 prefetch_trial_time: Span = limits::PREFETCH_TRIAL_TIME_MAX, baseline Span::from_secs(1);
    /// A new sample has weight 1/n in a class's mean run time.
    16 mean_weight: u32 = 8, baseline 8;
    17 reserve_after: Span = limits::RESERVE_AFTER, baseline Span::from_secs(60);
    18 lost_after: Span = limits::LOST_AFTER, baseline Span::from_secs(300);
    19 lost_after_min: Span = limits::LOST_AFTER_MIN, baseline Span::from_secs(60);
    20 crash_limit: u32 = limits::CRASH_LIMIT as u32, baseline 5;
    21 lost_attempts: u32 = limits::LOST_ATTEMPTS_MAX, baseline 32;
    22 spawn_retry_delay: Span = limits::SPAWN_RETRY_DELAY, baseline Span::from_secs(1);
    23 isolate_after: u32 = limits::ISOLATE_AFTER_CRASHES as u32, baseline 3;
    24 finalizer_timeout: Span = limits::FINALIZER_TIMEOUT, baseline Span::from_secs(300);
    25 staging_failures: u32 = limits::STAGING_FAILURES_MAX, baseline 5;
    26 other_worker_timeout: Span = limits::OTHER_WORKER_TIMEOUT, baseline Span::from_secs(15);
    27 failed_items_bytes: u32 = limits::FAILED_ITEMS_BYTES_MAX as u32, baseline 1 << 20;
    /// The maximum size of all generated sections of a run.
    28 generated_kib: u32 = (limits::DYNAMIC_SECTIONS_BYTES_MAX >> 10) as u32, baseline 128 << 10;
    /// The maximum number of steps in a graph, including its generated sections.
    29 generated_steps: u32 = limits::PIPELINE_STEPS_MAX as u32, baseline 1_000_000;
    30 pipeline_history: u32 = limits::PIPELINE_HISTORY_MAX, baseline 100;
    /// How many alerts can await delivery, and also how many failed partitions a pipeline remembers.
    31 pending_alerts: u32 = 5_000, baseline 5_000;
    /// The records of a run log among which an alert looks for failed steps.
    32 alert_search_records: u32 = 50_000, baseline 50_000;
    /// Whether the operator has configured a notifier for all runs. If not, no alerts are queued
    /// for the operator.
    33 alerts_operator: bool = false, baseline false;
    34 idempotency_keys: u32 = limits::IDEMPOTENCY_KEYS_MAX, baseline 10_000;
    35 request_dedup_count: u32 = limits::REQUEST_DEDUP_MAX, baseline 200_000;
    36 archived_summaries: u32 = limits::ARCHIVED_SUMMARIES_MAX, baseline 10_000;
    38 audit_backlog: u32 = limits::AUDIT_BACKLOG_MAX, baseline 50_000;
    /// The state limit of each namespace, which the operator chooses.
    39 state_limit_kb: u32 = (limits::NAMESPACE_STATE_BYTES_DEFAULT / 1_000) as u32, baseline 400_000;
    40 run_open_steps: u32 = limits::RUN_OPEN_STEPS_MAX, baseline 100_000;
    41 namespace_open_steps: u32 = limits::NAMESPACE_OPEN_STEPS_MAX, baseline 400_000;
    42 run_open_steps_min: u32 = limits::RUN_OPEN_STEPS_MIN, baseline 100;
    43 queued_runs: u32 = limits::NAMESPACE_QUEUED_RUNS_MAX, baseline 10_000;
    44 due_runs: u32 = limits::NAMESPACE_DUE_RUNS_MAX, baseline 20_000;
    45 namespace_classes: u32 = limits::NAMESPACE_CLASSES_MAX, baseline 10_000;
    46 staged_ttl: Span = limits::STAGED_TTL, baseline Span::from_secs(600);
    47 listed_deliveries: u32 = limits::LISTED_DELIVERIES_MAX, baseline 10_000;
    48 backfills: u32 = limits::NAMESPACE_BACKFILLS_MAX, baseline 1_000;
    49 backfill_targets: u32 = limits::NAMESPACE_BACKFILL_PARTITIONS_MAX, baseline 500_000;
    /// The partitions with a record that a namespace may have for each GB of its state limit.
    50 partition_rows_per_gb: u32 = 2_000_000, baseline 2_000_000;
    51 batch_bytes: u32 = limits::MAP_BATCH_BYTES_MAX as u32, baseline 1 << 20;
    52 adopted_ranges: u32 = limits::ADOPTED_RANGES_MAX as u32, baseline 10_000;
    /// A backfill pauses when this many of its runs in a row have failed.
    53 backfill_failures: u32 = 5, baseline 5;
    /// For how long the alert about a failure also stands for equal failures of its pipeline.
    54 equal_failure_window: Span = Span::from_secs(3_600), baseline Span::from_secs(3_600);
}

impl Ruleset {
    /// The rule set with which this build leads a cluster whose members all support `level`.
    pub fn at_level(level: u32) -> Self {
        let level = if level == TEST_LEVEL {
            level
        } else {
            level.clamp(LEVEL_MIN, LEVEL)
        };
        Ruleset {
            level,
            ..Ruleset::current()
        }
    }

    /// The same rules with another state limit, in bytes.
    #[must_use]
    pub fn with_state_limit(self, bytes: u64) -> Self {
        let kb = bytes.clamp(1_000, limits::NAMESPACE_STATE_BYTES_MAX) / 1_000;
        Ruleset {
            state_limit_kb: kb as u32,
            ..self
        }
    }

    /// The state limit of each namespace, in bytes.
    pub fn state_limit(&self) -> u64 {
        u64::from(self.state_limit_kb) * 1_000
    }

    /// The `lost_after` of a worker with this setting.
    pub fn lost_after_for(&self, setting: Option<Span>) -> Span {
        setting.unwrap_or(self.lost_after).max(self.lost_after_min)
    }

    /// The rule set recorded in a log; None if this build does not support it.
    pub fn from_overrides(level: u32, overrides: &[(u8, u64)]) -> Option<Self> {
        let mut ruleset = Ruleset {
            level,
            ..Ruleset::baseline()
        };
        for (id, number) in overrides {
            ruleset.set(*id, *number)?;
        }
        rule_level::is_supported(level).then_some(ruleset)
    }
}
