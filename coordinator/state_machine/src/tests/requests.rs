//! Submitting and cancelling: names, repeats, staging and refusals.

use dagmar_run_log::RunStatus;
use dagmar_scheduler::command::{HistoryLookup, SubmitRun};
use dagmar_scheduler::query::WaitReason;
use dagmar_state_types::effect::Effect;
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph;
use dagmar_types::ids::{Digest, HistoryPosition, RequestId, RunId, RunNo};
use dagmar_types::limits::{REQUEST_DEDUP_TTL, STAGE_CHUNK_BYTES};
use dagmar_types::namespace::Namespace;

use super::builder::{Step, graph, stub, task};
use super::harness::Harness;
use super::random::{Rng, seeds};
use crate::command::Command;

/// More steps than one entry's units, and more bytes than one chunk.
fn many_steps() -> Vec<Step> {
    let name = |number| format!("a-step-with-quite-a-long-name-{number:020}");
    (0..6_000).map(|number: u32| stub(&name(number))).collect()
}

fn submitted(run: &str, number: u64) -> Reply {
    Reply::Submitted {
        run: RunId::new(run),
        number: RunNo(number),
    }
}

#[test]
fn a_repeated_request_gets_the_original_reply_for_a_day() {
    let mut harness = Harness::new(1);
    let one = harness.submission("one", &graph(&[task("a")]), &[]);
    assert_eq!(
        harness.apply(vec![Command::Submit(one.clone())]),
        [submitted("one", 1)]
    );
    assert_eq!(
        harness.apply(vec![Command::Submit(one.clone())]),
        [submitted("one", 1)]
    );

    let mut other = one.clone();
    other.run = RunId::new("two");
    let reused = Reply::Refused(Refusal::RequestReused);
    assert_eq!(harness.apply(vec![Command::Submit(other)]), [reused]);

    harness.time += REQUEST_DEDUP_TTL.0;
    let taken = Reply::Refused(Refusal::RunIdTaken {
        run: RunId::new("one"),
    });
    assert_eq!(harness.apply(vec![Command::Submit(one)]), [taken]);
}

#[test]
fn a_generated_name_that_is_taken_gets_a_suffix() {
    let mut harness = Harness::new(1);
    let mut names = Vec::new();
    for _ in 0..3 {
        let mut submit = harness.submission("calm-otter", &graph(&[stub("a")]), &[]);
        submit.is_generated_id = true;
        names.extend(harness.apply(vec![Command::Submit(submit)]));
    }
    let expected = [("calm-otter", 1), ("calm-otter-2", 2), ("calm-otter-3", 3)];
    assert_eq!(
        names,
        expected.map(|(name, number)| submitted(name, number))
    );
}

#[test]
fn a_large_graph_is_staged_in_chunks() {
    let steps = many_steps();
    let built = graph(&steps);
    let bytes = graph::encode(&built);
    let digest = Digest::of(&bytes);
    assert!(bytes.len() > 2 * STAGE_CHUNK_BYTES);

    let mut harness = Harness::new(1);
    let mut submit = harness.submission("large", &built, &[]);
    submit.graph = Payload::Staged(digest);
    let refused = Reply::Refused(Refusal::NotStaged);
    assert_eq!(
        harness.apply(vec![Command::Submit(submit.clone())]),
        [refused]
    );

    for (number, chunk) in bytes.chunks(STAGE_CHUNK_BYTES).enumerate() {
        let offset = (number * STAGE_CHUNK_BYTES) as u64;
        let part = StagedPart::Graph;
        let total = bytes.len() as u64;
        let stage = Command::Stage {
            namespace: Namespace::DEFAULT,
            chunk: StagedChunk {
                part,
                digest,
                offset,
                total,
                bytes: chunk.to_vec(),
            },
        };

        // Every chunk is sent twice, as after a lost answer.
        assert_eq!(
            harness.apply(vec![stage.clone(), stage]),
            [Reply::Done, Reply::Done]
        );
    }

    assert_eq!(
        harness.apply(vec![Command::Submit(submit)]),
        [submitted("large", 1)]
    );

    harness.settle();
    assert_eq!(harness.ended.get(&RunNo(1)), Some(&RunStatus::Succeeded));
}

