//! The CPUs, the memory and the GPUs of an attempt over time, as lines for its log.
//!
//! Each point covers a share of the attempt's age, so their number grows only with the logarithm of
//! its duration: there are about 2,700 after a day, and 5,700 after a year.

use std::fmt::Write as _;

use dagmar_supervisor::protocol::CurrentUsage;
use dagmar_types::step_metrics::MetricRecord;
use dagmar_types::time::{Span, WallTime};
use dagmar_types::usage::{CPU_CURVE, CurrentGpuUsage, GPU_CURVE, GPU_MEMORY_CURVE, MEMORY_CURVE};

/// A point covers at least the age of the attempt divided by this.
const RESOLUTION: u64 = 500;
/// A shorter attempt has no curve.
const POINTS_MIN: usize = 2;
/// How long points are collected. A step that prints nothing then causes few uploads.
const BATCH_INTERVAL: Span = Span::from_secs(60);

#[derive(Default)]
pub struct UsageCurve {
    started_at: WallTime,
    /// The samples since the last point.
    open: OpenPoint,
    last_point_at: WallTime,
    point_count: usize,
    /// The points that have not been taken.
    lines: String,
    taken_at: WallTime,
}

#[derive(Default)]
struct OpenPoint {
    sample_count: u64,
    cpu_millis_sum: u64,
    peak_memory: u64,
    gpu_sample_count: u64,
    gpu_percent_sum: u64,
    peak_gpu_memory: Option<u64>,
    last_sample_at: WallTime,
}

impl UsageCurve {
    pub fn new(started_at: WallTime) -> Self {
        UsageCurve {
            started_at,
            last_point_at: started_at,
            taken_at: started_at,
            ..UsageCurve::default()
        }
    }

    pub fn add(&mut self, usage: CurrentUsage, gpus: Option<CurrentGpuUsage>, now: WallTime) {
        self.open.sample_count += 1;
        self.open.cpu_millis_sum += u64::from(usage.cpu_millis);
        self.open.peak_memory = self.open.peak_memory.max(usage.memory);
        let gpu_memory = gpus.map(|gpus| gpus.memory_bytes);
        self.open.peak_gpu_memory = self.open.peak_gpu_memory.max(gpu_memory);
        if let Some(percent) = gpus.and_then(|gpus| gpus.utilization_percent) {
            self.open.gpu_sample_count += 1;
            self.open.gpu_percent_sum += u64::from(percent);
        }
        self.open.last_sample_at = now;
        if now.since(self.last_point_at).0 >= now.since(self.started_at).0 / RESOLUTION {
            self.end_point();
        }
    }

    /// Makes a point of the samples since the last one: their average use, and their most memory.
    pub fn end_point(&mut self) {
        let point = std::mem::take(&mut self.open);
        let Some(cpu_millis) = point.cpu_millis_sum.checked_div(point.sample_count) else {
            return;
        };
        let time = point.last_sample_at;
        let cpus = cpu_millis as f64 / 1_000.0;
        let mut record = MetricRecord {
            is_tracked: false,
            time,
            step: Some(time.since(self.started_at).as_std().as_secs_f64().round() as i64),
            values: vec![
                (CPU_CURVE.into(), cpus.to_string().into()),
                (MEMORY_CURVE.into(), point.peak_memory.to_string().into()),
            ],
        };
        let gpu_percent = point.gpu_percent_sum.checked_div(point.gpu_sample_count);
        for (name, value) in [
            (GPU_CURVE, gpu_percent),
            (GPU_MEMORY_CURVE, point.peak_gpu_memory),
        ] {
            if let Some(value) = value {
                record.values.push((name.into(), value.to_string().into()));
            }
        }
        // Writing to a string cannot fail.
        let _ = writeln!(self.lines, "{record}");
        self.last_point_at = time;
        self.point_count += 1;
    }

    pub fn is_batch_due(&self, now: WallTime) -> bool {
        now.since(self.taken_at) >= BATCH_INTERVAL
    }

    /// The lines that are new since the last call.
    pub fn take_lines(&mut self, now: WallTime) -> String {
        if self.point_count < POINTS_MIN {
            return String::new();
        }
        self.taken_at = now;
        std::mem::take(&mut self.lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fields of each point from its step on, for an attempt with a sample every two seconds.
    fn points(seconds: u64, usage_at: impl Fn(u64) -> (u32, u64)) -> Vec<String> {
        let time = |second| WallTime(0).plus(Span::from_secs(second));
        let mut curve = UsageCurve::new(time(0));
        for second in (2..=seconds).step_by(2) {
            let (cpu_millis, memory) = usage_at(second);
            curve.add(CurrentUsage { cpu_millis, memory }, None, time(second));
        }
        curve.end_point();
        let fields = |line: &str| line.split('\t').skip(2).collect::<Vec<_>>().join(" ");
        curve
            .take_lines(time(seconds))
            .lines()
            .map(fields)
            .collect()
    }

    #[test]
    fn only_an_attempt_of_a_few_seconds_has_a_curve() {
        let usage = |second| (1_500, second * 100);
        assert_eq!(points(3, usage), [""; 0]);
        assert_eq!(
            points(5, usage),
            ["2 cpus 1.5 memory_bytes 200", "4 cpus 1.5 memory_bytes 400"]
        );
    }

    #[test]
    fn a_long_curve_is_small_and_keeps_a_spike_and_an_idle_hour() {
        const DAY: u64 = 86_400;
        let points = points(7 * DAY, |second| match second {
            _ if second == 5 * DAY => (1_000, 999),
            _ if (6 * DAY..6 * DAY + 3_600).contains(&second) => (0, 1),
            _ => (1_000, 1),
        });
        assert!(points.len() < 4_000, "{}", points.len());
        assert!(points.iter().any(|point| point.ends_with(" 999")));
        assert!(points.iter().any(|point| point.contains(" cpus 0 ")));
    }
}
