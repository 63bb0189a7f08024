//! Tests of the JSON run log: every key, and entries in a wrong order.

use dagmar_types::artifact_listing::NoListings;
use dagmar_types::graph::{
    Composite, CompositeMode, EdgeKind, Function, MapItems, Resources, SectionBuilder, Shell, Task,
    TaskCommand,
};
use dagmar_types::ids::{CompositeNo, SectionNo, TaskNo};

use super::*;
use crate::fixture;

/// The graph of the run log in `fixture`.
pub(crate) fn graph() -> Graph {
    let task = |text: &str| Task {
        function: Function::Process(TaskCommand::Script {
            text: text.to_owned(),
            shell: Shell::Sh,
        }),
        max_attempts: 2,
        backoff: None,
        time_limit: None,
        resources: Resources::default(),
        guarantees: Default::default(),
        mutex: None,
        ..Task::default()
    };

    let mut root = SectionBuilder::default();
    let extract = root.node(
        "extract",
        dagmar_types::graph::NodeKind::Task(TaskNo(0)),
        true,
    );
    let map = root.node(
        "m",
        dagmar_types::graph::NodeKind::Composite(CompositeNo(0)),
        true,
    );
    let report = root.node("report", dagmar_types::graph::NodeKind::Stub, true);
    root.edge(extract, EdgeKind::Needs, map);
    root.edge(map, EdgeKind::Needs, report);
    let mut body = SectionBuilder::default();
    body.node("w", dagmar_types::graph::NodeKind::Task(TaskNo(1)), true);
    let mode = CompositeMode::Map {
        body: SectionNo(1),
        items: MapItems::of("items", "x"),
        index_as: None,
        max_parallel: None,
        reducer: None,
        allowance: None,
    };
    Graph {
        name: "hello".to_owned(),
        tasks: vec![task("extract"), task("square")],
        composites: vec![Composite::new(mode)],
        sections: vec![root.finish(), body.finish()],
        ..Graph::default()
    }
}

fn render(entries: Vec<RunLogEntry>, is_interrupted: bool) -> io::Result<serde_json::Value> {
    let record = fixture::record();
    let graph = graph();
    let code = [fixture::code()];
    let interrupted = RunRecord {
        status: crate::RunStatus::Running,
        hold: Some(crate::RunHold::Interrupted),
        ..record.clone()
    };
    let record = if is_interrupted {
        &interrupted
    } else {
        &record
    };

    let header = RunLogHeader {
        record,
        graph: &graph,
        code: &code,
    };
    document(header, entries)
}

fn document(header: RunLogHeader<'_>, entries: Vec<RunLogEntry>) -> io::Result<Json> {
    let mut out = Vec::new();
    let mut writer = RunLogWriter::begin(&mut out, header, &NoListings)?;
    for entry in entries {
        writer.entry(entry)?;
    }
    writer.finish()?;
    Ok(serde_json::from_slice(&out)?)
}

fn keys(value: &serde_json::Value) -> String {
    let keys: Vec<&str> = value
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect();
    keys.join(" ")
}

#[test]
fn magnus_keys_come_first_and_in_their_order() {
    let document = render(fixture::run_log(), false).unwrap();
    assert_eq!(
        keys(&document),
        "run_id dag_hash use_cached tag original_run_id status steps parameters run_config \
         generation state reason parameters_at_start submitted ended counts log_indices"
    );
    assert_eq!(document["status"], "FAIL");
    assert_eq!(document["parameters"]["n"], 5);
    assert_eq!(keys(&document["steps"]), "extract m report");

    let step = &document["steps"]["extract"];
    assert_eq!(
        keys(step),
        "name internal_name path status step_type message mock code_snapshot code_identities \
         attempts user_defined_metrics branches data_catalog outputs ended_index"
    );
    assert_eq!(
        keys(&step["code_identities"][0]),
        "code_identifier code_identifier_type code_identifier_dependable code_identifier_url \
         code_identifier_message"
    );

    let attempt = &step["attempts"][0];
    assert_eq!(
        keys(attempt),
        "attempt_number start_time end_time duration status message parameters code_snapshot \
         code_identity worker last_lines error_line usage log granted_index recorded_index"
    );
    assert_eq!(attempt["status"], "FAIL");
    assert_eq!(attempt["message"], "exit 1");

    let usage = serde_json::json!({
        "cpu_seconds": 0.0042,
        "peak_memory_bytes": 31_000_000,
        "requested_cpus": 0.5,
        "requested_memory_bytes": null,
    });
    assert_eq!(attempt["usage"], usage);
    assert_eq!(attempt["duration"], "0:00:00.009299");
    assert_eq!(
        attempt["parameters"],
        serde_json::json!({"items": [1, 2], "n": 4, "x": 1})
    );
    assert_eq!(step["attempts"][1]["attempt_number"], 2);

    let skipped = &document["steps"]["report"];
    assert_eq!(skipped["status"], "SKIPPED");
    assert_eq!(skipped["message"], "upstream failed: m");
    assert_eq!(skipped["step_type"], "stub");
}

