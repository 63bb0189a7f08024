//! Replay of the changes that a client missed while it was disconnected, from the run log.
//!
//! A client that watches a run reconnects with the last Raft log index that it saw. The changes
//! since then are rebuilt from the records of the steps, so a step that both started and ended in
//! the meantime yields only its end. Live and archived runs both use this.

use dagmar_api::RunLogEntries;
use dagmar_run_log::watch::{AttemptEnd, StepChange, WatchDetail};
use dagmar_run_log::{
    AttemptStatus, FrameRecord, NodeRecord, NodeStatus, RunLogEntry, RunRecord, unfold,
};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::LogIndex;
use dagmar_types::time::WallTime;

/// A replay is sorted in memory, and a short run log can unfold to millions of steps.
const REPLAY_BYTES_MAX: u64 = 64 << 20;
/// What an encoded change takes besides its texts.
const CHANGE_BYTES: u64 = 40;
/// The time of a change without an ended attempt, until `fill_unknown_times` replaces it.
const UNKNOWN_TIME: WallTime = WallTime(0);

/// The latest change of each step that changed after a log index, in order. Steps that a retry
/// keeps count as unchanged. `reserve` is told the encoded size of the replay as it grows.
pub fn missed_changes(
    entries: RunLogEntries,
    detail: WatchDetail,
    after: LogIndex,
    run: &RunRecord,
    reserve: &dyn Fn(u64) -> Result<(), Error>,
) -> Result<Vec<StepChange>, Error> {
    let mut changes = Vec::new();
    let mut last_frame = None;
    let mut bytes = 0;

    // The first log entry of a retry imports all steps that the retry keeps. Start after that
    // entry, or those steps would be reported as having just ended.
    let after = if run.generation > 0 {
        after.max(run.first_index)
    } else {
        after
    };

    for entry in entries {
        unfold::<Error>(entry?, &mut |entry| {
            match entry {
                RunLogEntry::Frame(frame) => last_frame = Some(frame),
                RunLogEntry::Node(node) if is_selected(&node, detail) => {
                    let change = latest_change(&node, last_frame.as_ref())
                        .filter(|change| change.index > after);
                    let Some(change) = change else { return Ok(()) };
                    bytes += encoded_bytes(&change);
                    if bytes > REPLAY_BYTES_MAX {
                        return Err(too_many_changes_error(run));
                    }
                    reserve(bytes)?;
                    changes.push(change);
                }
                RunLogEntry::Node(_) | RunLogEntry::Repeated(_) => {}
            }
            Ok(())
        })?;
    }

    changes.sort_by_key(|change| change.index);
    fill_unknown_times(&mut changes, run.submitted_at);
    Ok(changes)
}

/// Gives each change without a recorded time the time of the previous change.
fn fill_unknown_times(changes: &mut [StepChange], submitted_at: WallTime) {
    let mut previous = submitted_at;
    for change in changes {
        if change.at == UNKNOWN_TIME {
            change.at = previous;
        }
        previous = change.at;
    }
}

fn encoded_bytes(change: &StepChange) -> u64 {
    let last_line = change.ended.as_ref().map_or(0, |end| end.last_line.len());
    CHANGE_BYTES + (change.path.len() + change.reason.len() + change.item.len() + last_line) as u64
}

fn too_many_changes_error(run: &RunRecord) -> Error {
    let id = &run.run_id;
    let limit = REPLAY_BYTES_MAX >> 20;
    let message = format!("the missed changes of run {id} exceed the limit of {limit} MiB");
    Error::new(Code::Usage, message).with_help(format!("dagmar wait {id}"))
}

fn is_selected(node: &NodeRecord, detail: WatchDetail) -> bool {
    // `Steps` reports the end of each top-level step, but of nested steps, such as those in the
    // items of a map, only the unsuccessful ones.
    let is_at_root = !node.path.contains('.');
    match detail {
        WatchDetail::AllChanges => !matches!(node.status, NodeStatus::Waiting | NodeStatus::Ready),
        WatchDetail::Steps if is_at_root => node.status.has_ended(),
        WatchDetail::Steps => node.status.has_ended() && node.status != NodeStatus::Succeeded,
    }
}

