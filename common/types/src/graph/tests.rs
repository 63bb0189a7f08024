//! Tests of the graph's bytes: round trips, paths, every rule of verify, and damage.

use dagmar_support::size::{is_full, quick_or_full};

use super::*;
use crate::ids::{Digest, NodeNo};
use crate::parameter_kind::ParameterKind;
use crate::test_random::Random;
use crate::time::Span;
use crate::value::Value;

fn script(text: &str) -> Task {
    Task {
        function: Function::Process(TaskCommand::Script {
            text: text.into(),
            shell: Shell::Sh,
        }),
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources::default(),
        guarantees: Default::default(),
        mutex: None,
        ..Task::default()
    }
}

/// A graph with one section, filled by `fill`.
fn graph_of(fill: impl FnOnce(&mut SectionBuilder)) -> Graph {
    let mut section = SectionBuilder::default();
    fill(&mut section);
    let graph = Graph {
        sections: vec![section.finish()],
        ..Graph::default()
    };
    Graph {
        tasks: vec![script("true")],
        ..graph
    }
    .finish()
}

/// A graph in which `m` maps over `list` with `work` inside.
fn map_graph() -> Graph {
    let mut root = SectionBuilder::default();
    root.node("first", NodeKind::Stub, true);
    let map = root.node("m", NodeKind::Composite(CompositeNo(0)), true);
    root.edge(NodeNo(0), EdgeKind::Needs, map);
    let mut body = SectionBuilder::default();
    body.node("work", NodeKind::Task(TaskNo(0)), true);
    Graph {
        name: "mapped".into(),
        parameters: vec![Parameter {
            name: "list".into(),
            kind: ParameterKind::List,
            default: Some(Value::infer("[1,2]")),
            ..Parameter::default()
        }],
        tasks: vec![script("echo é")],
        composites: vec![Composite::new(CompositeMode::Map {
            body: SectionNo(1),
            items: MapItems::of("list", "x"),
            index_as: Some("i".into()),
            max_parallel: Some(2),
            reducer: None,
            allowance: None,
        })],
        sections: vec![root.finish(), body.finish()],
        time_limit: Some(Span::from_secs(60)),
        ..Graph::default()
    }
    .finish()
}

/// A random valid graph with chains, needs, handlers, terminals and nested maps.
fn random_graph(random: &mut Random) -> Graph {
    let mut graph = Graph {
        name: "any".into(),
        ..Graph::default()
    };
    for task in 0..=random.below(3) {
        let mut task = script(&format!("echo {task}"));
        task.max_attempts = 1 + random.below(3);
        task.time_limit = random
            .one_in(2)
            .then(|| Span::from_secs(u64::from(task.max_attempts)));
        task.backoff = random.one_in(2).then_some(Backoff {
            initial: Span(1),
            max: Span(300),
        });
        graph.tasks.push(task);
    }

    graph.tasks.push(Task {
        function: Function::Process(TaskCommand::Argv(vec!["/bin/echo".into(), String::new()])),
        ..script("")
    });
    graph.sections.push(Section::default());
    fill_section(random, &mut graph, SectionNo(0), 0);
    graph.finish()
}

fn fill_section(random: &mut Random, graph: &mut Graph, number: SectionNo, depth: u32) {
    let mut section = SectionBuilder::default();
    let mut chains: Vec<NodeNo> = Vec::new();
    let count = 1 + random.below(12);
    for index in 0..count {
        let kind = match random.below(5) {
            0 => NodeKind::Stub,
            1 if depth < 3 => {
                let body = SectionNo(graph.sections.len() as u32);
                graph.sections.push(Section::default());
                let composite = CompositeNo(graph.composites.len() as u32);
                let mode = CompositeMode::Map {
                    body,
                    items: MapItems::of("list", "x"),
                    index_as: None,
                    max_parallel: None,
                    reducer: None,
                    allowance: None,
                };
                graph.composites.push(Composite::new(mode));
                fill_section(random, graph, body, depth + 1);
                NodeKind::Composite(composite)
            }
            _ => NodeKind::Task(TaskNo(random.below(graph.tasks.len() as u32))),
        };

        let follows = (!chains.is_empty() && random.one_in(2))
            .then(|| random.below(chains.len() as u32) as usize);
        let node = section.node(&format!("s{index} ü"), kind, follows.is_none());
        if let Some(chain) = follows {
            let edge_kind = if random.one_in(4) {
                EdgeKind::OnFailure
            } else {
                EdgeKind::Next
            };
            section.edge(chains[chain], edge_kind, node);
            chains[chain] = node;
        } else {
            for earlier in 0..index {
                if random.one_in(3) {
                    section.edge(NodeNo(earlier), EdgeKind::Needs, node);
                }
            }
            chains.push(node);
        }
    }

    let fail = section.node("fail", NodeKind::Fail, false);
    for chain in chains {
        if random.one_in(2) {
            section.edge(chain, EdgeKind::Next, fail);
        }
    }
    graph.sections[number.0 as usize] = section.finish();
}

