//! The history of a schedule: the due times that a leader has handled.

use dagmar_common::error::Error;
use dagmar_common::schedule::Schedule;
use dagmar_common::time::WallTime;
use dagmar_compiler::latest_fire_time;
use dagmar_proto::convert::wall_time;
use dagmar_proto::v1;
use serde_json::{Value as Json, json};

use crate::background::leader_state;
use crate::raft::handle::DriverHandle;

/// How many recent due times a listing shows: two weeks of nightly runs.
pub const RECENT_MAX: usize = 14;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleHistory {
    /// When the schedule was created. Distinguishes it from an earlier one of the same name.
    pub created: WallTime,
    /// Every due time up to this one has had its run, or was reported as missed.
    pub handled_until: WallTime,
    /// The latest due times that got a run. These runs may have been removed since.
    pub started: Vec<WallTime>,
}

impl ScheduleHistory {
    pub fn new(created: WallTime) -> ScheduleHistory {
        ScheduleHistory { created, handled_until: created, started: Vec::new() }
    }

    /// The key of the note on a schedule.
    pub fn note_key(name: &str) -> String {
        format!("schedule {name}")
    }

    pub fn read(driver: &DriverHandle, schedule: &v1::Schedule) -> Result<ScheduleHistory, Error> {
        let created = schedule.create_time.as_ref().map(wall_time).unwrap_or_default();
        let note = leader_state::read(driver, ScheduleHistory::note_key(&schedule.name))?;
        let time = |json: &Json| json.as_i64().map(WallTime);
        if time(&note["created"]) != Some(created) {
            return Ok(ScheduleHistory::new(created));
        }
        let started = note["begun"].as_array().into_iter().flatten().filter_map(time).collect();
        Ok(ScheduleHistory {
            created,
            handled_until: time(&note["decided"]).unwrap_or(created),
            started,
        })
    }

    pub fn write(&self, driver: &DriverHandle, name: &str) -> Result<(), Error> {
        let older = self.started.len().saturating_sub(RECENT_MAX);
        let started: Vec<i64> = self.started[older..].iter().map(|due_time| due_time.0).collect();
        let note =
            json!({ "created": self.created.0, "decided": self.handled_until.0, "begun": started });
        leader_state::write(driver, &ScheduleHistory::note_key(name), &note)
    }

    /// The unhandled due times up to `now`, latest first.
    pub fn unhandled(&self, schedule: &Schedule, now: WallTime) -> impl Iterator<Item = WallTime> {
        let latest = move |until| latest_fire_time(schedule, self.handled_until, until);
        std::iter::successors(latest(now), move |due_time| latest(WallTime(due_time.0 - 1)))
    }
}
