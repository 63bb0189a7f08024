//! Shapes do not overlap, edges avoid steps, and untrusted text is escaped.

use std::collections::HashSet;

use dagmar_run_log::{FrameRecord, NodeRecord, NodeStatus};
use dagmar_types::graph::{
    Branch, Composite, CompositeMode, EdgeKind, MapItems, NodeKind, Section, SectionBuilder,
};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo};

use super::*;

/// A section of stubs named by their numbers, with `needs` between them.
fn stubs(count: u32, edges: &[(u32, u32)]) -> SectionBuilder {
    let mut section = SectionBuilder::default();
    for number in 0..count {
        section.node(&format!("step-{number}"), NodeKind::Stub, true);
    }
    for (from, to) in edges {
        section.edge(NodeNo(*from), EdgeKind::Needs, NodeNo(*to));
    }
    section
}

fn graph(sections: Vec<Section>, composites: Vec<Composite>) -> Graph {
    Graph {
        sections,
        composites,
        ..Graph::default()
    }
    .finish()
}

/// `step-0`, then `<both>` with the branches `a` and `b`, each a map over items, then `step-1`.
fn nested() -> Graph {
    let mut root = stubs(2, &[(0, 1)]);
    let both = root.node("<both>", NodeKind::Composite(CompositeNo(0)), true);
    root.edge(NodeNo(0), EdgeKind::Needs, both);
    root.edge(both, EdgeKind::OnFailure, NodeNo(1));
    let branch = |name: &str, body| Branch {
        name: name.to_owned(),
        body: SectionNo(body),
    };
    let branches = vec![branch("a", 1), branch("b", 2)];
    let map = |body| CompositeMode::Map {
        body: SectionNo(body),
        items: MapItems::of("items", "item"),
        index_as: None,
        max_parallel: None,
        reducer: None,
        allowance: None,
    };

    let each = |composite| {
        let mut section = SectionBuilder::default();
        section.node("each", NodeKind::Composite(CompositeNo(composite)), true);
        section.finish()
    };

    let parallel = CompositeMode::Parallel {
        branches,
        max_parallel: None,
    };
    let inner = || stubs(3, &[(0, 2), (1, 2)]).finish();
    graph(
        vec![root.finish(), each(1), each(2), inner(), inner()],
        vec![
            Composite::new(parallel),
            Composite::new(map(3)),
            Composite::new(map(4)),
        ],
    )
}

fn is_inside(inner: &Shape, outer: &Shape) -> bool {
    inner.x >= outer.x
        && inner.y >= outer.y
        && inner.x + inner.width <= outer.x + outer.width
        && inner.y + inner.height <= outer.y + outer.height
}

fn overlap(a: &Shape, b: &Shape) -> bool {
    a.x < b.x + b.width && b.x < a.x + a.width && a.y < b.y + b.height && b.y < a.y + a.height
}

#[track_caller]
fn check(graph: &Graph) -> Diagram {
    check_shapes(Diagram::for_web_ui(graph, &HashSet::new()).unwrap());
    check_shapes(Diagram::for_svg(graph).unwrap())
}

#[track_caller]
fn check_shapes(diagram: Diagram) -> Diagram {
    for (index, shape) in diagram.shapes.iter().enumerate() {
        let canvas = Shape {
            x: 0.0,
            y: 0.0,
            width: diagram.width,
            height: diagram.height,
            ..shape.clone()
        };
        assert!(
            is_inside(shape, &canvas),
            "{shape:?} is outside the diagram"
        );

        for other in &diagram.shapes[..index] {
            let is_part = shape.path.starts_with(&format!("{}.", other.path));
            assert_eq!(is_part, is_inside(shape, other), "{shape:?} and {other:?}");
            assert!(
                is_part || !overlap(shape, other),
                "{shape:?} overlaps {other:?}"
            );
        }
    }
    diagram
}

#[test]
fn steps_do_not_overlap_and_stay_in_their_boxes() {
    let diagram = check(&nested());
    assert_eq!(diagram.shapes.len(), 2 + 1 + 2 * (1 + 1 + 3));
    assert!(
        diagram
            .shapes
            .iter()
            .any(|shape| shape.path == "<both>.a.each.*.step-2")
    );

    let layers: Vec<(u32, u32)> = (20..200)
        .flat_map(|to| [(to - 20, to), ((to - 20) / 20 * 20, to)])
        .collect();
    check(&graph(vec![stubs(200, &layers).finish()], Vec::new()));
    check(&graph(vec![stubs(5, &[]).finish()], Vec::new()));
    assert_eq!(
        check(&graph(vec![Section::default()], Vec::new()))
            .shapes
            .len(),
        0
    );
}