#[test]
fn random_graphs_round_trip() {
    let mut random = Random(1);
    for _ in 0..500 {
        let graph = random_graph(&mut random);
        let bytes = encode(&graph);
        assert_eq!(decode(&bytes).as_ref(), Ok(&graph));
        assert_eq!(encode(&graph.clone()), bytes);
    }
}

#[test]
fn corrupt_bytes_are_rejected_or_decode_to_a_valid_graph() {
    let mut random = Random(2);
    let mut rejected = 0;
    let mut decoded = 0;
    for _ in 0..quick_or_full(2, 12) {
        let bytes = encode(&random_graph(&mut random));
        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1 << random.below(8);
            match decode(&damaged) {
                Ok(graph) => {
                    decoded += 1;
                    assert_eq!(graph.verify(), Ok(()));
                    assert_eq!(encode(&graph), damaged);
                    let _ = graph.step_count();
                }
                Err(_) => rejected += 1,
            }
        }

        for length in 0..bytes.len() {
            if let Ok(graph) = decode(&bytes[..length]) {
                assert_eq!(encode(&graph), bytes[..length]);
            }
        }
    }

    if is_full() {
        assert!(
            rejected > 1_000 && decoded > 100,
            "{rejected} rejected, {decoded} decoded"
        );
    }
}

/// Decodes `bytes` in chunks of random length, and checks in steps of random size.
fn assemble(random: &mut Random, bytes: &[u8]) -> Result<(Graph, Digest), DecodeError> {
    let mut assembler = GraphAssembler::default();
    let mut rest = bytes;
    while !rest.is_empty() {
        let (chunk, tail) = rest.split_at((1 + random.below(9) as usize).min(rest.len()));
        assembler.push(chunk)?;
        rest = tail;
    }
    while assembler.advance(1 + u64::from(random.below(7)))? == 0 {}
    assembler.finish()
}

#[test]
fn chunks_of_any_length_give_the_same_graph_or_the_same_error() {
    let mut random = Random(3);
    let mut rejected = 0;
    for _ in 0..300 {
        let graph = random_graph(&mut random);
        let mut bytes = encode(&graph);
        let digest = Graph::hash(&bytes);
        assert_eq!(assemble(&mut random, &bytes), Ok((graph, digest)));
        let index = random.below(bytes.len() as u32) as usize;
        bytes[index] ^= 1 << random.below(8);
        let one_shot = decode(&bytes);
        rejected += u32::from(one_shot.is_err());
        assert_eq!(
            assemble(&mut random, &bytes).map(|(graph, _)| graph),
            one_shot
        );
    }
    assert!(rejected > 100, "{rejected} rejected");
}

#[test]
fn bytes_and_hash_do_not_change_between_versions() {
    let bytes = encode(&map_graph());
    assert_eq!(
        Graph::hash(&bytes).to_string(),
        "6e5d928b0c36dec8497445a5703b2d7635654f381068acbe73918399cb209951",
        "a stored graph keeps its hash; the bytes are now {bytes:02x?}"
    );
    assert_eq!(Graph::hash(b""), Digest::of(b""));
}

#[test]
fn non_canonical_bytes_are_rejected() {
    let bytes = encode(&map_graph());
    // An unknown field, and the version written twice.
    for tail in [&[0x78, 1][..], &[0x08, 2][..]] {
        assert_eq!(
            decode(&[&bytes, tail].concat()),
            Err(DecodeError::NotCanonical)
        );
    }
    for found in [1, 3] {
        assert_eq!(
            decode(&[0x08, found as u8]),
            Err(DecodeError::UnsupportedVersion { found })
        );
    }
    assert!(matches!(decode(b"dag:\n"), Err(DecodeError::Malformed(_))));
}

