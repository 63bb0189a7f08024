//! Aliases, invalidations, and what retention keeps for references.

use serde_json::{Value as Json, json};

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::project::{CommandOutput, wait_until};
use crate::support::service::{Target, on_each_backend};

/// Adds a mark to its input, so that a result shows the runs that it has passed through.
const PIPELINE: &str = r#"
parameters: {input: raw, asks: false}
steps:
  work:
    command: echo "text=$input+" >> "$DAGMAR_OUTPUT"; echo "$DAGMAR_RUN" > out.txt
    returns: [text]
    catalog: {put: [out.txt]}
  ask: {type: approval, when: params.asks}
result: $text
"#;

fn dagmar(target: &Target<'_>, line: &str) -> CommandOutput {
    target.dagmar(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn json(target: &Target<'_>, line: &str) -> Json {
    let output = dagmar(target, &format!("{line} -o json"));
    assert_eq!(output.code, Some(0), "{output:?}");
    serde_json::from_str(&output.out).unwrap()
}

fn column(rows: &Json, field: &str) -> Json {
    rows.as_array()
        .unwrap()
        .iter()
        .map(|row| row[field].clone())
        .collect()
}

/// Runs `a`, `b` and `c`, each from the one before. `model@prod` ends up pointing to `c`.
fn build_chain(target: &Target<'_>) {
    for (run, input) in [
        ("a", "raw"),
        ("b", "ref:model@prod"),
        ("c", "ref:model@prod"),
    ] {
        json(target, &format!("run --run-id {run} -p input={input}"));
        json(target, &format!("catalog alias model@prod {run}/work"));
    }
}

#[test]
fn an_invalidation_reaches_earlier_live_and_later_users() {
    on_each_backend(PIPELINE, |target| {
        build_chain(target);
        json(target, "run --run-id unrelated");
        target.start("live", &["-p", "input=ref:model@prod", "-p", "asks=true"]);
        wait_for_approval(target, "live");
        json(target, "catalog alias data@raw a");

        assert_eq!(
            json(target, "catalog invalidate a --dry-run")["stale_run_count"],
            3
        );
        assert_eq!(json(target, "show a")["state"], "succeeded");
        let report = json(target, "catalog invalidate a -m duplicates");
        assert_eq!(
            column(&report["stale_runs"], "run_id"),
            json!(["b", "c", "live"])
        );
        assert_eq!(
            column(&report["aliases"], "status"),
            json!(["invalidated", "stale"])
        );

        assert_eq!(
            column(&json(target, "ls --state failed"), "run_id"),
            json!(["a"])
        );
        assert_eq!(dagmar(target, "wait a").code, Some(1));
        for line in [
            "run -p input=ref:data@raw",
            "run --use-cached a",
            "catalog alias x@y a",
        ] {
            let refused = dagmar(target, line);
            assert!(
                refused.code != Some(0) && refused.err.contains("duplicates"),
                "{refused:?}"
            );
        }

        assert_success(dagmar(target, "approve live"));
        json(target, "wait live");
        let later = dagmar(target, "run --run-id later -p input=ref:model@prod");
        assert_exit(later, 0, &["later is stale"]);
        for run in ["c", "live", "later"] {
            let reason = &json(target, &format!("show {run}"))["reason"];
            let cause = "built from a, which was invalidated by ";
            assert!(reason.to_string().contains(cause), "{run}: {reason}");
        }

        // The alias still means the bad generation after a retry, until it is set again.
        assert_eq!(json(target, "retry a")["state"], "succeeded");
        assert_eq!(
            json(target, "catalog alias data@raw")[0]["status"],
            "invalidated"
        );
        assert_eq!(json(target, "catalog alias model@prod a")["status"], "ok");
        assert_eq!(json(target, "retry b")["reason"], "");
    });
}

fn wait_for_approval(target: &Target<'_>, run: &str) {
    wait_until("the run awaits approval", || {
        (json(target, &format!("show {run}"))["state"] == "awaiting_approval").then_some(())
    });
}

#[test]
fn retention_keeps_needed_runs_and_the_lineage_of_the_others() {
    on_each_backend(PIPELINE, |target| {
        build_chain(target);
        let lineage = json(target, "catalog lineage c:out.txt");
        assert_eq!(column(&lineage["steps"], "run_id"), json!(["c", "b", "a"]));

        json(target, "run --run-id used");
        target.start(
            "live",
            &["-p", "input=ref:pipeline@latest", "-p", "asks=true"],
        );
        wait_for_approval(target, "live");
        json(target, "run --run-id newest");
        assert_exit(dagmar(target, "rm c"), 2, &["the alias model@prod"]);
        assert_exit(dagmar(target, "rm used"), 2, &["the live run live"]);
        assert_exit(
            dagmar(target, "rm --before 0s"),
            0,
            &["kept c", "kept used", "kept newest"],
        );
        assert_success(dagmar(target, "cancel live"));

        let links = &json(target, "catalog lineage c:out.txt")["run_links"];
        assert_eq!(column(links, "source_run_id"), json!(["b", "a"]));
        assert_eq!(column(links, "source_removed"), json!([true, true]));
        json(target, "catalog invalidate a -m duplicates");
        assert_eq!(json(target, "catalog alias")[0]["status"], "stale");

        json(target, "catalog alias model@prod --delete");
        let history = json(target, "catalog alias model@prod");
        assert_eq!(column(&history, "run_id"), json!([null, "c", "b", "a"]));
        assert_success(dagmar(target, "rm c"));
    });
}

#[test]
fn invalidated_results_leave_the_cache() {
    let pipeline = r#"steps: {work: {command: 'echo n=1 >> "$DAGMAR_OUTPUT"', cache: true}}"#;
    on_each_backend(pipeline, |target| {
        let is_hit = |run: &str| {
            let log = json(target, &format!("run --run-id {run}"));
            log["steps"]["work"]["cache"]["from"].is_string()
        };
        assert!(!is_hit("a") && is_hit("b"));
        let report = json(target, "catalog invalidate a -m wrong");
        assert_eq!(column(&report["stale_runs"], "run_id"), json!(["b"]));

        // A run that has only restored a bad result takes it out of the cache too.
        assert!(!is_hit("c") && is_hit("d"));
        json(target, "catalog invalidate d -m wrong");
        assert!(!is_hit("e"));
    });
}
