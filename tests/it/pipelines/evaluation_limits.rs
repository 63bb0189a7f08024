//! Input that multiplies: it fails with the name of a limit, and daemons with 1 GB go on working.

use dagmar_types::ids::Digest;
use dagmar_types::large_value;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::{Value as Json, json};

use crate::integrations::destinations::call;
use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

const DAEMON_BYTES: u64 = 1_000_000_000;
const TEXT_BYTES: usize = 12_000_000;
const MEMORY_LIMIT: &str = "exceeds the limit of 512 MiB of memory";
const VALUES_LIMIT: &str = "exceed the limit of 256 MiB";

fn small_cluster(project: TestProject) -> Cluster {
    let cluster = Cluster::in_project(project);
    for daemon in cluster.coordinator.iter().chain(&cluster.worker) {
        let limit = Rlimit {
            current: Some(DAEMON_BYTES),
            maximum: Some(DAEMON_BYTES),
        };
        prlimit(Pid::from_raw(daemon.id() as i32), Resource::Data, limit).unwrap();
    }
    cluster
}

/// The step `refer` returns lists with 2, 20 and 100 references to one large value.
fn project_with_references(steps: &Json) -> TestProject {
    let text = format!("\"{}\"", "x".repeat(TEXT_BYTES));
    let reference = large_value::reference(Digest::of(text.as_bytes()), text.len());
    let lists = [2, 20, 100].map(|count| {
        format!(
            "refs{count}=[{}]\n",
            vec![reference.raw_json(); count].join(", ")
        )
    });

    let mut steps = steps.clone();
    let store =
        format!("(printf text=; head -c {TEXT_BYTES} /dev/zero | tr '\\0' x) > $DAGMAR_OUTPUT");
    steps["store"] = json!({"command": store});
    steps["refer"] =
        json!({"needs": ["store"], "with": {}, "command": "cat lists > $DAGMAR_OUTPUT"});
    let project = TestProject::with(&json!({ "steps": steps }).to_string());
    project.write("lists", &lists.concat());
    project
}

#[test]
fn a_pipeline_that_multiplies_is_refused() {
    let cluster = small_cluster(TestProject::with("steps: {a: {type: stub, when: '1 < 2'}}"));
    let text = "x".repeat(100_000);
    let aliases = format!(
        "parameters: {{a: &a {text}, b: &b [{}], c: [{}]}}\nsteps: {{a: {{type: stub}}}}",
        "*a,".repeat(500),
        "*b,".repeat(500)
    );
    let steps: String = (0..20_000)
        .map(|step| format!("  s{step}: {{command: x{step}}}\n"))
        .collect();
    let inherited = format!("working_dir: {text}\nsteps:\n{steps}");

    for (pipeline, limit) in [
        (aliases, "64 MiB after expanding aliases"),
        (inherited, MEMORY_LIMIT),
    ] {
        let request = json!({"submission": {"pipeline": pipeline}});
        let response = call(&cluster, "RunService/PlanRun", &request);
        assert!(response.contains(limit), "{response:.1000}");
    }
    assert_eq!(cluster.dagmar(&["run"]).code, Some(0));
}

#[test]
fn references_that_multiply_fail_only_their_step() {
    let stub = |when: &str| json!({"needs": ["refer"], "type": "stub", "when": when});
    let script = |list: &str| {
        let command = "wc -c < $DAGMAR_PARAMETERS";
        json!({"needs": ["refer"], "with": {"list": list}, "command": command})
    };
    let steps = json!({
        "over_budget": stub("size(params.refs100) > 0 && false"),
        "out_of_memory": stub("size(params.refs20) > 0 || true"),
        "ordinary": stub("has(params.nothing) == false"),
        "too_much": script("$refs100"),
        "much": script("$refs2"),
    });
    let check = |dagmar: &dyn Fn(&[&str]) -> CommandOutput| {
        let run = dagmar(&["run", "--run-id", "r"]);
        assert_eq!(run.code, Some(1), "{run:?}");
        let log: Json = serde_json::from_str(&dagmar(&["show", "r", "-o", "json"]).out).unwrap();
        for (step, expected) in [
            ("over_budget", VALUES_LIMIT),
            ("out_of_memory", MEMORY_LIMIT),
            ("too_much", "repeat beyond the limit of 512 MiB"),
            ("ordinary", "\"SUCCESS\""),
        ] {
            let record = log["steps"][step].to_string();
            assert!(record.contains(expected), "{step}: {record:.2000}\n{run:?}");
        }

        let file_bytes = 2 * TEXT_BYTES + r#"{"list": ["", ""]}"#.len() + 1;
        assert_eq!(
            dagmar(&["logs", "r/much"]).out.trim(),
            file_bytes.to_string()
        );
    };

    let cluster = small_cluster(project_with_references(&steps));
    check(&|arguments| cluster.dagmar(arguments));
    check(&|arguments| cluster.project.dagmar(arguments));
}
