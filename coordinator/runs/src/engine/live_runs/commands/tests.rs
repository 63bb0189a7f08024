//! Tests of submissions whose staged parts are taken by another client, or dropped by a change of
//! leader.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::Bytes;
use dagmar_raft_io::handle::{DriverHandle, DriverInput};
use dagmar_types::graph::{Graph, NodeKind, SectionBuilder, encode};
use dagmar_types::limits::STAGE_CHUNK_BYTES;

use super::*;
use crate::engine::live_runs::testing::{NoLogs, apply};

/// A graph of more than one chunk.
fn large_graph() -> Bytes {
    let mut section = SectionBuilder::default();
    for number in 0..6_000 {
        section.node(
            &format!("a-step-with-quite-a-long-name-{number}"),
            NodeKind::Stub,
            true,
        );
    }

    let graph = Graph {
        name: "large".into(),
        sections: vec![section.finish()],
        ..Graph::default()
    };
    let bytes = encode(&graph.finish());
    assert!(bytes.len() > STAGE_CHUNK_BYTES);
    bytes.into()
}

fn submission(run: &str, request: u128) -> Submission {
    Submission {
        request: RequestId(request),
        run: RunId::new(run),
        is_id_generated: false,
        tag: String::new(),
        graph: large_graph(),
        parameters: Vec::new(),
        context: Default::default(),
    }
}

/// A coordinator without a disk. `intercept` sees each command first, and may reply to it.
fn serve(
    mut intercept: impl FnMut(&mut State, &Command) -> Option<Reply> + Send + 'static,
) -> (LiveRuns, JoinHandle<State>) {
    let (handle, inputs) = DriverHandle::new();
    let live = LiveRuns::new(handle, Arc::new(NoLogs));
    let thread = std::thread::spawn(move || {
        let mut state = State::new();
        while let Ok(DriverInput::Propose(proposals)) = inputs.recv() {
            for proposal in proposals {
                let intercepted = intercept(&mut state, &proposal.command);
                let reply = intercepted.unwrap_or_else(|| apply(&mut state, proposal.command));
                while state.has_agenda() {
                    apply(&mut state, Command::Continue);
                }
                proposal.reply_to.unwrap().send(reply).unwrap();
            }
        }
        state
    });
    (live, thread)
}

/// Submits a graph whose staged parts are taken this many times by a submission of the same graph.
fn submit_with_stolen_parts(times: u128) -> Result<RunId, Error> {
    let mut thefts = 0;
    let (live, thread) = serve(move |state, command| {
        let Command::Submit(submit) = command else {
            return None;
        };
        if thefts < times {
            thefts += 1;
            let request = RequestId(thefts);
            let run = RunId::new(&format!("other-{thefts}"));
            let other = SubmitRun {
                request,
                run,
                ..submit.clone()
            };
            let reply = apply(state, Command::Submit(other));
            assert!(matches!(reply, Reply::Submitted { .. }), "{reply:?}");
        }
        None
    });
    let submitted = live.submit(submission("mine", 1 << 90));
    drop(live);
    let runs = thread.join().unwrap().runs().count() as u128;
    assert_eq!(
        runs,
        times.min(PROPOSAL_ATTEMPTS_MAX.into()) + u128::from(submitted.is_ok())
    );
    submitted
}

#[test]
fn a_graph_consumed_by_another_submission_is_restaged_up_to_a_limit() {
    assert_eq!(submit_with_stolen_parts(1), Ok(RunId::new("mine")));
    assert_eq!(
        submit_with_stolen_parts(u128::from(PROPOSAL_ATTEMPTS_MAX) - 1),
        Ok(RunId::new("mine"))
    );
    assert_eq!(
        submit_with_stolen_parts(u128::from(PROPOSAL_ATTEMPTS_MAX))
            .unwrap_err()
            .code,
        Code::Busy
    );
}

#[test]
fn a_lost_chunk_is_staged_again() {
    let mut chunks = 0;
    let (live, thread) = serve(move |_, command| {
        chunks += u32::from(matches!(command, Command::Stage { .. }));
        (chunks == 1).then_some(Reply::Dropped)
    });
    assert_eq!(live.submit(submission("mine", 1)), Ok(RunId::new("mine")));
    drop(live);
    assert_eq!(thread.join().unwrap().runs().count(), 1);
}

#[test]
fn concurrent_submissions_of_one_graph_are_all_accepted() {
    let (live, thread) = serve(|_, _| None);
    std::thread::scope(|scope| {
        for number in 0..8 {
            let live = live.clone();
            scope.spawn(move || {
                let run = format!("run-{number}");
                assert_eq!(live.submit(submission(&run, number)), Ok(RunId::new(&run)));
            });
        }
    });
    drop(live);
    assert_eq!(thread.join().unwrap().runs().count(), 8);
}
