//! Tests of lists that are longer than one read.
#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicUsize, Ordering};

use dagmar_fixtures::submissions::{stubs, submission};
use dagmar_raft_io::handle::{DriverHandle, DriverInput};
use dagmar_run_log::Submission;
use dagmar_types::graph::Graph;

use super::*;
use crate::engine::live_runs::testing::{NoLogs, apply};

const RUN_COUNT: usize = 2 * ROWS_PER_READ + 10;

/// A coordinator that has many runs, never archives them, and counts the reads of its state.
fn with_many_runs(reads: Arc<AtomicUsize>) -> LiveRuns {
    let (handle, inputs) = DriverHandle::new();
    std::thread::spawn(move || {
        let mut state = State::new();
        for input in inputs {
            match input {
                DriverInput::Propose(proposals) => {
                    for proposal in proposals {
                        let reply = apply(&mut state, proposal.command);
                        proposal.reply_to.unwrap().send(reply).unwrap();
                    }
                }
                DriverInput::Read(read, _) => {
                    reads.fetch_add(1, Ordering::SeqCst);
                    read(&state, LeaderView::default());
                }
                _ => {}
            }
        }
    });

    let live = LiveRuns::new(handle, Arc::new(NoLogs));
    for number in 0..RUN_COUNT {
        let graph = Graph {
            name: ["a", "a.yaml", "b"][number % 3].into(),
            ..stubs(&["step"])
        };
        let tagged = Submission {
            tag: format!("tag{}", number % 200),
            ..submission(&format!("r{number}"), number as u128 + 1, graph)
        };
        live.submit(tagged).unwrap();
    }
    live
}

#[test]
fn a_list_in_parts_equals_a_scan_of_all_runs() {
    let live = with_many_runs(Arc::default());
    let all = live.list().unwrap();
    assert_eq!(all.len(), RUN_COUNT);

    let middle = SortKey::of(&all[RUN_COUNT / 2]);
    for (pipeline, match_file_names) in [("", false), ("a", false), ("a", true), ("c", true)] {
        for tag in ["", "tag7"] {
            let query = ListRunsQuery {
                pipeline: pipeline.into(),
                match_file_names,
                tag: tag.into(),
                ..ListRunsQuery::default()
            };
            for (before, limit) in [(None, 2), (None, RUN_COUNT), (Some(&middle), ROWS_PER_READ)] {
                assert_eq!(
                    live.newest(&query, before, limit).unwrap(),
                    all.newest(&query, before, limit).unwrap(),
                    "{query:?}"
                );
            }
        }
    }
}

#[test]
fn a_page_takes_one_read_and_a_long_list_several() {
    let reads = Arc::new(AtomicUsize::new(0));
    let live = with_many_runs(reads.clone());
    let reads_for = |statuses: Vec<RunStatus>, limit: usize| {
        let query = ListRunsQuery {
            statuses,
            ..ListRunsQuery::default()
        };
        reads.store(0, Ordering::SeqCst);
        live.newest(&query, None, limit).unwrap();
        reads.load(Ordering::SeqCst)
    };
    assert_eq!(reads_for(Vec::new(), 50), 1);
    assert_eq!(reads_for(vec![RunStatus::Failed], 50), 1);
    assert_eq!(reads_for(Vec::new(), RUN_COUNT), 3);
}