#[test]
fn paths_name_items_by_index() {
    let graph = map_graph();
    assert_eq!(graph.path(SectionNo(0), NodeNo(1), &[]), "m");
    assert_eq!(graph.path(SectionNo(1), NodeNo(0), &[0]), "m.0.work");
    assert_eq!(graph.path(SectionNo(1), NodeNo(0), &[]), "m.*.work");
    let decoded = decode(&encode(&graph)).expect("decode the graph");
    assert_eq!(decoded.path(SectionNo(1), NodeNo(0), &[7]), "m.7.work");
}

#[track_caller]
fn assert_violation(node: u32, violation: NodeViolation, fill: impl FnOnce(&mut SectionBuilder)) {
    let section = SectionNo(0);
    let node = NodeNo(node);
    let graph = graph_of(fill);
    let expected = VerifyError::Node {
        section,
        node,
        violation,
    };
    assert_eq!(graph.verify(), Err(expected.clone()));
    assert_eq!(decode(&encode(&graph)), Err(DecodeError::Invalid(expected)));
}

fn stubs(section: &mut SectionBuilder, names_and_heads: &[(&str, bool)]) {
    for (name, is_head) in names_and_heads {
        section.node(name, NodeKind::Stub, *is_head);
    }
}

#[test]
fn every_rule_of_a_section_is_checked() {
    use EdgeKind::{Needs, Next, OnFailure};
    use NodeNo as N;
    assert_violation(0, NodeViolation::Name, |s| stubs(s, &[("a.b", true)]));
    assert_violation(0, NodeViolation::Name, |s| stubs(s, &[("", true)]));
    assert_violation(0, NodeViolation::Name, |s| {
        stubs(s, &[("a\u{202e}b", true)])
    });
    assert_violation(1, NodeViolation::DuplicateName, |s| {
        stubs(s, &[("a", true), ("a", true)])
    });
    assert_violation(0, NodeViolation::Reference, |s| {
        s.node("a", NodeKind::Task(TaskNo(1)), true);
    });
    assert_violation(0, NodeViolation::Cycle, |s| {
        stubs(s, &[("a", true), ("b", true)]);
        s.edge(N(0), Needs, N(1));
        s.edge(N(1), Needs, N(0));
    });
    assert_violation(0, NodeViolation::MultipleSuccessors, |s| {
        stubs(s, &[("a", true), ("b", false), ("c", false)]);
        s.edge(N(0), Next, N(1));
        s.edge(N(0), Next, N(2));
    });
    assert_violation(0, NodeViolation::EdgeOrder, |s| {
        stubs(s, &[("a", true), ("b", true)]);
        s.edge(N(0), Needs, N(1));
        s.edge(N(0), Needs, N(1));
    });
    assert_violation(1, NodeViolation::NeedsWithoutHead, |s| {
        stubs(s, &[("a", true), ("b", false)]);
        s.edge(N(0), Needs, N(1));
    });
    assert_violation(1, NodeViolation::ReachedHead, |s| {
        stubs(s, &[("a", true), ("b", true)]);
        s.edge(N(0), OnFailure, N(1));
    });
    assert_violation(2, NodeViolation::TwoChains, |s| {
        stubs(s, &[("a", true), ("b", true), ("c", false)]);
        s.edge(N(0), Next, N(2));
        s.edge(N(1), Next, N(2));
    });
    assert_violation(0, NodeViolation::Terminal, |s| {
        s.node("done", NodeKind::Success, false);
        s.node("a", NodeKind::Stub, true);
        s.edge(N(0), Next, N(1));
    });
    assert_violation(1, NodeViolation::Terminal, |s| {
        s.node("a", NodeKind::Stub, true);
        s.node("done", NodeKind::Success, false);
        s.edge(N(0), Needs, N(1));
    });
    assert_violation(0, NodeViolation::Terminal, |s| {
        s.node("done", NodeKind::Success, true);
    });

    let two = graph_of(|s| {
        s.node("good", NodeKind::Success, false);
        s.node("fine", NodeKind::Success, false);
    });
    assert_eq!(two.verify(), Err(VerifyError::Terminals(SectionNo(0))));
    assert_eq!(
        graph_of(|_| {}).verify(),
        Err(VerifyError::Empty(SectionNo(0)))
    );
    assert_eq!(Graph::default().verify(), Err(VerifyError::NoRoot));
}

