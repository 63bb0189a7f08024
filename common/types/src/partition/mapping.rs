//! Maps the periods of a pipeline to those of a pipeline that it depends on, and back.
//!
//! A period depends on the upstream periods that overlap it in time, so different lengths and time
//! zones need no rules of their own. An offset and a window change which stretch of time that is.
//! Both count the dependant's own periods, so that seven days stay seven when the clocks change.
//!
//! For example, with `offset: -1` and `window: 7`, the day 8 December of the dependant needs the
//! upstream's data from 1 to 7 December.

use std::ops::RangeInclusive;

use bincode::{Decode, Encode};

use super::{Calendar, PartitionNo};
use crate::limits::MAPPING_PERIODS_MAX;

/// The `offset` and the `window` of a dependency. The default is the dependant's own period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Mapping {
    /// The last period of the window, relative to the dependant: -1 is the previous one.
    pub offset: i32,
    /// The number of periods, which is at least 1.
    pub window: u32,
}

impl Default for Mapping {
    fn default() -> Self {
        Mapping {
            offset: 0,
            window: 1,
        }
    }
}

impl Mapping {
    pub const PREVIOUS: Mapping = Mapping {
        offset: -1,
        window: 1,
    };

    pub fn is_default(self) -> bool {
        self == Mapping::default()
    }

    /// Whether the window ends before the dependant starts, as it must within one pipeline.
    pub fn is_in_past(self) -> bool {
        self.offset < 0
    }

    pub fn is_in_range(self) -> bool {
        self.offset.unsigned_abs() <= MAPPING_PERIODS_MAX
            && (1..=MAPPING_PERIODS_MAX).contains(&self.window)
    }

    /// The upstream periods that some periods of the dependant need. Those before the upstream's
    /// `from` are left out, so the range can be empty.
    pub fn upstream_periods(
        self,
        dependant: &Calendar<'_>,
        upstream: &Calendar<'_>,
        periods: RangeInclusive<PartitionNo>,
    ) -> RangeInclusive<PartitionNo> {
        let windows = periods.start().plus(self.first_offset())..=periods.end().plus(self.offset);
        let needed = upstream.overlapping(dependant, windows);
        let first = upstream.partitioning().first.max(*needed.start());
        first..=*needed.end()
    }

    /// The dependant's periods that need the upstream period `number`. Those before the dependant's
    /// `from` are left out, so the range can be empty.
    pub fn dependant_periods(
        self,
        dependant: &Calendar<'_>,
        upstream: &Calendar<'_>,
        number: PartitionNo,
    ) -> RangeInclusive<PartitionNo> {
        let overlapping = dependant.overlapping(upstream, number..=number);
        let first = overlapping.start().plus(-self.offset);
        let last = overlapping.end().plus(-self.first_offset());
        dependant.partitioning().first.max(first)..=last
    }

    /// The first period of the window, relative to the dependant.
    fn first_offset(self) -> i32 {
        self.offset.saturating_sub_unsigned(self.window) + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::{Partitioning, Period};

    fn partitioning(every: &str, zone: &str) -> Partitioning {
        Partitioning {
            name: "p".into(),
            period: Period::parse(every).unwrap(),
            first: PartitionNo(0),
            time_zone: zone.into(),
            max_per_run: 1,
            dimension: None,
        }
    }

    /// The labels of the upstream periods that a day in Oslo needs.
    fn needed_by_day(day: &str, mapping: Mapping, upstream: &Partitioning) -> Vec<String> {
        let days = partitioning("day", "Europe/Oslo");
        let days = Calendar::new(&days).unwrap();
        let upstream = Calendar::new(upstream).unwrap();
        let needed = mapping.upstream_periods(&days, &upstream, days.parse_range(day).unwrap());
        PartitionNo::each(needed)
            .map(|number| upstream.label(number))
            .collect()
    }

    #[test]
    fn a_period_needs_all_that_overlap_it() {
        let needed =
            |day, every| needed_by_day(day, Mapping::default(), &partitioning(every, "UTC"));
        assert_eq!(needed("2026-03-29", "hour").len(), 23);
        assert_eq!(needed("2026-10-25", "hour").len(), 25);
        assert_eq!(needed("2026-10-25", "day"), ["2026-10-24", "2026-10-25"]);
        assert_eq!(needed("2026-10-25", "month"), ["2026-10-01"]);
    }

    #[test]
    fn a_window_ends_at_its_offset_and_starts_no_earlier_than_from() {
        let days = partitioning("day", "Europe/Oslo");
        let mapping = Mapping {
            offset: -1,
            window: 2,
        };
        let needed = |day| needed_by_day(day, mapping, &days);
        assert_eq!(needed("2026-03-30"), ["2026-03-28", "2026-03-29"]);
        assert_eq!(needed("1970-01-02"), ["1970-01-01"]);
        assert!(needed("1970-01-01").is_empty());
    }

    #[test]
    fn both_directions_agree_when_the_clocks_change() {
        let mut all = Vec::new();
        for every in ["20m", "hour", "2h", "day", "week", "month"] {
            for zone in ["Europe/Oslo", "Asia/Kathmandu"] {
                all.push(partitioning(every, zone));
            }
        }
        for dependant in &all {
            let dependant = Calendar::new(dependant).unwrap();
            for upstream in &all {
                let upstream = Calendar::new(upstream).unwrap();
                check_directions(&dependant, &upstream, "2026-03-29");
                check_directions(&dependant, &upstream, "2026-10-25");
            }
        }
    }

    fn check_directions(dependant: &Calendar<'_>, upstream: &Calendar<'_>, day: &str) {
        let mapping = Mapping {
            offset: -2,
            window: 3,
        };
        for number in PartitionNo::each(dependant.parse_range(day).unwrap()) {
            let needed = mapping.upstream_periods(dependant, upstream, number..=number);
            let needs = |input| {
                let dependants = mapping.dependant_periods(dependant, upstream, input);
                dependants.contains(&number)
            };
            assert!(needs(*needed.start()) && needs(*needed.end()));
            assert!(!needs(needed.start().previous()) && !needs(needed.end().next()));
        }
    }
}
