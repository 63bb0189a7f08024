//! The report of a load test as text: the totals, a table of latencies, and any errors.

use std::fmt::Display;

use dagmar_types::error::escape_invisible;

use super::report::{FleetReport, Latencies, LoadReport};

pub fn lines(report: &LoadReport) -> Vec<String> {
    let mut lines = vec![
        total("measured", format!("{:.1} s", report.seconds)),
        total("leader changes", report.leader_changes),
        total("open runs", format!("{:.0}", report.mean_open_runs)),
    ];
    if let Some(fleet) = &report.simulated {
        lines.extend(fleet_lines(fleet, report.seconds));
    }
    lines.push(String::new());
    lines.extend(latency_table(report));

    for (method, requests) in &report.requests {
        if let Some(error) = &requests.last_error {
            lines.push(format!(
                "{method}: {} failed, the last with: {}",
                requests.failed,
                escape_invisible(error)
            ));
        }
    }
    lines
}

fn fleet_lines(fleet: &FleetReport, seconds: f64) -> Vec<String> {
    let rate = fleet.finished_steps as f64 / seconds;
    vec![
        total("running steps", format!("{:.0}", fleet.mean_running_steps)),
        total("busy CPUs", format!("{:.1}%", fleet.busy_percent)),
        total("steps per second", format!("{rate:.1}")),
        total("repeated steps", fleet.repeated_steps),
        total("replaced workers", fleet.replaced_workers),
        total("disconnected workers", fleet.disconnected_workers),
    ]
}

fn total(name: &str, value: impl Display) -> String {
    format!("{name:<22}{value}")
}

fn latency_table(report: &LoadReport) -> Vec<String> {
    let mut table = vec![row("LATENCY", ["COUNT", "MEDIAN", "P99", "MAX"])];
    if let Some(fleet) = &report.simulated {
        table.push(latency_row("urgent step starts", &fleet.urgent_starts));
        table.push(latency_row("worker reconnects", &fleet.reconnects));
        table.push(latency_row(
            "exclusive worker reconnects",
            &fleet.exclusive_reconnects,
        ));
    }
    for (method, requests) in &report.requests {
        table.push(latency_row(method, &requests.succeeded));
    }
    table
}

fn latency_row(name: &str, latencies: &Latencies) -> String {
    let time = |seconds: Option<f64>| match seconds {
        Some(seconds) => format!("{seconds:.3} s"),
        None => "-".to_owned(),
    };
    let cells = [
        latencies.count.to_string(),
        time(latencies.median_seconds),
        time(latencies.p99_seconds),
        time(latencies.max_seconds),
    ];
    row(name, cells)
}

fn row(name: &str, [count, median, p99, max]: [impl Display; 4]) -> String {
    format!("{name:<40}{count:>8}{median:>11}{p99:>11}{max:>11}")
}
