//! What a measured GPU leaves for a trial, beside the programs that do not belong to Dagmar.
//!
//! Only the processes that are known to be foreign make a trial wait. Any other memory may be that
//! of a step, or of the submitter, who may in turn be waiting for the trial.

use dagmar_environment::host::gpu_monitor::{GpuState, ProcessOwner};
use dagmar_types::formatting::format_bytes;
use dagmar_types::graph::WHOLE_GPU;

/// Less use than this, such as that of a desktop, does not keep shares from filling a device.
const NEGLIGIBLE_MILLIS: u64 = 50;

/// An offered device, as a trial finds it. Amounts are in thousandths of the device.
pub(super) struct Candidate<'a> {
    /// Its position among the offered devices.
    pub(crate) index: usize,
    pub(crate) name: &'a str,
    /// What the grants of all runs leave.
    pub(crate) room_millis: u64,
    /// None if it is not measured.
    pub(crate) state: Option<&'a GpuState>,
}

impl Candidate<'_> {
    pub fn has_model(&self, model: &str) -> bool {
        self.state.is_some_and(|state| state.model == model)
    }

    /// Whether a trial that asks for this much can start here now.
    pub fn fits(&self, millis: u64) -> bool {
        self.room_millis >= millis && self.foreign_use_allows(millis, self.room_millis)
    }

    /// Whether it could, once Dagmar's other steps have ended.
    pub fn could_fit(&self, millis: u64) -> bool {
        self.foreign_use_allows(millis, WHOLE_GPU)
    }

    /// Whether only foreign programs keep it from starting here.
    pub fn is_occupied(&self, millis: u64) -> bool {
        self.room_millis >= millis && !self.fits(millis)
    }

    /// A trial that asks for a whole device is content with half.
    fn foreign_use_allows(&self, millis: u64, room_millis: u64) -> bool {
        let foreign = self.millis_of(|state| state.memory_of(ProcessOwner::Foreign));
        let needed = if millis == WHOLE_GPU {
            WHOLE_GPU / 2
        } else {
            millis
        };
        foreign < NEGLIGIBLE_MILLIS || room_millis.saturating_sub(foreign) >= needed
    }

    /// Lower is better: shares fill one device before the next, and idle devices go first.
    pub fn rank(&self) -> (u64, u64) {
        let not_of_steps = |state: &GpuState| {
            let of_steps = state.memory_of(ProcessOwner::Step);
            state.used_memory.saturating_sub(of_steps)
        };
        (self.room_millis, self.millis_of(not_of_steps))
    }

    /// `GPU 0: other programs use 70.0 GB of 80.0 GB`
    pub fn describe_foreign_use(&self) -> Option<String> {
        let state = self.state?;
        Some(format!(
            "GPU {}: other programs use {} of {}",
            self.name,
            format_bytes(state.memory_of(ProcessOwner::Foreign)),
            format_bytes(state.total_memory)
        ))
    }

    /// `GPU 0: python (process 4711) uses 70.0 GB`, for each foreign process.
    pub fn describe_foreign_processes(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for process in self.state.iter().flat_map(|state| &state.processes) {
            if process.owner == ProcessOwner::Foreign {
                lines.push(format!(
                    "GPU {}: {} (process {}) uses {}",
                    self.name,
                    process.name,
                    process.pid,
                    format_bytes(process.memory)
                ));
            }
        }
        lines
    }

    fn millis_of(&self, memory: impl Fn(&GpuState) -> u64) -> u64 {
        let millis = self.state.and_then(|state| {
            let scaled = memory(state).saturating_mul(WHOLE_GPU);
            scaled.checked_div(state.total_memory)
        });
        millis.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use dagmar_environment::host::gpu_monitor::GpuProcess;

    use super::*;

    /// A device of 1,000 bytes, of which a process uses some. None stands for an unknown process.
    fn used_by(owner: Option<ProcessOwner>, memory: u64) -> GpuState {
        let process = owner.map(|owner| GpuProcess {
            pid: 7,
            name: "python".to_owned(),
            memory,
            owner,
            ancestry: vec![7],
        });
        GpuState {
            total_memory: 1_000,
            used_memory: memory,
            processes: Vec::from_iter(process),
            ..GpuState::default()
        }
    }

    fn candidate(state: &GpuState, room_millis: u64) -> Candidate<'_> {
        Candidate {
            index: 0,
            name: "0",
            room_millis,
            state: Some(state),
        }
    }

    #[test]
    fn a_trial_waits_if_foreign_programs_leave_less_than_its_share_or_half_a_device() {
        let waits = |foreign, room, millis| {
            candidate(&used_by(Some(ProcessOwner::Foreign), foreign), room).is_occupied(millis)
        };
        assert!(!waits(500, 1_000, 1_000));
        assert!(waits(501, 1_000, 1_000));
        assert!(!waits(700, 1_000, 250));
        assert!(waits(800, 1_000, 250));
        // The share of a neighbour counts before it has allocated anything.
        assert!(waits(700, 750, 250));
        assert!(!waits(30, 500, 500));
    }

    #[test]
    fn no_trial_waits_for_a_step_the_submitter_or_an_unknown_process() {
        let idle = GpuState::default();
        for owner in [
            Some(ProcessOwner::Step),
            Some(ProcessOwner::Submitter),
            None,
        ] {
            let state = used_by(owner, 990);
            assert!(!candidate(&state, 1_000).is_occupied(1_000), "{owner:?}");

            let is_avoided = candidate(&state, 1_000).rank() > candidate(&idle, 1_000).rank();
            assert_eq!(is_avoided, owner != Some(ProcessOwner::Step));
        }
    }
}