#[test]
fn folded_content_is_left_out_and_does_not_count_against_the_limit() {
    let mut graph = nested();
    graph.sections[3] = stubs(5_001, &[]).finish();
    let graph = graph.finish();
    let fold = |path: &str| Diagram::for_web_ui(&graph, &HashSet::from([path.to_owned()]));
    assert!(fold("<both>.b").is_err() && Diagram::for_svg(&graph).is_err());
    assert_eq!(check_shapes(fold("<both>.a").unwrap()).shapes.len(), 4 + 5);

    let diagram = fold("<both>").unwrap();
    let [first, _, both] = &diagram.shapes[..] else {
        panic!("{diagram:?}")
    };
    assert_eq!(
        (both.kind, both.height, first.width),
        (ShapeKind::Folded, 56.0, 168.0)
    );
    assert!(
        (50.0..62.0).contains(&(both.x - first.x - first.width)),
        "{diagram:?}"
    );
}

#[test]
fn a_dense_graph_is_compacted() {
    let back =
        |to: u32| [to * to % 13, to * to * to % 29].map(|by| (to.saturating_sub(by + 1), to));
    let edges: Vec<(u32, u32)> = (1..200).flat_map(back).collect();
    let diagram = check(&graph(vec![stubs(200, &edges).finish()], Vec::new()));
    assert!(diagram.height < 1_800.0, "{}", diagram.height);
}

#[test]
fn a_long_edge_is_routed_around_steps() {
    let diagram = check(&graph(
        vec![stubs(4, &[(0, 1), (1, 2), (2, 3), (0, 3)]).finish()],
        Vec::new(),
    ));
    for line in &diagram.lines {
        for pair in line.points.windows(2) {
            // Curves are flat at their ends; only level parts lie beside steps.
            let (from, y) = pair[0];
            let (to, to_y) = pair[1];
            let hits = |step: &Shape| {
                y == to_y
                    && from < step.x + step.width - 1.0
                    && step.x + 1.0 < to
                    && (step.y..step.y + step.height).contains(&y)
            };
            assert!(!diagram.shapes.iter().any(hits), "{line:?}");
        }
    }

    assert!(
        diagram.lines.iter().any(|line| line.points.len() == 6),
        "{:?}",
        diagram.lines
    );
}

fn node(path: &str, status: NodeStatus) -> RunLogEntry {
    RunLogEntry::Node(NodeRecord {
        path: path.into(),
        status,
        reason: "".into(),
        attempts: Vec::new(),
        end_index: None,
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        exported: Vec::new(),
        frame_count: 0,
        approval: None,
        wait_ended_at: None,
    })
}

#[test]
fn all_items_of_a_map_share_one_step() {
    let path = "<both>.a".into();
    let label = "".into();
    let entries = [
        node("step-0", NodeStatus::Succeeded),
        RunLogEntry::Frame(FrameRecord {
            path,
            label,
            status: NodeStatus::Failed,
            added: None,
        }),
        node("<both>.a.each.0.step-1", NodeStatus::Succeeded),
        node("<both>.a.each.7.step-1", NodeStatus::Failed),
    ];
    let svg = draw(&nested(), entries.map(Ok)).unwrap();
    for part in [
        "<title>step-0: done</title>",
        "<title>&lt;both&gt;.a.each[*].step-1: 1 failed, 1 done</title>",
        "class=\"branch failed\"",
        "class=\"line on-failure\"",
    ] {
        assert!(svg.contains(part), "no {part} in {svg}");
    }
    assert!(!svg.contains("<both>"), "{svg}");
}

#[test]
fn text_formats_describe_the_same_graph() {
    let graph = nested();
    let ends = [
        ("step-0", NodeStatus::Succeeded),
        ("<both>.a.each.7.step-1", NodeStatus::Failed),
    ];
    let states = StepStates::read(&graph, ends.map(|(path, status)| Ok(node(path, status))));
    let states = states.expect("valid entries");
    let colored = mermaid(&graph, &states);
    assert!(colored.contains("s0_0[\"step-0\"]:::done"), "{colored}");
    assert!(colored.contains("s3_1[\"step-1\"]:::failed"), "{colored}");
    assert_eq!(json(&graph, &states)["steps"][0]["state"], "done");

    let states = StepStates::default();
    let mermaid = mermaid(&graph, &states);
    assert!(!mermaid.contains(":::"), "{mermaid}");
    assert!(mermaid.contains("subgraph s0_2[\"<both>\"]"), "{mermaid}");
    assert!(mermaid.contains("s0_2 -. on failure .-> s0_1"), "{mermaid}");

    let dot = dot(&graph, &states);
    assert!(
        dot.contains("s3_0 -> s0_1 [ltail=cluster_s0_2, style=dashed"),
        "{dot}"
    );

    let json = json(&graph, &states);
    assert_eq!(
        json["edges"][1],
        serde_json::json!({"from": "step-0", "to": "<both>", "kind": "needs"})
    );
}
