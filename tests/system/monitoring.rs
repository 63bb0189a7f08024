//! The alerting rules, the dashboard's queries and the daemons' metrics, checked by `promtool`.

use std::fs::File;
use std::process::Command;

use serde_json::json;

use crate::support::monitoring::{dashboard_queries, scrapes_after_a_run};
use crate::support::project::TestProject;
use crate::support::repository;
use crate::tools::require_program;

#[track_caller]
fn promtool(configure: impl FnOnce(&mut Command) -> &mut Command) {
    require_program("promtool", "prometheus");
    let output = configure(&mut Command::new("promtool"))
        .output()
        .expect("it is installed");
    let text = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&text)
    );
}

#[test]
fn each_alert_fires_for_its_fault_alone() {
    let tests = repository::path("deploy/monitoring/alerts.test.yml");
    promtool(|command| command.args(["test", "rules"]).arg(tests));
}

#[test]
fn the_queries_of_the_dashboard_are_valid() {
    let rules = dashboard_queries().into_iter().enumerate().map(|(number, query)| {
        json!({ "record": format!("query_{number}"), "expr": query.replace("$__rate_interval", "1m") })
    });
    let rules = json!({ "groups": [{ "name": "dashboard", "rules": Vec::from_iter(rules) }] });
    let project = TestProject::new();
    project.write("rules.json", &rules.to_string());
    promtool(|command| {
        command
            .args(["check", "rules"])
            .arg(project.path("rules.json"))
    });
}

#[test]
fn metrics_follow_the_conventions_of_prometheus() {
    let project = TestProject::new();
    for scrape in scrapes_after_a_run() {
        project.write("scrape", &scrape);
        let scrape = File::open(project.path("scrape")).expect("it was just written");
        promtool(|command| command.args(["check", "metrics"]).stdin(scrape));
    }
}