/// A frozen copy may keep a graph alive on one replica only, so that must make no difference.
#[test]
fn validation_of_a_staged_graph_ignores_cached_graphs() {
    let built = graph(&[stub("a")]);
    let valid = graph::encode(&built);
    let digest = Digest::of(&valid);
    let total = valid.len() as u64;
    let submit_staged = |bytes: &[u8], is_in_memory: bool| {
        let mut harness = Harness::new(1);
        let run = harness.submit(&built, &[]);
        let held = is_in_memory.then(|| harness.state.freeze());
        harness.apply(vec![Command::Archived {
            namespace: Namespace::DEFAULT,
            runs: vec![run],
        }]);
        let part = StagedPart::Graph;
        let bytes = bytes.to_vec();
        harness.apply(vec![Command::Stage {
            namespace: Namespace::DEFAULT,
            chunk: StagedChunk {
                part,
                digest,
                offset: 0,
                total,
                bytes,
            },
        }]);
        harness.settle();
        let mut submit = harness.submission("again", &built, &[]);
        submit.graph = Payload::Staged(digest);
        let replies = harness.apply(vec![Command::Submit(submit)]);
        drop(held);
        replies
    };

    let refused = Reply::Refused(Refusal::NotStaged);
    for is_in_memory in [false, true] {
        assert_eq!(
            submit_staged(&valid, is_in_memory),
            [submitted("again", 2)],
            "held: {is_in_memory}"
        );

        let other = graph::encode(&graph(&[stub("b")]));
        assert_eq!(
            submit_staged(&other, is_in_memory),
            std::slice::from_ref(&refused),
            "held: {is_in_memory}"
        );

        let garbage_replies = submit_staged(&vec![0xff; valid.len()], is_in_memory);
        let is_invalid = matches!(
            garbage_replies[..],
            [Reply::Refused(Refusal::InvalidGraph { .. })]
        );
        assert!(is_invalid, "held: {is_in_memory}: {garbage_replies:?}");
    }
}

#[test]
fn an_abandoned_upload_can_be_restarted() {
    let built = graph(&[stub("a").next("b"), stub("b")]);
    let bytes = graph::encode(&built);
    let digest = Digest::of(&bytes);
    let total = bytes.len() as u64;
    let mut harness = Harness::new(1);
    let stage = |from: usize, to: usize| {
        let part = StagedPart::Graph;
        let offset = from as u64;
        Command::Stage {
            namespace: Namespace::DEFAULT,
            chunk: StagedChunk {
                part,
                digest,
                offset,
                total,
                bytes: bytes[from..to].to_vec(),
            },
        }
    };

    assert_eq!(harness.apply(vec![stage(0, 7)]), [Reply::Done]);
    let gap = Reply::Refused(Refusal::NotStaged);
    assert_eq!(harness.apply(vec![stage(8, bytes.len())]), [gap]);

    let rest = vec![stage(0, 20), stage(20, bytes.len())];
    assert_eq!(harness.apply(rest), [Reply::Done, Reply::Done]);
    let mut submit = harness.submission("staged", &built, &[]);
    submit.graph = Payload::Staged(digest);
    assert_eq!(
        harness.apply(vec![Command::Submit(submit)]),
        [submitted("staged", 1)]
    );
}

#[test]
fn a_large_run_does_not_delay_a_small_one() {
    let steps = many_steps();
    let mut harness = Harness::new(1);
    let large = harness.submission("large", &graph(&steps), &[]);
    let small = harness.submission("small", &graph(&[stub("a").next("b"), task("b")]), &[]);
    harness.apply(vec![Command::Submit(large), Command::Submit(small)]);
    assert_eq!(
        harness.running_paths(),
        ["b"],
        "the hop of the small one is in the same entry"
    );
    assert!(harness.state.has_agenda());
}

#[test]
fn a_batch_of_a_deposed_leader_is_dropped() {
    let mut harness = Harness::new(1);
    let submit = harness.submission("one", &graph(&[task("a")]), &[]);
    let position = crate::command::LogPosition {
        index: dagmar_types::ids::LogIndex(harness.state.last_applied().0 + 1),
        term: dagmar_types::ids::Term(2),
    };
    let batch = crate::command::CommandBatch {
        term: dagmar_types::ids::Term(1),
        at: dagmar_types::time::LogTime(99),
        wall: dagmar_types::time::WallTime(0),
        commands: vec![Command::Submit(submit)],
    };
    harness.state.apply(position, batch, &mut harness.applied);
    assert_eq!(harness.applied.replies, [Reply::Dropped]);
    assert_eq!(harness.state.log_time().0, 0);
    assert_eq!(harness.state.runs().count(), 0);
}

