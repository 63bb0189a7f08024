//! Steps of `type: wait` and `type: run`.

use dagmar_types::graph::{PollPolicy, Wait};
use dagmar_types::time::Span;

use super::{graph, messages};

#[test]
fn waits_compile_to_nodes_and_polls_to_tasks() {
    let graph = graph(
        "cache: true
parameters: {day: today}
steps:
  a: {type: wait, for: 10m}
  b: {type: wait, at: '${day}T06:00:00Z'}
  c: {type: wait, until: ./ready.sh, timeout: 4h, env: {A: b}}
  d: {type: run, pipeline: report, with: {since: $day}}
  e: {type: run, pipeline: audit}
  f: {type: run, pipeline: report}
",
    );
    let time = Wait::Time("${day}T06:00:00Z".to_owned());
    assert_eq!(
        graph.waits[..2],
        [Wait::Duration(Span::from_secs(600)), time]
    );
    assert_eq!(graph.child_pipelines(), ["audit", "report"]);

    let poll = PollPolicy {
        every: Span::from_secs(60),
        timeout: Some(Span::from_secs(14_400)),
    };
    let task = &graph.tasks[0];
    assert_eq!(
        (task.poll, task.time_limit, &task.cache),
        (Some(poll), None, &None)
    );
}

#[test]
fn invalid_waits_are_reported_once() {
    for (step, expected) in [
        ("type: wait", "step `a` has nothing to wait for"),
        (
            "type: wait, for: 1m, until: x",
            "`until` cannot be combined with `for`",
        ),
        (
            "type: wait, for: 1m, timeout: 1h",
            "`timeout` cannot be combined with `for`",
        ),
        (
            "type: wait, at: '2026-12-01 06:00'",
            "`at` must be a time with an offset",
        ),
        ("type: wait, until: x, cache: true", "unknown key `cache`"),
        (
            "type: approval, show: /tmp/plot.png",
            "invalid path pattern `/tmp/plot.png`",
        ),
        (
            "type: approval, show: [a, ../b]",
            "invalid path pattern `../b`",
        ),
        ("type: approval, show: {a: b}", "`show` must be a list"),
        ("type: run", "step `a` is missing `pipeline`"),
        ("type: run, pipeline: jobs/a.yaml", "use `type: dag`"),
    ] {
        let found = messages(&format!("steps: {{a: {{{step}}}}}"));
        assert!(
            matches!(&*found, [only] if only.contains(expected)),
            "{step}: {found:?}"
        );
    }
}

#[test]
fn an_approval_shows_one_pattern_or_a_limited_list() {
    let pipeline = |show: &str| {
        format!("parameters: {{city: Oslo}}\nsteps: {{a: {{type: approval, show: {show}}}}}")
    };
    assert_eq!(
        graph(&pipeline("out/plot.png")).waits[0].show(),
        ["out/plot.png"]
    );
    assert_eq!(
        graph(&pipeline("[a, '${city}/*']")).waits[0].show(),
        ["a", "${city}/*"]
    );

    for (show, expected) in [
        (
            format!("[{}]", ["a"; 21].join(", ")),
            "`show` has 21 entries, but the limit is 20",
        ),
        ("'${citty}.png'".to_owned(), "unknown parameter `citty`"),
    ] {
        let found = messages(&pipeline(&show));
        assert!(
            matches!(&*found, [only] if only.contains(expected)),
            "{show}: {found:?}"
        );
    }
}
