//! Tells the daemon what the running tasks use, from the samples that the watchdog takes anyway.

use crate::event_loop::Supervisor;
use crate::limits::{USAGE_REPORT_INTERVAL_US, USAGE_WINDOW_MIN_US};
use crate::protocol::{CurrentUsage, Event};

/// What the processes of a task used when they were last sampled. A resident process keeps it from
/// task to task.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gauge {
    /// None before the first sample.
    memory: Option<u64>,
    /// The most memory since the last report.
    peak_memory: u64,
    cpu_us: u64,
    /// The part of `cpu_us` that earlier reports have covered.
    reported_cpu_us: u64,
    /// When the last report was sent, or else when the process started.
    reported_at: u64,
}

/// The time since the last report.
#[derive(Default)]
pub struct ReportWindow {
    since: u64,
    /// The CPU time of processes that have ended in it.
    ended_cpu_us: u64,
}

impl Gauge {
    pub fn starting_at(now: u64) -> Gauge {
        Gauge {
            reported_at: now,
            ..Gauge::default()
        }
    }

    /// `cpu_us` counts from the start. It can fall, when an orphan takes its share away.
    pub fn observe(&mut self, cpu_us: u64, memory: u64) {
        self.cpu_us = self.cpu_us.max(cpu_us);
        self.memory = Some(memory);
        self.peak_memory = self.peak_memory.max(memory);
    }

    /// Returns the CPU time and the usage since the last call. None if too little is known yet.
    fn take(&mut self, now: u64) -> Option<(u64, CurrentUsage)> {
        let window_us = now.saturating_sub(self.reported_at);
        if window_us < USAGE_WINDOW_MIN_US {
            return None;
        }
        let cpu_us = self.cpu_us - self.reported_cpu_us;
        let usage = CurrentUsage {
            cpu_millis: cpu_millis(cpu_us, window_us),
            memory: self.memory?.max(std::mem::take(&mut self.peak_memory)),
        };
        self.reported_cpu_us = self.cpu_us;
        self.reported_at = now;
        Some((cpu_us, usage))
    }
}

impl ReportWindow {
    /// Counts a process that has ended after `cpu_us`, so that a worker that is busy with short
    /// tasks does not look idle.
    pub fn add_ended(&mut self, gauge: &Gauge, cpu_us: u64) {
        self.ended_cpu_us += gauge.cpu_us.max(cpu_us) - gauge.reported_cpu_us;
    }
}

fn cpu_millis(cpu_us: u64, window_us: u64) -> u32 {
    u32::try_from(cpu_us.saturating_mul(1_000) / window_us).unwrap_or(u32::MAX)
}

impl Supervisor {
    /// Call it right after a round of samples, so that each rate covers whole rounds.
    pub(crate) fn report_usage_if_due(&mut self, now: u64) {
        let window_us = now.saturating_sub(self.report_window.since);
        if window_us < USAGE_REPORT_INTERVAL_US || !self.can_send() || self.outgoing.is_full() {
            return;
        }

        let mut tasks = Vec::new();
        let mut cpu_us = self.report_window.ended_cpu_us;
        let mut memory = 0;
        for process_index in [&self.tasks.indices(), self.tasks.idle()].concat() {
            let process = self.process(process_index);
            let Some((used_us, usage)) = process.and_then(|process| process.gauge.take(now)) else {
                continue;
            };
            cpu_us += used_us;
            memory += usage.memory;

            // The items of a shared process all get the figures of that process.
            let served = self.item_indices(process_index);
            for task_index in served.into_iter().chain([process_index]) {
                if let Some(task) = self.tasks.get(task_index).filter(|task| !task.is_idle) {
                    tasks.push((task.fence, usage));
                }
            }
        }

        self.report_window = ReportWindow {
            since: now,
            ended_cpu_us: 0,
        };
        let total = CurrentUsage {
            cpu_millis: cpu_millis(cpu_us, window_us),
            memory,
        };
        self.outgoing.push(&Event::Usage { total, tasks });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    #[test]
    fn each_report_covers_the_time_since_the_previous_one() {
        let mut gauge = Gauge::starting_at(10 * SECOND);
        assert_eq!(gauge.take(12 * SECOND), None, "nothing was sampled");

        let mut rate_after = |cpu_us, now| {
            gauge.observe(cpu_us, 7);
            gauge.take(now).map(|(_, usage)| usage.cpu_millis)
        };
        assert_eq!(rate_after(8 * SECOND, 14 * SECOND), Some(2_000));
        assert_eq!(rate_after(9 * SECOND, 14 * SECOND + 1), None);
        assert_eq!(rate_after(9 * SECOND, 16 * SECOND), Some(500));
        assert_eq!(rate_after(SECOND, 18 * SECOND), Some(0));
    }
}