#[test]
fn unreached_steps_and_shared_terminals_are_valid() {
    use EdgeKind::{Needs, Next, OnFailure};
    use NodeNo as N;
    let graph = graph_of(|s| {
        stubs(
            s,
            &[("a", true), ("b", true), ("c", false), ("dead", false)],
        );
        s.node("success", NodeKind::Success, false);
        s.edge(N(0), Needs, N(1));
        s.edge(N(0), Next, N(2));
        s.edge(N(0), OnFailure, N(2));
        s.edge(N(3), Next, N(2));
        s.edge(N(1), Next, N(4));
        s.edge(N(2), Next, N(4));
    });
    assert_eq!(graph.verify(), Ok(()));
}

#[test]
fn every_rule_of_the_tables_is_checked() {
    type Break = fn(&mut Graph);
    let breaks: &[(Break, &str)] = &[
        (
            |g| g.tasks[0].max_attempts = 0,
            "task 0: the number of attempts is out of range",
        ),
        (
            |g| {
                g.tasks[0].backoff = Some(Backoff {
                    initial: Span(0),
                    max: Span(1),
                });
            },
            "task 0: the initial backoff is zero or exceeds the maximum",
        ),
        (
            |g| g.tasks[0].resources.cpu_millis = 0,
            "task 0: the CPU request is zero",
        ),
        (
            |g| g.tasks[0].time_limit = Some(Span(0)),
            "task 0: the timeout is zero",
        ),
        (
            |g| g.tasks[0] = script(" \n"),
            "task 0: the script is empty",
        ),
        (
            |g| g.tasks[0] = script(&"x".repeat(1 << 17)),
            "task 0: the script is too long",
        ),
        (
            |g| g.tasks[0] = script("a\0b"),
            "task 0: the script contains a NUL character",
        ),
        (
            |g| g.tasks[0].mutex = Some("db".into()),
            "task 0: the mutex name is invalid, or the task is not exclusive",
        ),
        (|g| g.time_limit = Some(Span(0)), "the time limit is zero"),
        (
            |g| g.parameters.push(g.parameters[0].clone()),
            "parameter 1: has the same name as another parameter",
        ),
        (
            |g| g.parameters[0].name = "a=b".into(),
            "parameter 0: has an invalid name",
        ),
        (
            |g| g.composites.push(g.composites[0].clone()),
            "composite 1 must be used by exactly one node",
        ),
        (
            |g| g.sections.push(g.sections[1].clone()),
            "section 2 must be used by exactly one node, in an earlier section",
        ),
        (
            |g| g.sections.truncate(1),
            "composite 0: the body is missing",
        ),
    ];
    for (damage, expected) in breaks {
        let mut graph = map_graph();
        damage(&mut graph);
        assert_eq!(
            graph.verify().map_err(|error| error.to_string()),
            Err((*expected).to_owned())
        );
    }
}

#[test]
fn descriptions_are_appended_to_the_bytes_and_verified() {
    let described = |rows: &[(u32, u32, &str)]| {
        let description = |&(section, node, text): &(u32, u32, &str)| StepDescription {
            section: SectionNo(section),
            node: NodeNo(node),
            text: text.to_owned(),
        };
        Graph {
            step_descriptions: rows.iter().map(description).collect(),
            ..map_graph()
        }
    };

    let graph = described(&[(0, 1, "map"), (1, 0, "work")]);
    assert!(encode(&graph).starts_with(&encode(&map_graph())));
    assert_eq!(decode(&encode(&graph)).as_ref(), Ok(&graph));

    let mut outer = map_graph();
    let root = outer.graft(graph, |_, _| TaskNo(0));
    assert_eq!(outer.step_description(root, NodeNo(1)), Some("map"));

    let long = "x".repeat(crate::limits::STEP_DESCRIPTION_BYTES_MAX + 1);
    let invalid: [(&[_], _); 5] = [
        (&[(0, 0, "a"), (0, 0, "b")], "is out of order"),
        (&[(0, 2, "a")], "belongs to no step"),
        (&[(2, 0, "a")], "belongs to no step"),
        (&[(0, 0, "")], "is empty or too long"),
        (&[(0, 0, &long)], "is empty or too long"),
    ];
    for (rows, rule) in invalid {
        let error = VerifyError::StepDescription {
            index: rows.len() - 1,
            rule,
        };
        assert_eq!(decode(&encode(&described(rows))), Err(error.into()));
    }
}

#[test]
fn a_graph_with_too_many_patterns_is_rejected() {
    let mut graph = map_graph();
    let numbers = 0..=crate::limits::WILDCARD_PATTERNS_MAX;
    graph.tasks[0].catalog.get = numbers.map(|number| format!("{number}/*")).collect();
    assert_eq!(decode(&encode(&graph)), Err(DecodeError::TooManyPatterns));
}
