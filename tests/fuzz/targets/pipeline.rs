//! Pipelines: any text becomes a graph that survives a round trip, or errors with positions.

use dagmar_types::graph;

const EXAMPLES: [&str; 6] = [
    include_str!("../../../examples/diamond.yaml"),
    include_str!("../../../examples/hello.yaml"),
    include_str!("../../../examples/magnus.yaml"),
    include_str!("../../../examples/map.yaml"),
    include_str!("../../../examples/on-failure.yaml"),
    include_str!("../../../examples/retry.yaml"),
];
/// Rare features of YAML, and texts that grow when they are read.
const EDGE_CASES: [&str; 4] = [
    "a: &a [x, x, x, x]\nb: &b [*a, *a, *a, *a]\nc: &c [*b, *b, *b, *b]\nsteps: *c\n",
    "steps:\n  one: &one\n    command: ['it''s', \"\\x41\\n\"]\n  two: {<<: *one, needs: one}\n",
    "parameters: {n: 0x1f, f: -.inf, t: 2001-12-14t21:59:43.10-05:00, s: !!str 1}\nsteps: {a: ~}\n",
    "? steps\n: {a: {command: |+2\n      echo\n\n    , retry: {max_attempts: 3}}}\n--- # another\n",
];

pub fn seeds() -> Vec<Vec<u8>> {
    EXAMPLES
        .iter()
        .chain(&EDGE_CASES)
        .map(|text| text.as_bytes().to_vec())
        .collect()
}

/// The examples, compiled.
pub fn graphs() -> Vec<graph::Graph> {
    EXAMPLES
        .iter()
        .filter_map(|text| dagmar_compiler::compile("example", text).graph)
        .collect()
}

pub fn check(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let compiled = dagmar_compiler::compile("fuzzed.yaml", text);
    let diagnostics = &compiled.diagnostics;
    assert!(
        diagnostics.iter().count() <= dagmar_compiler::DIAGNOSTICS_MAX + 1,
        "too many diagnostics"
    );

    let Some(graph) = compiled.graph else {
        return assert!(diagnostics.has_errors(), "neither a graph nor an error");
    };
    assert!(!diagnostics.has_errors(), "both a graph and errors");
    assert_eq!(graph.verify(), Ok(()));
    assert_eq!(graph::decode(&graph::encode(&graph)), Ok(graph));
}
