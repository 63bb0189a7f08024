//! Submitting and cancelling: names, repeats, staging and refusals.

use dagmar_common::graph;
use dagmar_common::ids::{Digest, RequestId, RunId, RunNo};
use dagmar_common::limits::{REQUEST_DEDUP_TTL, STAGE_CHUNK_BYTES};
use dagmar_common::record::RunStatus;

use super::builder::{Step, graph as draw, stub, task};
use super::world::World;
use crate::ask::Reason;
use crate::command::{Command, Payload, StagedPart};
use crate::effect::{Effect, Refusal, Reply};

/// More steps than one entry's units, and more bytes than one chunk.
fn many() -> Vec<Step> {
    let name = |number| format!("a-step-with-quite-a-long-name-{number:020}");
    (0..6_000).map(|number: u32| stub(&name(number))).collect()
}

fn submitted(run: &str, number: u64) -> Reply {
    Reply::Submitted { run: RunId::new(run), number: RunNo(number) }
}

#[test]
fn a_repeated_request_gets_the_original_reply_for_a_day() {
    let mut world = World::new(1);
    let one = world.submission("one", &draw(&[task("a")]), &[]);
    assert_eq!(world.apply(vec![Command::Submit(one.clone())]), [submitted("one", 1)]);
    assert_eq!(world.apply(vec![Command::Submit(one.clone())]), [submitted("one", 1)]);
    let mut other = one.clone();
    other.run = RunId::new("two");
    let reused = Reply::Refused(Refusal::RequestReused);
    assert_eq!(world.apply(vec![Command::Submit(other)]), [reused]);
    world.time += REQUEST_DEDUP_TTL.0;
    let taken = Reply::Refused(Refusal::RunIdTaken { run: RunId::new("one") });
    assert_eq!(world.apply(vec![Command::Submit(one)]), [taken]);
}

#[test]
fn a_generated_name_that_is_taken_gets_a_suffix() {
    let mut world = World::new(1);
    let mut names = Vec::new();
    for _ in 0..3 {
        let mut submit = world.submission("calm-otter", &draw(&[stub("a")]), &[]);
        submit.generated = true;
        names.extend(world.apply(vec![Command::Submit(submit)]));
    }
    let expected = [("calm-otter", 1), ("calm-otter-2", 2), ("calm-otter-3", 3)];
    assert_eq!(names, expected.map(|(name, number)| submitted(name, number)));
}

#[test]
fn a_large_graph_is_staged_in_chunks() {
    let steps = many();
    let drawn = draw(&steps);
    let bytes = graph::encode(&drawn);
    let digest = Digest::of(&bytes);
    assert!(bytes.len() > 2 * STAGE_CHUNK_BYTES);
    let mut world = World::new(1);
    let mut submit = world.submission("large", &drawn, &[]);
    submit.graph = Payload::Staged(digest);
    let refused = Reply::Refused(Refusal::NotStaged);
    assert_eq!(world.apply(vec![Command::Submit(submit.clone())]), [refused]);
    for (number, chunk) in bytes.chunks(STAGE_CHUNK_BYTES).enumerate() {
        let offset = (number * STAGE_CHUNK_BYTES) as u64;
        let (part, total) = (StagedPart::Graph, bytes.len() as u64);
        let stage = Command::Stage { part, digest, offset, total, bytes: chunk.to_vec() };
        // Every chunk is sent twice, as after a lost answer.
        assert_eq!(world.apply(vec![stage.clone(), stage]), [Reply::Done, Reply::Done]);
    }
    assert_eq!(world.apply(vec![Command::Submit(submit)]), [submitted("large", 1)]);
    world.settle();
    assert_eq!(world.ended.get(&RunNo(1)), Some(&RunStatus::Succeeded));
}

/// A frozen copy may keep a graph alive on one replica only, so that must make no difference.
#[test]
fn a_staged_graph_is_judged_the_same_whether_or_not_it_is_still_in_memory() {
    let drawn = draw(&[stub("a")]);
    let good = graph::encode(&drawn);
    let (digest, total) = (Digest::of(&good), good.len() as u64);
    let answer = |bytes: &[u8], holds: bool| {
        let mut world = World::new(1);
        let run = world.submit(&drawn, &[]);
        let held = holds.then(|| world.state.freeze());
        world.apply(vec![Command::Archived { run: RunId::new(&format!("run-{run}")) }]);
        let (part, bytes) = (StagedPart::Graph, bytes.to_vec());
        world.apply(vec![Command::Stage { part, digest, offset: 0, total, bytes }]);
        world.settle();
        let mut submit = world.submission("again", &drawn, &[]);
        submit.graph = Payload::Staged(digest);
        let replies = world.apply(vec![Command::Submit(submit)]);
        drop(held);
        replies
    };
    let refused = Reply::Refused(Refusal::NotStaged);
    for holds in [false, true] {
        assert_eq!(answer(&good, holds), [submitted("again", 2)], "held: {holds}");
        let other = graph::encode(&draw(&[stub("b")]));
        assert_eq!(answer(&other, holds), std::slice::from_ref(&refused), "held: {holds}");
        let none = answer(&vec![0xff; good.len()], holds);
        let is_bad = matches!(none[..], [Reply::Refused(Refusal::BadGraph { .. })]);
        assert!(is_bad, "held: {holds}: {none:?}");
    }
}

