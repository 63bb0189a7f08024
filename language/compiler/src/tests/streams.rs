//! Maps with `stream`, and what they refuse.

use dagmar_types::ids::SectionNo;

use super::{graph, messages};

/// The generator `p`, a stream `a` over it, and a stream `b` over that. The arguments are keys of
/// the step in `a`, of `b` and of the step in `b`.
fn chain(first_step: &str, second: &str, second_step: &str) -> String {
    format!(
        "parameters: {{zs: 0}}
steps:
  p: {{command_type: python, command: m.p, returns: [xs]}}
  a: {{type: map, needs: [p], stream: true, iterate_on: xs, iterate_as: x, allow_failures: all,
       failures_as: bad, branch: {{steps: {{s: {{command: s, with: {{x: $x}}, {first_step}}}}}}}}}
  b: {{type: map, needs: [a], stream: true, iterate_on: ys, iterate_as: y, {second},
       branch: {{steps: {{t: {{{second_step}}}}}}}}}
"
    )
}

#[test]
fn a_fill_reads_the_failures_of_the_map_before_it() {
    let graph = graph(&chain(
        "returns: [ys]",
        "fill: null",
        "command: echo $y, with: {y: $y}",
    ));
    assert_eq!(graph.streams(SectionNo(0)).len(), 2);
    assert_eq!(graph.composites[1].referenced_names(), ["ys", "bad"]);
}

#[test]
fn what_would_change_the_result_is_refused() {
    let refuses = |text: String, expected: &str| {
        let found = messages(&text);
        assert!(
            found.iter().any(|message| message.contains(expected)),
            "{expected}: {found:?}"
        );
    };
    for (keys, expected) in [
        (
            "returns: [zs]",
            "no step directly before it can stream `ys`",
        ),
        ("returns: [ys, zs]", "`t` uses `zs`"),
        ("returns: [ys], catalog: {put: [f]}", "the artifacts of `a`"),
    ] {
        refuses(
            chain(
                keys,
                "batch: 2",
                "command: t, with: {z: $zs}, catalog: {get: [f]}",
            ),
            expected,
        );
    }
    for (keys, expected) in [
        ("index_as: i", "`stream` and `index_as` cannot be combined"),
        ("when: size(params.ys) > 1", "`when` uses `ys`"),
    ] {
        refuses(
            chain("returns: [ys]", keys, "command: t, with: {}"),
            expected,
        );
    }
    for (keys, expected) in [
        (
            "command: t, idempotent: false",
            "`t` has `idempotent: false`",
        ),
        ("command: echo $DAGMAR_ITEM", "`t` uses `$DAGMAR_ITEM`"),
        (
            "command: t, with: {all: $xs}",
            "`t` uses `xs`, which exists only after `p`",
        ),
        ("command: ./script.sh", "`t` would receive `bad`"),
        ("command_type: python, command: m.f", "`t` would receive"),
        (
            "command_type: notebook, command: n.ipynb",
            "`t` would receive",
        ),
        ("command: t, with: {all: $bad}", "`t` uses `bad`"),
    ] {
        refuses(chain("returns: [ys]", "batch: 2", keys), expected);
    }
}