#[test]
fn map_items_are_listed_under_branches_with_their_text() {
    let document = render(fixture::run_log(), false).unwrap();
    let map = &document["steps"]["m"];
    assert_eq!(map["step_type"], "map");
    assert_eq!(keys(&map["branches"]), "m.0 m.1");

    let branch = &map["branches"]["m.1"];
    assert_eq!(keys(branch), "internal_name status label steps");
    assert_eq!(
        (&branch["status"], &branch["label"]),
        (&"FAIL".into(), &"2".into())
    );

    let inner = &branch["steps"]["m.1.w"];
    assert_eq!(
        (&inner["name"], &inner["internal_name"]),
        (&"w".into(), &"m.1.w".into())
    );
    assert_eq!(inner["step_type"], "task");
    assert_eq!(inner["attempts"][0]["message"], "killed by SIGKILL");
}

#[test]
fn the_configuration_contains_the_graph_as_a_dag() {
    let document = render(Vec::new(), true).unwrap();
    assert_eq!(document["status"], "INTERRUPTED");
    assert_eq!(document["state"], "interrupted");

    let configuration = &document["run_config"];
    assert_eq!(
        keys(configuration),
        "executor experiment_tracker pipeline_file parameters_file configuration_file tag run_id \
         variables use_cached original_run_id dag dag_hash execution_plan submitter host"
    );
    assert_eq!(configuration["executor"]["service_name"], "local");
    assert_eq!(configuration["submitter"]["name"], "anna");

    let dag = &configuration["dag"];
    assert_eq!(
        keys(dag),
        "start_at name description max_time internal_branch_name steps"
    );
    assert_eq!(
        (&dag["start_at"], &dag["name"]),
        (&"extract".into(), &"hello".into())
    );

    let map = &dag["steps"]["m"];
    assert_eq!(map["needs"], serde_json::json!(["extract"]));
    assert_eq!(map["is_composite"], true);

    let inner = &map["branch"]["steps"]["w"];
    assert_eq!(inner["internal_name"], "m.map_variable_placeholder.w");
    assert_eq!(inner["command"], "square");
}

#[test]
fn a_task_has_all_that_it_sets_except_what_may_be_private() {
    let mut graph = graph();
    let task = &mut graph.tasks[0];
    task.placement.amounts = vec![("gpus".into(), 2)];
    task.pool = Some("db".into());
    task.secrets.names = vec!["TOKEN".into()];
    task.secrets.source = dagmar_types::graph::SecretSource::Command {
        text: "echo hunter2".into(),
    };
    task.environment.executor = r#"exec:nice {"token": "hunter2"}"#.parse().ok();
    task.catalog.put = vec!["rows.csv".into()];
    task.catalog.is_optional = true;

    let record = fixture::record();
    let header = RunLogHeader {
        record: &record,
        graph: &graph,
        code: &[],
    };
    let document = document(header, Vec::new()).unwrap();

    let expected = serde_json::json!({
        "type": "task",
        "name": "extract",
        "internal_name": "extract",
        "internal_branch_name": "",
        "is_composite": false,
        "command_type": "shell",
        "command": "extract",
        "executor": "exec:nice",
        "catalog": {"get": [], "put": ["rows.csv"], "optional": true},
        "max_attempts": 2,
        "resources": {"cpus": 1, "gpus": 2},
        "secrets": ["TOKEN"],
        "pool": "db",
    });
    assert_eq!(document["run_config"]["dag"]["steps"]["extract"], expected);
}

#[test]
fn a_long_initial_value_is_not_repeated_at_each_attempt() {
    let mut record = fixture::record();
    let graph = graph();
    let long = dagmar_types::value::Value::text(&"x".repeat(5_000));
    let short = dagmar_types::value::Value::infer("4");
    record.initial_parameters = vec![("long".into(), long), ("n".into(), short)];
    let header = RunLogHeader {
        record: &record,
        graph: &graph,
        code: &[],
    };

    let document = document(header, fixture::run_log()).unwrap();
    let attempt = &document["steps"]["extract"]["attempts"][0];
    assert_eq!(attempt["parameters"], serde_json::json!({"n": 4, "x": 1}));
    assert_eq!(
        attempt["parameters_as_at_start"],
        serde_json::json!(["long"])
    );
    assert_eq!(
        document["steps"]["extract"]["code_identities"],
        serde_json::json!([])
    );
}

#[test]
fn entries_out_of_order_are_rejected() {
    let mut run_log = fixture::run_log();
    run_log.remove(2);
    let error = render(run_log, false).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}
