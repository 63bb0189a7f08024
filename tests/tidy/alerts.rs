//! The alerting rules, their tests, the runbook and the list of faults agree.

use super::assert_none;
use crate::support::monitoring::{alert_rules, dashboard_panels};
use crate::support::repository;

const RUNBOOK: &str = "docs/reference/runbook.md";

fn alert_names() -> Vec<String> {
    let rules = alert_rules();
    rules
        .iter()
        .map(|rule| rule["alert"].as_str().expect("it has a name").to_owned())
        .collect()
}

#[test]
fn the_runbook_has_one_entry_for_each_alert() {
    let entries = repository::text(RUNBOOK)
        .lines()
        .filter_map(|line| line.strip_prefix("### "));
    assert_eq!(Vec::from_iter(entries), alert_names());
    for (rule, name) in alert_rules().iter().zip(alert_names()) {
        assert_eq!(
            rule["annotations"]["runbook"],
            format!("{RUNBOOK}#{}", name.to_lowercase())
        );
    }
}

#[test]
fn the_runbook_names_panels_that_exist() {
    let panels = dashboard_panels();
    let text = repository::text(RUNBOOK)
        .replace("\n   ", " ")
        .replace('\n', " ");
    let named = text
        .split("panel *")
        .skip(1)
        .filter_map(|rest| rest.split('*').next());
    let missing = named.filter(|title| panels.iter().all(|panel| panel["title"] != *title));
    assert_none(missing.map(|title| format!("the dashboard has no panel {title}")));
}

#[test]
fn each_alert_fires_in_a_test() {
    let tests = repository::text("deploy/monitoring/alerts.test.yml");
    let is_tested = |name: &String| tests.contains(&format!("labels: '{{alertname=\"{name}\""));
    let untested = alert_names().into_iter().filter(|name| !is_tested(name));
    assert_none(untested.map(|name| format!("alerts.test.yml never expects {name}")));
}

#[test]
fn each_fault_names_its_alerts_or_needs_no_operator() {
    let link = |name: String| format!("[{name}](runbook.md#{})", name.to_lowercase());
    let links: Vec<String> = alert_names().into_iter().map(link).collect();
    let rows = repository::text("docs/reference/faults.md")
        .lines()
        .filter(|line| line.starts_with("| "));
    let rows: Vec<&str> = rows.filter(|row| !row.starts_with("| Fault |")).collect();
    assert!(!rows.is_empty());
    assert_none(rows.into_iter().filter_map(|row| {
        let alerts = row.split(" | ").nth(2).unwrap_or_default();
        let is_valid = alerts == "Needs no operator"
            || alerts
                .split(", ")
                .all(|alert| links.iter().any(|link| link == alert));
        (!is_valid).then(|| format!("docs/reference/faults.md: no link to an alert in {row}"))
    }));
}
