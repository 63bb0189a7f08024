//! Ranks of a step with `nodes` that wait for each other.

use dagmar_types::lease::{Barrier, BarrierNotice};

use super::*;

fn notice(barrier: Barrier) -> BarrierNotice {
    BarrierNotice {
        fence: Fence(1),
        barrier,
        address: None,
        checkpoint: None,
    }
}

fn waiting_at(barrier: Barrier) -> Harness {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![process(1, "train", 1_000)]));
    harness.feed(AgentInput::AtBarrier(notice(barrier)));
    harness.assert_actions("runs 1, at barrier 1");
    harness
}

#[test]
fn a_barrier_is_reported_on_each_stream_until_it_opens() {
    let mut harness = waiting_at(Barrier::End);
    harness.message_count(ToWorker::PassBarrier(notice(Barrier::Start)));
    harness.assert_actions("");

    harness.connect(None);
    harness.actions.clear();
    harness.respond_to_hello(&[]);
    harness.assert_actions("at barrier 1, beat");

    harness.message_count(ToWorker::PassBarrier(notice(Barrier::End)));
    harness.message_count(ToWorker::PassBarrier(notice(Barrier::End)));
    harness.assert_actions("passes barrier 1");
}

#[test]
fn a_stale_worker_gives_up_a_waiting_rank() {
    let mut harness = waiting_at(Barrier::Start);
    harness.message_count(ToWorker::Stale);
    harness.assert_actions("stops 1 NotLeased");
}