#[test]
fn an_archived_run_leaves_its_summary() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&graph(&[task("a")]), &[]);
    let id = RunId::new("run-1");
    harness.apply(vec![Command::Archived {
        namespace: Namespace::DEFAULT,
        runs: vec![run],
    }]);
    assert!(harness.state.run(run).is_some(), "it has not ended");

    harness.succeed("a", &[]);
    let archive = Effect::Archive { run };
    assert!(harness.applied.effects.contains(&archive));

    harness.apply(vec![Command::leader_up()]);
    assert!(
        harness.applied.effects.contains(&archive),
        "a new leader repeats the effect"
    );
    assert_eq!(
        harness.apply(vec![Command::Archived {
            namespace: Namespace::DEFAULT,
            runs: vec![run]
        }]),
        [Reply::Created(2)]
    );
    assert!(harness.state.run(run).is_none());

    let summary = harness
        .state
        .within_default()
        .find_summary(&id)
        .expect("a summary stays");
    assert_eq!(summary.status, RunStatus::Succeeded);

    let cancel = Command::Cancel {
        namespace: Namespace::DEFAULT,
        request: RequestId(99),
        run: id.clone(),
        reason: "".into(),
    };
    let ended = Refusal::RunEnded {
        run: id,
        status: RunStatus::Succeeded,
    };
    assert_eq!(harness.apply(vec![cancel]), [Reply::Refused(ended)]);
}

/// A state that keeps two summaries and three responses, after `run-1` to `run-4` were archived.
fn after_four_archived_runs() -> Harness {
    let mut harness = Harness::new(1);
    let ruleset = Ruleset {
        archived_summaries: 2,
        request_dedup_count: 3,
        ..Ruleset::current()
    };
    harness.apply(vec![Command::LeaderUp(Box::new(ruleset))]);
    for _ in 0..4 {
        let run = harness.submit(&graph(&[stub("a")]), &[]);
        harness.apply(vec![Command::Archived {
            namespace: Namespace::DEFAULT,
            runs: vec![run],
        }]);
    }
    harness
}

#[test]
fn the_state_remembers_a_bounded_number_of_runs_and_requests() {
    let state = after_four_archived_runs().state;
    let has_summary = |number| {
        state
            .within_default()
            .find_summary(&RunId::new(&format!("run-{number}")))
            .is_some()
    };
    assert_eq!([1, 2, 3, 4].map(has_summary), [false, false, true, true]);
    assert_eq!(state.runs.by_id[&Namespace::DEFAULT].len(), 2);
    assert_eq!(state.requests.logs[&Namespace::DEFAULT].rows.len(), 3);
}

#[test]
fn the_lookup_and_the_summaries_together_keep_ids_unique() {
    let mut harness = after_four_archived_runs();
    let mut submit = |id: &str, position, run| {
        let submit = harness.submission(id, &graph(&[stub("a")]), &[]);
        let history = HistoryLookup {
            position: HistoryPosition(position),
            run,
            last_suffix: 0,
        };
        harness
            .apply(vec![Command::Submit(SubmitRun { history, ..submit })])
            .remove(0)
    };

    let taken = |id| {
        Reply::Refused(Refusal::RunIdTaken {
            run: RunId::new(id),
        })
    };

    let archived = Some((RunStatus::Succeeded, Default::default()));
    assert_eq!(
        submit("run-2", 1, None),
        Reply::Refused(Refusal::StaleHistory)
    );
    assert_eq!(submit("run-2", 2, archived), taken("run-2"));
    assert_eq!(
        submit("run-3", 2, None),
        taken("run-3"),
        "the proposer has not seen it yet"
    );
    assert_eq!(submit("new", 2, None), submitted("new", 5));
}

/// What an index that has the first `position` of these batches of runs says about an id.
fn lookup(batches: &[Vec<RunId>], position: usize, id: &str) -> HistoryLookup {
    let known = || batches[..position].iter().flatten().map(RunId::as_str);
    let suffix = |run: &str| run.strip_prefix(id)?.strip_prefix('-')?.parse().ok();
    HistoryLookup {
        position: HistoryPosition(position as u64),
        run: known()
            .any(|run| run == id)
            .then(|| (RunStatus::Succeeded, Default::default())),
        last_suffix: known().filter_map(suffix).max().unwrap_or(0),
    }
}

