//! Tests of the keys `cache` and `trace`.

use std::sync::Arc;

use dagmar_types::graph::{self, CacheDefaults, CachePolicy, CompositeMode, Graph, Task};
use dagmar_types::time::Span;
use dagmar_types::value::Value;

use super::{graph, messages};
use crate::tests::compile_file;
use crate::{PipelineSource, compile_section};

/// Such as `a:cache b:trace c:-`.
fn modes(graph: &Graph) -> String {
    let mode = |task: &Task| match (&task.cache, task.trace) {
        (Some(_), _) => "cache",
        (None, true) => "trace",
        (None, false) => "-",
    };
    let mut steps: Vec<_> = graph
        .steps()
        .map(|(path, task)| format!("{}:{}", path.rsplit('.').next().unwrap(), mode(task)))
        .collect();
    steps.sort();
    steps.join(" ")
}

#[test]
fn tasks_inherit_the_settings_of_their_pipeline_and_can_opt_out() {
    let steps = "
steps:
  a: {command: x}
  b: {command: x, cache: false}
  c: {command: x, trace: false}
  d: {command: x, idempotent: false}
  e: {command: x, cache: true}
  each: {type: map, iterate_on: l, iterate_as: i, reducer: max, branch: {steps: {f: {command: x}}}}
";
    for (top, expected) in [
        ("", "a:- b:- c:- d:- e:cache f:- reducer:-"),
        (
            "trace: true",
            "a:trace b:trace c:- d:trace e:cache f:trace reducer:trace",
        ),
        (
            "cache: true",
            "a:cache b:- c:- d:trace e:cache f:cache reducer:cache",
        ),
    ] {
        assert_eq!(modes(&graph(&format!("{top}{steps}"))), expected, "{top}");
    }
}

#[test]
fn the_options_of_a_task_add_to_those_of_its_pipeline() {
    let text = "
cache: {ignore_env: [CI_*, B], network: ignore, ignore: [b]}
steps: {a: {command: x, cache: {ignore_env: [B, A], ttl: 1m, ignore: [~/a]}}}";
    let expected = CachePolicy {
        ignored_paths: vec!["b".to_owned(), "~/a".to_owned()],
        ignored_variables: ["A", "B", "CI_*"].map(str::to_owned).into(),
        ignores_network: true,
        ttl: Some(Span::from_secs(60)),
    };
    assert_eq!(graph(text).tasks[0].cache, Some(expected));
}

#[test]
fn nested_files_and_generated_sections_inherit_the_settings() {
    let steps = "steps: {a: {command: x}, b: {command: x, cache: false}}";
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("inner.yaml"), steps).unwrap();
    let main = dir.path().join("main.yaml").display().to_string();
    let text = "cache: true\nsteps: {inner: {type: dag, dag_definition: inner.yaml}}";
    let compiled = compile_file(&main, text, None, Arc::default());
    assert_eq!(modes(&compiled.graph.unwrap()), "a:cache b:-");

    let outer = graph("cache: true\nsteps: {s: {type: section, from: plan}}");
    let CompositeMode::Dynamic { defaults, .. } = &outer.composites[0].mode else {
        panic!()
    };
    assert_eq!(
        defaults.caching,
        CacheDefaults {
            cache: Some(CachePolicy::default()),
            trace: false
        }
    );

    let section = compile_section(&Value::text(steps), defaults.clone());
    assert_eq!(modes(&section.unwrap()), "a:cache b:-");
}

#[test]
fn a_traced_run_traces_the_steps_that_do_not_opt_out() {
    let text = Some("steps: {a: {command: x}, b: {command: x, trace: false}}".to_owned());
    let source = PipelineSource {
        text,
        is_traced: true,
        ..PipelineSource::default()
    };
    let compiled = source.compile().unwrap();
    assert!(compiled.context.is_traced);
    assert_eq!(
        modes(&graph::decode(&compiled.graph).unwrap()),
        "a:trace b:-"
    );
}

#[test]
fn invalid_settings_cause_one_error() {
    for (keys, expected) in [
        (
            "cache: yes",
            "E0104 `cache` must be true, false or a mapping, found a string",
        ),
        (
            "cache: {network: true}",
            "E0104 `network` must be `ignore`, found `true`",
        ),
        ("cache: {ttl: 0}", "E0120 `ttl` must be greater than 0"),
        (
            "cache: {ignore_env: [A=1]}",
            "E0135 invalid variable name `A=1`",
        ),
        ("cache: {ignore: [.]}", "it matches every file"),
        ("cache: {ignore_envs: [A]}", "did you mean `ignore_env`?"),
        (
            "cache: true, trace: false",
            "E0124 `cache` cannot be combined with `trace: false`",
        ),
        (
            "cache: true, idempotent: false",
            "E0124 `cache` cannot be combined with `idempotent",
        ),
    ] {
        let found = messages(&format!("steps: {{a: {{command: x, {keys}}}}}"));
        assert!(
            matches!(&*found, [only] if only.contains(expected)),
            "{keys}: {found:?}"
        );
    }
}

#[test]
fn a_cached_command_should_not_use_variables_outside_of_its_key() {
    for (keys, is_reported) in [
        ("cache: true, command: 'x > $DAGMAR_RUN.csv'", true),
        ("cache: true, command: [sh, -c, 'x ${DAGMAR_ITEM}']", true),
        (
            "cache: true, command: 'x $DAGMAR_RUNNER > $DAGMAR_OUTPUT'",
            false,
        ),
        ("trace: true, command: 'x $DAGMAR_RUN'", false),
    ] {
        let found = messages(&format!("steps: {{a: {{{keys}}}}}"));
        assert_eq!(
            found.iter().any(|message| message.contains("E0221")),
            is_reported,
            "{keys}: {found:?}"
        );
    }
}
