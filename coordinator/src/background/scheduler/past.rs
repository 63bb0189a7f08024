//! The history of a schedule: the due times that a leader has handled.

use dagmar_common::error::Error;
use dagmar_common::schedule::Schedule;
use dagmar_common::time::WallTime;
use dagmar_compiler::latest_time;
use dagmar_proto::convert::wall_time;
use dagmar_proto::v1;
use serde_json::{Value as Json, json};

use crate::background::leader_state;
use crate::raft::handle::Handle;

/// How many recent due times a listing shows: two weeks of nightly runs.
pub const RECENT_MAX: usize = 14;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Past {
    /// When the schedule was created. Distinguishes it from an earlier one of the same name.
    pub created: WallTime,
    /// Every due time up to this one has had its run, or was reported as missed.
    pub decided: WallTime,
    /// The latest due times that got a run. These runs may have been removed since.
    pub begun: Vec<WallTime>,
}

impl Past {
    pub fn new(created: WallTime) -> Past {
        Past { created, decided: created, begun: Vec::new() }
    }

    /// The subject of the note on a schedule.
    pub fn subject(name: &str) -> String {
        format!("schedule {name}")
    }

    pub fn read(driver: &Handle, schedule: &v1::Schedule) -> Result<Past, Error> {
        let created = schedule.create_time.as_ref().map(wall_time).unwrap_or_default();
        let note = leader_state::read(driver, Past::subject(&schedule.name))?;
        let time = |json: &Json| json.as_i64().map(WallTime);
        if time(&note["created"]) != Some(created) {
            return Ok(Past::new(created));
        }
        let begun = note["begun"].as_array().into_iter().flatten().filter_map(time).collect();
        Ok(Past { created, decided: time(&note["decided"]).unwrap_or(created), begun })
    }

    pub fn write(&self, driver: &Handle, name: &str) -> Result<(), Error> {
        let older = self.begun.len().saturating_sub(RECENT_MAX);
        let begun: Vec<i64> = self.begun[older..].iter().map(|moment| moment.0).collect();
        let note = json!({ "created": self.created.0, "decided": self.decided.0, "begun": begun });
        leader_state::write(driver, &Past::subject(name), &note)
    }

    /// The unhandled due times up to `now`, latest first.
    pub fn open(&self, schedule: &Schedule, now: WallTime) -> impl Iterator<Item = WallTime> {
        let latest = move |until| latest_time(schedule, self.decided, until);
        std::iter::successors(latest(now), move |moment| latest(WallTime(moment.0 - 1)))
    }
}
