//! Tests of configuration files: what they select, and what they change in a graph.

use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{CompositeMode, Function, Graph, LocalCapacity, TaskCommand};

use super::{Configuration, read_configuration};
use crate::DiagnosticCode;
use crate::tests::compile_file;

fn read(files: &[&str]) -> Result<Configuration, Vec<String>> {
    let files: Vec<_> = files
        .iter()
        .map(|text| ("c.yaml".to_owned(), (*text).into()))
        .collect();
    let variables = SortedMap::from([("place".to_owned(), "/mnt/x".to_owned())]);
    let (configuration, diagnostics) = read_configuration(&files, &variables);
    if !diagnostics.has_errors() {
        return Ok(configuration);
    }

    let line = |diagnostic: &crate::Diagnostic| {
        let help = diagnostic.help.as_deref().unwrap_or_default();
        format!("{} {} ({help})", diagnostic.code, diagnostic.message)
    };
    Err(diagnostics.iter().map(line).collect())
}

fn graph(configuration: &str, pipeline: &str) -> Graph {
    let configuration = read(&[configuration]).expect("a valid configuration");
    let capacity = Some(LocalCapacity::default());
    let compiled = compile_file("p.yaml", pipeline, capacity, Arc::new(configuration));
    compiled
        .graph
        .unwrap_or_else(|| panic!("{}", compiled.diagnostics.render(false)))
}

#[test]
fn the_first_file_that_selects_a_service_decides() {
    let first = "
run-log-store: {type: file-system, config: {log_folder: $place/logs/}}
pipeline-executor: {type: local, enable_parallel: false}
pickler:
";
    let second = "
defaults:
  run_log_store: {type: buffered}
  catalog: {type: file-system}
  secrets: {type: dotenv, config: {location: my.env}}
  experiment_tracker: {type: do-nothing}
  notifier: {type: 'exec:mail', when: failure}
";
    let explained = read(&[first, second]).map(|configuration| configuration.explain());
    let expected = [
        ("executor", "local: branches and items run one at a time"),
        ("run log", ".dagmar, and a copy in /mnt/x/logs/RUN.json"),
        (
            "catalog",
            ".dagmar/catalog, and a copy in .catalog/RUN/PATH",
        ),
        ("secrets", "in the file my.env"),
        ("metrics", "in the run log"),
        (
            "notifier",
            "sent to exec:mail {\"when\": \"failure\"} when a run fails",
        ),
    ];
    assert_eq!(
        explained,
        Ok(expected
            .map(|(name, text)| (name, text.to_owned()))
            .to_vec())
    );
    assert_eq!(read(&["", "# nothing"]), Ok(Configuration::default()));
}

#[test]
fn the_spellings_of_magnus_and_runnable_mean_the_same() {
    for (old, new) in [
        (
            "pipeline_executor: {type: local, config: {object_serialisation: false}}",
            "executor: {type: local}",
        ),
        (
            "executor: {type: local-container, docker_image: i, auto_remove_container: false}",
            "executor: {type: local-container, docker_image: i}",
        ),
        (
            "experiment-tracker: {type: mlflow, server_url: 'http://a'}",
            "experiment_tracker: {type: mlflow, server_url: 'http://a'}",
        ),
        ("secrets: {type: env-secrets}", "secrets: {type: env}"),
        (
            "secrets: {type: env-secrets-manager}",
            "secrets: {type: env}",
        ),
        ("pickler: {type: pickle}", ""),
        (
            "executor: {type: argo, image: i, name: x-, parallelism: 0}",
            "executor: {type: argo, image: i, name: x}",
        ),
    ] {
        let [old_meaning, new_meaning] = [old, new].map(|text| read(&[text]).expect(text));
        assert_eq!(old_meaning, new_meaning, "{old}");
    }
}

#[test]
fn patterns_are_relative_to_the_data_folder() {
    for kind in ["file-system", "s3, bucket: b"] {
        let configuration = format!("catalog: {{type: {kind}, compute_data_folder: data}}");
        let pipeline = "steps: {a: {command: x, catalog: {put: [o.csv]}}, \
                        b: {command: x, catalog: {put: [o.csv], compute_data_folder: own}}}";
        let graph = graph(&configuration, pipeline);
        let put: Vec<&str> = graph
            .tasks
            .iter()
            .map(|task| &*task.catalog.put[0])
            .collect();
        assert_eq!(put, ["data/o.csv", "own/o.csv"]);
    }
}

#[test]
fn buckets_are_urls_in_the_run_log() {
    let locations = |text| {
        let context = read(&[text]).expect("a valid configuration").run_context();
        [context.catalog, context.run_log_store].map(|store| store.unwrap().location.unwrap())
    };
    let text = "catalog: {type: minio, bucket: b}\n\
                run-log-store: {type: chunked-s3, config: {s3_bucket: logs, prefix: /a/b/}}\n";
    assert_eq!(
        locations(text),
        ["s3://b?endpoint=http://localhost:9002", "s3://logs/a/b"]
    );

    let text =
        "catalog: {type: gcs, bucket: b}\nrun_log_store: {type: azure, bucket: c, prefix: a}";
    assert_eq!(locations(text), ["gs://b", "az://c/a"]);
}