#[test]
fn an_abandoned_upload_can_be_restarted() {
    let drawn = draw(&[stub("a").next("b"), stub("b")]);
    let bytes = graph::encode(&drawn);
    let (digest, total) = (Digest::of(&bytes), bytes.len() as u64);
    let mut world = World::new(1);
    let stage = |from: usize, to: usize| {
        let (part, offset) = (StagedPart::Graph, from as u64);
        Command::Stage { part, digest, offset, total, bytes: bytes[from..to].to_vec() }
    };
    assert_eq!(world.apply(vec![stage(0, 7)]), [Reply::Done]);
    let gap = Reply::Refused(Refusal::NotStaged);
    assert_eq!(world.apply(vec![stage(8, bytes.len())]), [gap]);
    let rest = vec![stage(0, 20), stage(20, bytes.len())];
    assert_eq!(world.apply(rest), [Reply::Done, Reply::Done]);
    let mut submit = world.submission("staged", &drawn, &[]);
    submit.graph = Payload::Staged(digest);
    assert_eq!(world.apply(vec![Command::Submit(submit)]), [submitted("staged", 1)]);
}

#[test]
fn a_million_stubs_delay_another_run_by_no_entry() {
    let steps = many();
    let mut world = World::new(1);
    let large = world.submission("large", &draw(&steps), &[]);
    let small = world.submission("small", &draw(&[stub("a").next("b"), task("b")]), &[]);
    world.apply(vec![Command::Submit(large), Command::Submit(small)]);
    assert_eq!(world.paths(), ["b"], "the hop of the small one is in the same entry");
    assert!(world.state.has_agenda());
}

#[test]
fn a_batch_of_a_deposed_leader_is_dropped_whole() {
    let mut world = World::new(1);
    let submit = world.submission("one", &draw(&[task("a")]), &[]);
    let position = crate::command::Position {
        index: dagmar_common::ids::LogIndex(world.state.last_applied().0 + 1),
        term: dagmar_common::ids::Term(2),
    };
    let batch = crate::command::Batch {
        term: dagmar_common::ids::Term(1),
        at: dagmar_common::time::LogTime(99),
        wall: dagmar_common::time::WallTime(0),
        commands: vec![Command::Submit(submit)],
    };
    world.state.apply(position, batch, &mut world.applied);
    assert_eq!(world.applied.replies, [Reply::Dropped]);
    assert_eq!(world.state.log_time().0, 0);
    assert_eq!(world.state.runs().count(), 0);
}

#[test]
fn an_archived_run_leaves_its_summary() {
    let mut world = World::new(1);
    let run = world.submit(&draw(&[task("a")]), &[]);
    let id = RunId::new("run-1");
    assert_eq!(world.apply(vec![Command::Archived { run: id.clone() }]), [Reply::Dropped]);
    world.succeed("a", &[]);
    let archive = Effect::Archive { run };
    assert!(world.applied.effects.contains(&archive));
    world.apply(vec![Command::leader_up()]);
    assert!(world.applied.effects.contains(&archive), "a new leader is told again");
    assert_eq!(world.apply(vec![Command::Archived { run: id.clone() }]), [Reply::Done]);
    assert!(world.state.run(run).is_none());
    let summary = world.state.find_summary(&id).expect("a summary stays");
    assert_eq!(summary.status, RunStatus::Succeeded);
    let cancel = Command::Cancel { request: RequestId(99), run: id.clone(), reason: "".into() };
    let ended = Refusal::RunEnded { run: id, status: RunStatus::Succeeded };
    assert_eq!(world.apply(vec![cancel]), [Reply::Refused(ended)]);
}

#[test]
fn nothing_starts_while_a_run_is_paused() {
    let graph = draw(&[task("a").next("b"), task("b"), task("c").cpus(2_000)]);
    let mut world = World::new(2);
    let run = world.submit(&graph, &[]);
    let other = world.submit(&draw(&[task("x").cpus(2_000)]), &[]);
    assert_eq!(world.paths(), ["a"]);
    world.pause(run, Some("anna"));
    let record = world.state.run(run).expect("it is live").record();
    assert_eq!(record.state(), dagmar_common::record::RunState::Paused);
    assert_eq!(record.reason, "paused by anna");
    assert_eq!(world.why(run, None)[0], Reason::RunPaused { by: "anna".into() });
    world.succeed("a", &[]);
    assert_eq!(world.paths(), ["x"], "another run goes on");
    world.succeed("x", &[]);
    assert!(world.ended.contains_key(&other) && world.paths().is_empty());
    world.pause(run, None);
    assert!(!world.paths().is_empty(), "it goes on");
    world.pause(run, Some(""));
    world.cancel(run);
    world.play(&[], &[]);
    assert_eq!(world.ended[&run], RunStatus::Cancelled, "a cancel needs no resume");
}
