//! A pipeline that passes artifacts between steps, for tests of every kind of store.

use serde_json::{Value as Json, json};

use crate::support::project::CommandOutput;

/// The last step sees the artifacts of both earlier steps, and no file that was not stored.
pub const PIPELINE: &str = "
parameters: {cities: [oslo, bergen]}
steps:
  make:
    command: mkdir -p data; echo 1,2 > data/a.csv; echo x > data/a.log
    catalog: {put: [data/*.csv]}
  each:
    needs: [make]
    type: map
    iterate_on: cities
    iterate_as: city
    max_parallel: 1
    branch:
      steps:
        ask: {command: 'cat data/a.csv > $city.txt', catalog: {get: [data], put: ['*.txt']}}
  sum:
    needs: [each]
    command: cat data/a.csv bergen.txt oslo.txt; env | grep -c 'file ' || true
    catalog: {get: [data/a.csv, '*.txt']}
";

pub fn check_artifact_flow(dagmar: &dyn Fn(&[&str]) -> CommandOutput) {
    let output = dagmar(&["run", "--run-id", "r"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(dagmar(&["logs", "r/sum"]).out, "1,2\n1,2\n1,2\n0\n");

    let shown = dagmar(&["show", "r"]).out;
    assert!(shown.contains("data/a.csv (4 bytes)"), "{shown}");
    let record: Json = serde_json::from_str(&dagmar(&["show", "r", "-o", "json"]).out)
        .expect("the run log is JSON");
    let data = |step: &str| {
        let entries = record["steps"][step]["data_catalog"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        entries
            .iter()
            .map(|entry| json!([entry["stage"], entry["name"]]))
            .collect::<Vec<_>>()
    };

    assert_eq!(data("make"), [json!(["put", "data/a.csv"])]);
    let expected = ["bergen.txt", "data/a.csv", "oslo.txt"].map(|name| json!(["get", name]));
    assert_eq!(data("sum"), expected);
    assert_eq!(record["parameters"], json!({"cities": ["oslo", "bergen"]}));
}