#[test]
fn unsupported_services_are_rejected_with_a_replacement() {
    #[track_caller]
    fn check(text: &str, expected: &str) {
        let found = read(&[text]).expect_err("an invalid configuration");
        assert!(
            found.len() == 1 && found[0].starts_with(expected),
            "{found:?}"
        );
    }
    check(
        "executor: {type: kfp}",
        "E0152 unsupported executor type `kfp` (use `type: loc",
    );
    check(
        "executor: {type: argo}",
        "E0122 `type: argo` requires an `image` to run steps in",
    );
    check(
        "catalog: {type: k8s-pvc}",
        "E0152 unsupported catalog type `k8s-pvc` (use `type:",
    );
    check(
        "catalog: {type: minio}",
        "E0122 `type: minio` requires `bucket`",
    );
    check(
        "experiment_tracker: {type: mlflow}",
        "E0122 the experiment tracker is missing `server_url`",
    );
    check(
        "notifier: {type: webhook}",
        "E0122 the notifier is missing `url`",
    );
    check(
        "notifier: {type: webhook, url: ftp://x}",
        "E0152 invalid webhook URL `ftp://x`",
    );
    check(
        "notifier: {type: 'exec:m', when: late}",
        "E0152 unknown value `late` for `when`",
    );
    check(
        "catalog: {type: file-sytem}",
        "E0152 unknown catalog type `file-sytem` (did you me",
    );
    check("catalog: {config: {}}", "E0122 `catalog` is missing `type`");
    check(
        "catalogue: {type: do-nothing}",
        "E0102 unknown key `catalogue` in a configuration (di",
    );
    check(
        "[]",
        "E0104 a configuration must be a mapping, found a list",
    );
    let template = "catalog: {type: file-system, catalog_location: $home/x}";
    check(
        template,
        "E0153 variable `$home` is not set (set it with `export DAGMAR_VAR_home=…`)",
    );
    check(
        "executor: {type: mocked, patches: {a: {}}}",
        "E0122 the patch for `a` is missing `command`",
    );
}

#[test]
fn a_mocked_step_does_nothing_unless_it_has_a_patch() {
    let configuration = "
executor:
  type: mocked
  config:
    what: I am allowed
    patches:
      load: {command: my.mock, returns: [rows]}
      tell: {command: 'echo $HOME'}
";
    let pipeline = "
dag:
  start_at: load
  steps:
    load: {type: task, command: my.load, next: fit}
    fit: {type: task, command: ./fit, next: tell, command_type: shell}
    tell: {type: task, command: ./tell, command_type: shell, next: success}
";
    let graph = graph(configuration, pipeline);
    let functions = graph.tasks.iter().map(|task| match &task.function {
        Function::Noop => "nothing",
        Function::Process(TaskCommand::Python(function)) => &function.path,
        Function::Process(TaskCommand::Script { text, .. }) => text,
        Function::Process(_) => "other",
    });
    let mut functions: Vec<_> = functions.collect();
    functions.sort_unstable();
    assert_eq!(functions, ["echo $HOME", "my.mock", "nothing"]);
}

#[test]
fn an_unused_patch_is_reported() {
    let configuration = read(&["executor: {type: mocked, patches: {laod: {command: x}}}"]);
    let configuration = Arc::new(configuration.expect("a valid configuration"));
    let pipeline = "steps: {load: {command: y}}";
    let found = compile_file("p.yaml", pipeline, None, configuration).diagnostics;
    assert!(!found.has_errors());

    let found = found.iter().map(|diagnostic| {
        (
            diagnostic.code,
            diagnostic.message.clone(),
            diagnostic.help.clone(),
        )
    });
    let message = "the configuration patches unknown task `laod`".to_owned();
    let help = Some("did you mean `load`?".to_owned());
    assert_eq!(
        found.collect::<Vec<_>>(),
        [(DiagnosticCode::UnusedPatch, message, help)]
    );
}

#[test]
fn enable_parallel_and_overrides_limit_concurrent_branches() {
    let pipeline = |step_keys: &str| {
        format!(
            "
steps:
  each:
    type: parallel
    {step_keys}
    branches: {{a: {{steps: {{x: {{type: stub}}}}}}, b: {{steps: {{y: {{type: stub}}}}}}}}
"
        )
    };

    let max_parallel_of =
        |configuration: &str, step_keys: &str| match graph(configuration, &pipeline(step_keys))
            .composites[0]
            .mode
        {
            CompositeMode::Parallel { max_parallel, .. } => max_parallel,
            _ => panic!("expected a parallel step"),
        };

    let off = "executor: {type: local, config: {enable_parallel: false}}";
    assert_eq!(max_parallel_of("", ""), None);
    assert_eq!(max_parallel_of(off, ""), Some(1));
    assert_eq!(max_parallel_of(off, "max_parallel: 3"), Some(3));

    let slow = "executor: {type: local, overrides: {slow: {enable_parallel: false}}}";
    assert_eq!(max_parallel_of(slow, ""), None);
    assert_eq!(
        max_parallel_of(slow, "overrides: {local: slow, argo: other}"),
        Some(1)
    );

    let configuration = Arc::new(read(&[slow]).expect("a valid configuration"));
    let text = pipeline("overrides: {local: fast}");
    let found = compile_file("p.yaml", &text, None, configuration)
        .diagnostics
        .render(false);
    assert!(
        found.contains("override `fast` not found") && found.contains("slow"),
        "{found}"
    );
}
