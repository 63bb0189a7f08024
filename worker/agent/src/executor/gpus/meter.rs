//! Follows what one attempt makes of the GPUs that it holds.

use std::sync::Arc;

use dagmar_environment::host::gpu_monitor::{GpuMonitor, GpuReading, GpuState, ProcessOwner};
use dagmar_types::graph::WHOLE_GPU;
use dagmar_types::time::WallTime;
use dagmar_types::usage::{CurrentGpuUsage, GpuUsage};

#[derive(Default)]
pub struct GpuMeter {
    monitor: Arc<GpuMonitor>,
    names: Vec<String>,
    /// The thousandths of a GPU that the attempt has requested.
    requested_millis: u64,
    /// The main process of the attempt.
    pid: u32,
    /// Older readings are counted already, or from before the attempt.
    counted_until: WallTime,
    latest: Option<CurrentGpuUsage>,
    utilization_sum: u64,
    utilization_count: u64,
    peak_memory: u64,
}

impl GpuMeter {
    pub(super) fn new(
        monitor: Arc<GpuMonitor>,
        names: Vec<String>,
        requested_millis: u64,
        pid: u32,
        started_at: WallTime,
    ) -> Self {
        GpuMeter {
            monitor,
            names,
            requested_millis,
            pid,
            counted_until: started_at,
            ..GpuMeter::default()
        }
    }

    /// Returns the latest usage, and counts it unless it has been. None before the first reading.
    pub fn sample(&mut self) -> Option<CurrentGpuUsage> {
        let reading = self.monitor.reading();
        if reading.taken_at <= self.counted_until {
            return self.latest;
        }
        self.counted_until = reading.taken_at;
        self.latest = self.usage_in(&reading);
        if let Some(usage) = self.latest {
            self.peak_memory = self.peak_memory.max(usage.memory_bytes);
            if let Some(percent) = usage.utilization_percent {
                self.utilization_sum += u64::from(percent);
                self.utilization_count += 1;
            }
        }
        self.latest
    }

    /// None if the devices are not measured.
    pub fn finish(mut self) -> Option<GpuUsage> {
        self.sample();
        let reading = self.monitor.reading();
        let mut models = Vec::from_iter(self.devices(&reading)?.iter().map(|state| &*state.model));
        models.sort_unstable();
        models.dedup();
        let average = self.utilization_sum.checked_div(self.utilization_count);
        Some(GpuUsage {
            model: models.join(", "),
            driver: reading.driver.clone(),
            requested_millis: self.requested_millis,
            utilization_percent: average.map(|percent| percent as u32),
            peak_memory_bytes: self.peak_memory,
        })
    }

    fn devices<'a>(&self, reading: &'a GpuReading) -> Option<Vec<&'a GpuState>> {
        let states = self.names.iter().map(|name| reading.devices.get(name));
        states.collect()
    }

    fn usage_in(&self, reading: &GpuReading) -> Option<CurrentGpuUsage> {
        let devices = self.devices(reading)?;
        let percents = devices.iter().map(|state| state.utilization_percent);
        let percent_sum: Option<u32> = percents.sum();
        Some(CurrentGpuUsage {
            utilization_percent: percent_sum.map(|sum| sum / devices.len() as u32),
            memory_bytes: devices.iter().map(|state| self.memory_on(state)).sum(),
        })
    }

    fn memory_on(&self, state: &GpuState) -> u64 {
        if self.requested_millis < WHOLE_GPU {
            return state.memory_where(|process| process.ancestry.contains(&self.pid));
        }
        // This also holds where the processes of the attempt cannot be told by their ids.
        let of_others = state.memory_where(|process| process.owner != ProcessOwner::Step);
        state.used_memory.saturating_sub(of_others)
    }
}
