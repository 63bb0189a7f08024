//! What a user writes in a pipeline file, in the model's own terms.

use super::calendar::{Cron, DAY, Interval, Periods, THURSDAY, Time, Zone};

/// The name of a pipeline, a key, or the value of a parameter.
pub type Name = &'static str;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Definition {
    pub name: Name,
    /// None for a pipeline without partitions, which here runs only by hand.
    pub periods: Option<Periods>,
    /// A time in the first partition.
    pub from: Time,
    pub keys: Vec<Name>,
    /// A key with a `from` of its own, and a time in its first partition.
    pub key_from: Option<(Name, Time)>,
    pub schedule: Option<Cron>,
    pub upstream: Vec<Upstream>,
    /// Whether its steps also take the results of its upstream pipelines, as `{ref: NAME}` does.
    pub reads_upstream_results: bool,
    pub reference: Option<Reference>,
    /// The pipelines that it runs, one after the other, before it writes its own data.
    pub children: Vec<Name>,
    pub needs_object: bool,
    pub catch_up: Option<Time>,
    pub refresh: Option<Time>,
    pub deadline: Option<Time>,
    pub max_runs: Option<u32>,
    pub max_per_run: u32,
    /// The value of its only parameter.
    pub target: Name,
}

/// An entry of `on.success`. The offset and the window count the dependant's periods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upstream {
    pub pipeline: Name,
    pub offset: i32,
    pub window: i32,
}

/// A reference to one result, for which nothing waits. It has a default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reference {
    Alias(Name),
    Latest(Name),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partition {
    pub pipeline: Name,
    pub period: Interval,
    pub key: Option<Name>,
}

impl Definition {
    pub fn unpartitioned(name: Name) -> Self {
        Definition {
            name,
            periods: None,
            from: THURSDAY,
            keys: Vec::new(),
            key_from: None,
            schedule: None,
            upstream: Vec::new(),
            reads_upstream_results: false,
            reference: None,
            children: Vec::new(),
            needs_object: false,
            catch_up: None,
            refresh: None,
            deadline: None,
            max_runs: None,
            max_per_run: 1,
            target: "prod",
        }
    }

    pub fn daily(name: Name) -> Self {
        let days = Periods {
            length: DAY,
            zone: Zone::Utc,
        };
        Definition {
            periods: Some(days),
            ..Definition::unpartitioned(name)
        }
    }

    pub fn has_conditions(&self) -> bool {
        self.schedule.is_some() || self.needs_object || !self.upstream.is_empty()
    }

    /// Its keys, or a single None if it has none.
    pub fn partition_keys(&self) -> Vec<Option<Name>> {
        if self.keys.is_empty() {
            return vec![None];
        }
        self.keys.iter().copied().map(Some).collect()
    }

    /// Its periods that share some time with `start..end`, oldest first.
    pub fn periods_in(&self, start: Time, end: Time) -> Vec<Interval> {
        let Some(periods) = self.periods else {
            return Vec::new();
        };
        let later = periods.starting_with(start.max(self.from));
        later.take_while(|period| period.start < end).collect()
    }

    pub fn partitions_in(&self, start: Time, end: Time) -> Vec<Partition> {
        let mut partitions = Vec::new();
        for period in self.periods_in(start, end) {
            for key in self.partition_keys() {
                let pipeline = self.name;
                partitions.push(Partition {
                    pipeline,
                    period,
                    key,
                });
            }
        }
        partitions
    }

    pub fn lists(&self, key: Option<Name>) -> bool {
        key.map_or(self.keys.is_empty(), |key| self.keys.contains(&key))
    }

    pub fn has_period(&self, period: Interval) -> bool {
        self.periods_in(period.start, period.end) == [period]
    }

    pub fn due_time(&self, period: Interval) -> Time {
        match self.schedule {
            Some(cron) => cron.first_at_or_after(period.end),
            None => period.end,
        }
    }
}

impl Upstream {
    pub fn on(pipeline: Name) -> Self {
        Upstream {
            pipeline,
            offset: 0,
            window: 1,
        }
    }
}
