//! Gauges in the text format of Prometheus.
//!
//! Each scrape writes them anew, so the series of a removed worker or pipeline disappears with it.
//! `declare` starts a gauge, and each `sample` adds a line such as `dagmar_workers{state="lost"}
//! 2`.

use std::fs;

use dagmar_types::time::{Span, WallTime};
use rustix::process::{Resource, getrlimit};

use crate::clock;
use crate::monitoring::health::{DaemonKind, HealthReport};

/// The gauges of one scrape.
#[derive(Debug, Default)]
pub struct Gauges {
    text: String,
    /// The gauge that was declared last.
    name: &'static str,
}

pub fn seconds(span: Span) -> f64 {
    span.as_std().as_secs_f64()
}

/// Seconds since the Unix epoch.
pub fn timestamp(time: WallTime) -> f64 {
    time.0 as f64 / 1e6
}

impl Gauges {
    /// Adds a gauge without labels. None leaves it without a value.
    pub fn set(&mut self, name: &'static str, help: &str, value: impl Into<Option<f64>>) {
        self.declare(name, help);
        if let Some(value) = value.into() {
            self.sample(&[], value);
        }
    }

    /// Starts a gauge, to which the following samples belong.
    pub fn declare(&mut self, name: &'static str, help: &str) {
        self.name = name;
        self.text += &format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
    }

    /// The values of labels may come from users. Empty ones are left out.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: f64) {
        let labels: Vec<String> = labels
            .iter()
            .filter(|(_, text)| !text.is_empty())
            .map(|(name, text)| format!("{name}=\"{}\"", escape_label_value(text)))
            .collect();

        self.text += self.name;
        if !labels.is_empty() {
            self.text.push('{');
            self.text += &labels.join(",");
            self.text.push('}');
        }
        self.text += &format!(" {value}\n");
    }

    /// Adds the size and the free space of the daemon's disk, in bytes.
    pub fn disk(&mut self, daemon: DaemonKind, total: u64, free: u64) {
        let labels = [("daemon", daemon.as_str())];
        self.declare(
            "dagmar_disk_bytes",
            "Size of the file system of the data directory",
        );
        self.sample(&labels, total as f64);
        self.declare("dagmar_disk_free_bytes", "Free space on that file system");
        self.sample(&labels, free as f64);
    }

    pub fn into_text(self) -> String {
        self.text
    }

    pub(crate) fn health(&mut self, daemon: DaemonKind, report: &HealthReport) {
        self.set(
            "dagmar_ready",
            "1 if /readyz returns 200",
            f64::from(report.is_ready()),
        );
        self.declare("dagmar_healthy", "1 if the health check passes");
        for result in &report.0 {
            let labels = [("daemon", daemon.as_str()), ("check", result.check.name)];
            self.sample(&labels, f64::from(result.error.is_none()));
        }
    }

    pub(crate) fn process(&mut self, daemon: DaemonKind, started_at: WallTime) {
        self.declare("dagmar_build_info", "The kind of daemon and its version");
        self.sample(
            &[
                ("daemon", daemon.as_str()),
                ("version", env!("CARGO_PKG_VERSION")),
            ],
            1.0,
        );
        self.set(
            "dagmar_time_seconds",
            "The time on this host's clock",
            timestamp(clock::wall()),
        );
        self.set(
            "process_start_time_seconds",
            "When the process started",
            timestamp(started_at),
        );
        let open = fs::read_dir("/proc/self/fd")
            .ok()
            .map(|files| files.count() as f64);
        self.set("process_open_fds", "Number of open file descriptors", open);
        let limit = getrlimit(Resource::Nofile)
            .current
            .map(|limit| limit as f64);
        self.set("process_max_fds", "Limit on open file descriptors", limit);
        self.set(
            "process_resident_memory_bytes",
            "Resident memory size",
            resident_memory_bytes(),
        );

        // The kernel keeps this counter, so it is read at each scrape, like a gauge.
        let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        self.name = "process_cpu_seconds_total";
        self.text += &format!("# HELP {0} CPU time\n# TYPE {0} counter\n", self.name);
        self.sample(&[], cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9);
    }
}

fn escape_label_value(text: &str) -> String {
    text.replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

fn resident_memory_bytes() -> Option<f64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let size = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: f64 = size.split_whitespace().next()?.parse().ok()?;
    Some(kilobytes * 1_024.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_cannot_break_out_of_its_quotes() {
        let mut gauges = Gauges::default();
        gauges.declare("a", "Help");
        gauges.sample(
            &[("empty", ""), ("name", "\\\"} 1\nb\té"), ("other", "x")],
            0.5,
        );
        gauges.sample(&[("empty", "")], 2.0);
        gauges.set("b", "Unknown", None);
        let expected = "# HELP a Help\n# TYPE a gauge\n\
                        a{name=\"\\\\\\\"} 1\\nb\té\",other=\"x\"} 0.5\na 2\n\
                        # HELP b Unknown\n# TYPE b gauge\n";
        assert_eq!(gauges.into_text(), expected);
    }
}
