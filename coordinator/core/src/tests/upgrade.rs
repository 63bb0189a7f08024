//! Upgrades: a log is replayed with its own rule set, whichever build reads it.

use dagmar_common::graph;
use dagmar_common::ids::Digest;
use dagmar_common::level::{LEVEL, TEST_LEVEL};

use crate::command::{Command, Payload, StagedPart};
use crate::effect::{Refusal, Reply};
use crate::ruleset::Ruleset;

use super::builder::{graph as draw, stub, task};
use super::leases::ready;
use super::world::{WORKER, World, hello};

#[test]
fn grants_follow_the_rule_set_of_the_log() {
    let granted = |ahead: u32| {
        let mut world = World::new(1);
        let other_build = Ruleset { ahead, ..Ruleset::current() };
        world.apply(vec![Command::LeaderUp(Box::new(other_build)), ready(WORKER, 1, 2)]);
        let steps: Vec<_> = (0..9).map(|number| task(&format!("t{number}"))).collect();
        world.submit(&draw(&steps), &[]);
        world.succeed("t0", &[]);
        world.paths().len()
    };
    assert_eq!((granted(1), granted(4)), (2, 5), "one runs, the others are granted ahead");
}

#[test]
fn a_rule_set_that_no_release_wrote_is_refused() {
    let current = Ruleset::current();
    assert_eq!(Ruleset::from_named(LEVEL, &current.named()), Some(current));
    assert_eq!(Ruleset::from_named(1, &[]), Some(Ruleset::baseline()));
    assert_eq!(Ruleset::from_named(LEVEL + 1, &[]), None, "a newer level");
    assert_eq!(Ruleset::from_named(LEVEL, &[(250, 1)]), None, "an unknown constant");
    assert_eq!(Ruleset::from_named(LEVEL, &[(1, 0)]), None, "a divisor of zero");
}

/// An older build cannot decode the new key. A newer one must refuse it at the same entry.
#[test]
fn a_graph_with_a_new_key_needs_the_level_that_supports_it() {
    let mut drawn = draw(&[task("a")]);
    drawn.tasks[0].mutex = Some(graph::TEST_LEVEL_MUTEX.to_owned());
    drawn.tasks[0].care.exclusive = true;
    let bytes = graph::encode(&drawn);
    let name = graph::TEST_LEVEL_MUTEX.as_bytes();
    let text = bytes.windows(name.len()).position(|it| it == name).expect("the name is there");
    // Changes the wire type in the field's tag, so that the task cannot be decoded.
    let tag = if bytes[text - 3] >= 0x80 { text - 3 } else { text - 2 };
    let mut unknown = bytes.clone();
    unknown[tag] |= 0x07;
    let many: Vec<_> = (0..6_000).map(|number| stub(&format!("s{number}"))).collect();
    let play = |level: u32, bytes: &[u8], is_staged: bool| {
        let mut world = World::empty();
        let leader = Command::LeaderUp(Box::new(Ruleset::at(level)));
        world.apply(vec![leader, Command::Hello(hello(WORKER, 1, 1))]);
        let beside = world.submission("beside", &draw(&many), &[]);
        let mut submit = world.submission("new", &drawn, &[]);
        submit.graph = Payload::Inline(bytes.to_vec());
        let mut entries = vec![vec![Command::Submit(beside)]];
        if is_staged {
            let (part, digest) = (StagedPart::Graph, Digest::of(bytes));
            let total = bytes.len() as u64;
            for (number, chunk) in bytes.chunks(20).enumerate() {
                let (offset, bytes) = (number as u64 * 20, chunk.to_vec());
                entries.push(vec![Command::Stage { part, digest, offset, total, bytes }]);
            }
            submit.graph = Payload::Staged(digest);
        }
        entries.push(vec![Command::Submit(submit)]);
        let mut effects = Vec::new();
        for entry in entries {
            world.apply(entry);
            effects.push(world.applied.effects.clone());
        }
        (world.applied.replies[0].clone(), effects)
    };
    for is_staged in [false, true] {
        let (new, new_effects) = play(LEVEL, &bytes, is_staged);
        let (old, old_effects) = play(LEVEL, &unknown, is_staged);
        let Reply::Refused(Refusal::BadGraph { why }) = new else { panic!("{new:?}") };
        assert!(why.contains("older version, which does not know `dagmar-test-level`"), "{why}");
        assert!(matches!(old, Reply::Refused(Refusal::BadGraph { .. })), "{old:?}");
        assert!(new_effects == old_effects, "staged: {is_staged}");
        let (taken, _) = play(TEST_LEVEL, &bytes, is_staged);
        assert!(matches!(taken, Reply::Submitted { .. }), "{taken:?}");
    }
}
