//! The leader's job that moves audit records from the state to the store, and expires them there.
//!
//! Records stay in the replicated state until they are durable in a segment, which is one object in
//! the store. Only then does `Command::AuditStored` drop them. A crash in between stores them
//! twice, which readers tolerate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_daemon::{clock, spawn_thread};
use dagmar_raft_io::handle::DriverHandle;
use dagmar_raft_io::peers::{LeaderLocation, Roster};
use dagmar_state_machine::audit::AuditRecord;
use dagmar_state_machine::command::Command;
use dagmar_types::error::Error;
use dagmar_types::time::Span;
use tokio::runtime::Handle;

use super::segments::{AuditSegmentName, AuditSegments};

const INTERVAL: Duration = Duration::from_secs(10);
const SEGMENT_RECORDS: usize = 2_000;
/// How often segments are closed and expired, unless the retention is shorter.
const SWEEP_INTERVAL: Span = Span::from_secs(3_600);

struct AuditArchiver {
    driver: DriverHandle,
    segments: AuditSegments,
    retention: Option<Span>,
    /// None for a coordinator without peers, which is always the leader.
    roster: Option<Arc<Roster>>,
    runtime: Handle,
}

/// A small segment that the next one will include and replace, so that the store has few objects.
struct OpenSegment {
    name: AuditSegmentName,
    records: Vec<AuditRecord>,
}

pub fn start(
    driver: DriverHandle,
    segments: AuditSegments,
    retention: Option<Span>,
    roster: Option<Arc<Roster>>,
    runtime: Handle,
) -> Result<(), Error> {
    let archiver = AuditArchiver {
        driver,
        segments,
        retention,
        roster,
        runtime,
    };
    spawn_thread("audit", move || archiver.serve())
}

impl AuditArchiver {
    fn serve(&self) {
        let sweep_interval = self
            .retention
            .unwrap_or(SWEEP_INTERVAL)
            .min(SWEEP_INTERVAL)
            .as_std();
        let mut open = None;
        let mut next_sweep = Instant::now();
        let mut was_healthy = true;
        loop {
            std::thread::sleep(INTERVAL);
            if !self.is_leader() {
                continue;
            }

            let mut result = self.store_backlog(&mut open);
            if next_sweep <= Instant::now() {
                // Start a new segment. A segment expires with its newest record, so one that kept
                // growing would keep its oldest records past the retention.
                open = None;
                next_sweep = Instant::now() + sweep_interval;
                let expired = self.expire();
                result = result.and(expired);
            }

            // Warn once per outage, not on every attempt.
            if was_healthy && let Err(error) = &result {
                tracing::warn!("cannot update the audit log in the store; will retry: {error}");
            }
            was_healthy = result.is_ok();
        }
    }

    fn is_leader(&self) -> bool {
        self.roster
            .as_ref()
            .is_none_or(|roster| roster.leader() == LeaderLocation::Local)
    }

    /// Moves all records from the replicated state to the store.
    fn store_backlog(&self, open: &mut Option<OpenSegment>) -> Result<(), Error> {
        let (mut position, backlog) = self.driver.monotonic().read(|state| {
            (
                state.audit().start(),
                Vec::from_iter(state.audit().records().cloned()),
            )
        })?;
        for chunk in backlog.chunks(SEGMENT_RECORDS) {
            *open = self.store_segment(open.take(), chunk)?;
            position += chunk.len() as u64;
            self.driver
                .propose_durably(&Command::AuditStored { position })?;
        }
        Ok(())
    }

    /// Replaces the open segment, if any, by one that also has the `added` records. Returns the new
    /// segment if it stays open.
    fn store_segment(
        &self,
        open: Option<OpenSegment>,
        added: &[Arc<AuditRecord>],
    ) -> Result<Option<OpenSegment>, Error> {
        let (replaced, mut records) = match open {
            Some(segment) => (Some(segment.name), segment.records),
            None => (None, Vec::new()),
        };
        records.extend(added.iter().map(|record| AuditRecord::clone(record)));
        let name = self.runtime.block_on(self.segments.put(&records))?;

        if let Some(replaced) = replaced
            && let Err(error) = self.runtime.block_on(self.segments.remove(replaced))
        {
            // The store may forbid deletions. Close the new segment, or each further replacement
            // would leave another copy of its records.
            tracing::debug!("cannot remove a replaced audit segment: {error}");
            return Ok(None);
        }
        let has_room = records.len() < SEGMENT_RECORDS;
        Ok(has_room.then_some(OpenSegment { name, records }))
    }

    fn expire(&self) -> Result<(), Error> {
        // Use the majority's time: a single clock that is ahead would expire everything.
        let now = self
            .roster
            .as_deref()
            .map_or_else(|| Some(clock::wall()), Roster::quorum_time);
        let Some((now, retention)) = now.zip(self.retention) else {
            return Ok(());
        };
        self.runtime
            .block_on(self.segments.expire(now.minus(retention)))
    }
}