fn latest_change(node: &NodeRecord, last_frame: Option<&FrameRecord>) -> Option<StepChange> {
    let last = node.deciding_attempt();
    let ended = last
        .filter(|last| last.status != AttemptStatus::Running)
        .and_then(|last| attempt_end(node, last.number));
    // A failure names the map item that it belongs to. The frame is merely the last one that was
    // read, so check that it is the parent of this step.
    let is_parent = |frame: &&FrameRecord| {
        node.path
            .rsplit_once('.')
            .is_some_and(|(path, _)| path == &*frame.path)
    };

    let item = match node.status {
        NodeStatus::Failed => last_frame.filter(is_parent),
        _ => None,
    };
    Some(StepChange {
        at: ended.as_ref().map_or(UNKNOWN_TIME, |(at, _)| *at),
        path: node.path.clone(),
        status: node.status,
        attempt: node.last_attempt(),
        ended: ended.map(|(_, end)| end),
        reason: node.reason.clone(),
        item: item.map(|frame| frame.label.clone()).unwrap_or_default(),
        index: node
            .end_index
            .or_else(|| last.map(|last| last.grant_index))?,
    })
}

/// When and how attempt `number` of a step ended. None if it has not ended.
pub fn attempt_end(record: &NodeRecord, number: u32) -> Option<(WallTime, AttemptEnd)> {
    let attempt = record.attempts.iter().rfind(|candidate| {
        candidate.number == number && candidate.status != AttemptStatus::Running
    })?;
    let end = AttemptEnd {
        number,
        status: attempt.status,
        reason: attempt.reason,
        duration: attempt.duration,
        last_line: attempt.error_line().into(),
        is_cached: number == record.last_attempt() && record.metadata.is_cache_hit(),
    };
    Some((attempt.started_at.plus(attempt.duration), end))
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::{node, record};

    use super::*;

    #[test]
    fn only_later_changes_are_replayed_in_order() {
        let ended = |path: &str, status, index| {
            let ended = Some(LogIndex(index));
            Ok(RunLogEntry::Node(NodeRecord {
                end_index: ended,
                ..node(path, status)
            }))
        };

        let first_index = LogIndex(2);
        let run = RunRecord {
            submitted_at: WallTime(5),
            generation: 1,
            first_index,
            ..record()
        };
        let replayed = |detail, after| {
            let entries = vec![
                ended("late", NodeStatus::Succeeded, 9),
                ended("early", NodeStatus::Succeeded, 3),
                ended("kept by a retry", NodeStatus::Succeeded, 2),
                ended("map.0.fine", NodeStatus::Succeeded, 8),
                ended("map.1.bad", NodeStatus::Failed, 7),
                ended("waits", NodeStatus::Waiting, 9),
            ];
            let entries = Box::new(entries.into_iter());
            let changes =
                missed_changes(entries, detail, LogIndex(after), &run, &|_| Ok(())).unwrap();
            assert!(changes.iter().all(|change| change.at == WallTime(5)));

            changes
                .iter()
                .map(|change| change.path.to_string())
                .collect::<Vec<_>>()
        };

        assert_eq!(replayed(WatchDetail::Steps, 3), ["map.1.bad", "late"]);
        assert_eq!(replayed(WatchDetail::Steps, 9), [""; 0]);
        assert_eq!(
            replayed(WatchDetail::AllChanges, 0),
            ["early", "map.1.bad", "map.0.fine", "late"]
        );
    }

    #[test]
    fn a_replay_is_counted_and_bounded() {
        let replay = |reserve: &dyn Fn(u64) -> Result<(), Error>| {
            let step = node(&"s".repeat(1 << 20), NodeStatus::Succeeded);
            let step = NodeRecord {
                end_index: Some(LogIndex(9)),
                ..step
            };
            let entries = Box::new(std::iter::repeat_n(RunLogEntry::Node(step), 100).map(Ok));
            missed_changes(entries, WatchDetail::Steps, LogIndex(0), &record(), reserve)
        };

        assert_eq!(replay(&|_| Ok(())).unwrap_err().code, Code::Usage);
        assert_eq!(
            replay(&|_| Err(Error::new(Code::Busy, "busy")))
                .unwrap_err()
                .code,
            Code::Busy
        );
    }
}