#[test]
fn ids_stay_unique_however_far_behind_the_proposers_are() {
    for seed in 0..seeds() {
        let mut harness = Harness::new(1);
        let mut rng = Rng(seed << 32);
        let archived_summaries = 1 + rng.below(5) as u32;
        let ruleset = Ruleset {
            archived_summaries,
            ..Ruleset::current()
        };
        harness.apply(vec![Command::LeaderUp(Box::new(ruleset))]);
        let mut batches = Vec::new();
        let mut ended = Vec::new();
        let mut taken = SortedSet::new();
        for _ in 0..100 {
            if rng.chance(30) {
                let (runs, ids) = ended
                    .drain(..ended.len().min(rng.below(4) as usize))
                    .unzip();
                harness.apply(vec![Command::Archived {
                    namespace: Namespace::DEFAULT,
                    runs,
                }]);
                batches.push(ids);
                continue;
            }

            let id = if rng.chance(50) {
                "a".to_owned()
            } else {
                format!("a-{}", rng.below(40))
            };

            let position = batches.len().saturating_sub(rng.below(4) as usize);
            let history = lookup(&batches, position, &id);
            let is_generated_id = rng.chance(50);
            let submit = harness.submission(&id, &graph(&[stub("a")]), &[]);
            let submit = Command::Submit(SubmitRun {
                history,
                is_generated_id,
                ..submit
            });
            match harness.apply(vec![submit]).remove(0) {
                Reply::Submitted { run, number } => {
                    assert!(
                        taken.insert(run.clone()),
                        "seed {seed}: two runs have the id {run}"
                    );
                    ended.push((number, run));
                }
                Reply::Refused(Refusal::RunIdTaken { run }) => {
                    assert!(
                        !is_generated_id && taken.contains(&run),
                        "seed {seed}: {run}"
                    );
                }
                Reply::Refused(Refusal::StaleHistory) => {
                    assert!(
                        position < batches.len(),
                        "seed {seed}: a current index was refused"
                    );
                }
                reply => panic!("seed {seed}: {reply:?}"),
            }
        }
    }
}

#[test]
fn a_stale_submission_is_repeated_under_its_request_id() {
    let mut harness = after_four_archived_runs();
    let mut submit = harness.submission("run-1", &graph(&[stub("a")]), &[]);
    submit.is_generated_id = true;
    submit.history = HistoryLookup::default();
    let stale = harness.apply(vec![Command::Submit(submit.clone())]);
    assert_eq!(stale, [Reply::Refused(Refusal::StaleHistory)]);

    let run = Some((RunStatus::Succeeded, Default::default()));
    submit.history = HistoryLookup {
        position: HistoryPosition(4),
        run,
        last_suffix: 7,
    };
    assert_eq!(
        harness.apply(vec![Command::Submit(submit.clone())]),
        [submitted("run-1-8", 5)]
    );

    // The reply was lost, and the run has been archived since.
    submit.history.last_suffix = 8;
    assert_eq!(
        harness.apply(vec![Command::Submit(submit)]),
        [submitted("run-1-8", 5)]
    );
}

#[test]
fn nothing_starts_while_a_run_is_paused() {
    let built = graph(&[task("a").next("b"), task("b"), task("c").cpus(2_000)]);
    let mut harness = Harness::new(2);
    let run = harness.submit(&built, &[]);
    let other = harness.submit(&graph(&[task("x").cpus(2_000)]), &[]);
    assert_eq!(harness.running_paths(), ["a"]);

    harness.pause(run, Some("anna"));
    let record = harness.state.run(run).expect("it is live").record();
    assert_eq!(record.state(), dagmar_run_log::RunState::Paused);
    assert_eq!(record.reason, "paused by anna");
    assert_eq!(
        harness.wait_reasons(run, None)[0],
        WaitReason::RunPaused { by: "anna".into() }
    );

    harness.succeed("a", &[]);
    assert_eq!(harness.running_paths(), ["x"], "another run continues");
    harness.succeed("x", &[]);
    assert!(harness.ended.contains_key(&other) && harness.running_paths().is_empty());

    harness.pause(run, None);
    assert!(!harness.running_paths().is_empty(), "the run resumes");
    harness.pause(run, Some(""));
    harness.cancel(run);
    harness.run_to_end(&[], &[]);
    assert_eq!(
        harness.ended[&run],
        RunStatus::Cancelled,
        "a cancel needs no resume"
    );
}
