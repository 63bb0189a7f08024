//! Upgrades: a log is replayed with its own rule set, whichever build reads it.

use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::graph;
use dagmar_types::ids::Digest;
use dagmar_types::namespace::Namespace;
use dagmar_types::rule_level::{LEVEL, TEST_LEVEL};

use super::builder::{graph, stub, task};
use super::harness::{Harness, WORKER, hello};
use super::leases::ready;
use crate::command::Command;

#[test]
fn grants_follow_the_rule_set_of_the_log() {
    let granted = |ahead: u32| {
        let mut harness = Harness::new(1);
        let other_build = Ruleset {
            prefetch_leases: ahead,
            ..Ruleset::current()
        };
        harness.apply(vec![
            Command::LeaderUp(Box::new(other_build)),
            ready(WORKER, 1, 2),
        ]);
        let steps: Vec<_> = (0..9).map(|number| task(&format!("t{number}"))).collect();
        harness.submit(&graph(&steps), &[]);
        harness.succeed("t0", &[]);
        harness.running_paths().len()
    };
    assert_eq!(
        (granted(1), granted(4)),
        (2, 5),
        "one runs, the others are prefetched"
    );
}

#[test]
fn an_unknown_rule_set_is_refused() {
    let current = Ruleset::current();
    assert_eq!(
        Ruleset::from_overrides(LEVEL, &current.overrides()),
        Some(current)
    );
    assert_eq!(Ruleset::from_overrides(12, &[]), Some(Ruleset::baseline()));
    assert_eq!(
        Ruleset::from_overrides(LEVEL + 1, &[]),
        None,
        "a newer level"
    );
    assert_eq!(
        Ruleset::from_overrides(LEVEL, &[(250, 1)]),
        None,
        "an unknown constant"
    );
    assert_eq!(
        Ruleset::from_overrides(LEVEL, &[(1, 0)]),
        None,
        "a divisor of zero"
    );
}

/// An older build cannot decode the new key. A newer one must refuse it at the same entry.
#[test]
fn a_graph_with_a_new_key_needs_the_level_that_supports_it() {
    let mut built = graph(&[task("a")]);
    built.tasks[0].mutex = Some(graph::TEST_LEVEL_MUTEX.to_owned());
    built.tasks[0].guarantees.exclusive = true;
    let bytes = graph::encode(&built);
    let name = graph::TEST_LEVEL_MUTEX.as_bytes();
    let text = bytes
        .windows(name.len())
        .position(|window| window == name)
        .expect("the name is there");

    // Changes the wire type in the field's tag, so that the task cannot be decoded.
    let tag = if bytes[text - 3] >= 0x80 {
        text - 3
    } else {
        text - 2
    };

    let mut unknown = bytes.clone();
    unknown[tag] |= 0x07;
    let many: Vec<_> = (0..6_000)
        .map(|number| stub(&format!("s{number}")))
        .collect();
    let submit_at_level = |level: u32, bytes: &[u8], is_staged: bool| {
        let mut harness = Harness::empty();
        let leader = Command::LeaderUp(Box::new(Ruleset::at_level(level)));
        harness.apply(vec![leader, Command::Hello(hello(WORKER, 1, 1))]);
        let concurrent = harness.submission("beside", &graph(&many), &[]);
        let mut submit = harness.submission("new", &built, &[]);
        submit.graph = Payload::Inline(bytes.to_vec());
        let mut entries = vec![vec![Command::Submit(concurrent)]];
        if is_staged {
            let part = StagedPart::Graph;
            let digest = Digest::of(bytes);
            let total = bytes.len() as u64;
            for (number, chunk) in bytes.chunks(20).enumerate() {
                let offset = number as u64 * 20;
                let bytes = chunk.to_vec();
                entries.push(vec![Command::Stage {
                    namespace: Namespace::DEFAULT,
                    chunk: StagedChunk {
                        part,
                        digest,
                        offset,
                        total,
                        bytes,
                    },
                }]);
            }
            submit.graph = Payload::Staged(digest);
        }

        entries.push(vec![Command::Submit(submit)]);
        let mut effects = Vec::new();
        for entry in entries {
            harness.apply(entry);
            effects.push(harness.applied.effects.clone());
        }
        (harness.applied.replies[0].clone(), effects)
    };

    for is_staged in [false, true] {
        let (new, new_effects) = submit_at_level(LEVEL, &bytes, is_staged);
        let (old, old_effects) = submit_at_level(LEVEL, &unknown, is_staged);
        let Reply::Refused(Refusal::InvalidGraph { reason }) = new else {
            panic!("{new:?}")
        };

        assert!(
            reason.contains("too old to support `dagmar-test-level`"),
            "{reason}"
        );
        assert!(
            matches!(old, Reply::Refused(Refusal::InvalidGraph { .. })),
            "{old:?}"
        );
        assert!(new_effects == old_effects, "staged: {is_staged}");

        let (accepted, _) = submit_at_level(TEST_LEVEL, &bytes, is_staged);
        assert!(matches!(accepted, Reply::Submitted { .. }), "{accepted:?}");
    }
}
