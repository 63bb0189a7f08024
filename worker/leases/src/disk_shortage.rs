//! Decides whether a disk is too full for further steps, and which step has filled it.
//!
//! The worker's health check measures the disk, and acts on these decisions: it evicts caches,
//! stops taking steps, and kills that step. This module only does the arithmetic.

use dagmar_types::limits::MIN_FREE_BYTES;

/// The default minimum is at most the disk size divided by this, so that small disks work.
const DEFAULT_DIVISOR: u64 = 20;
/// With fewer free inodes not even a small workspace can be made.
const FREE_INODES_MIN: u64 = 64;
/// A step with fewer files is not the reason why a disk has no inodes.
const CULPRIT_FILES_MIN: u64 = 1_000;

/// The state of one file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileSystemStats {
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// None if the file system has no such limit.
    pub free_inodes: Option<u64>,
    pub is_read_only: bool,
}

/// Why a disk cannot take more steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskShortage {
    LowSpace { min_free_bytes: u64 },
    NoInodes,
    ReadOnly,
}

/// What one step has written to a disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskUse {
    pub bytes: u64,
    pub files: u64,
    /// The disk when the step started.
    pub before: FileSystemStats,
}

/// A step's use of the resource that is short: bytes or inodes.
struct Consumption {
    written: u64,
    /// What the whole disk has lost since the step started.
    lost: u64,
}

/// The default of `--min-free-space` for a disk of this size.
pub fn default_min_free_bytes(total_bytes: u64) -> u64 {
    MIN_FREE_BYTES.min(total_bytes / DEFAULT_DIVISOR)
}

impl FileSystemStats {
    /// Checks the disk against `--min-free-space`, or against the default. A minimum of 0 turns
    /// off the check of inodes as well.
    pub fn shortage(&self, min_free_bytes: Option<u64>) -> Option<DiskShortage> {
        let min_free_bytes = min_free_bytes.unwrap_or(default_min_free_bytes(self.total_bytes));
        if self.is_read_only {
            Some(DiskShortage::ReadOnly)
        } else if self.free_bytes < min_free_bytes {
            Some(DiskShortage::LowSpace { min_free_bytes })
        } else if min_free_bytes > 0 && self.free_inodes.is_some_and(|free| free < FREE_INODES_MIN)
        {
            Some(DiskShortage::NoInodes)
        } else {
            None
        }
    }

    /// The index of the step to kill for a shortage: the one that has written most. None if it has
    /// written too little to be the cause, or if something other than `steps` is filling the disk.
    pub fn culprit(&self, shortage: DiskShortage, steps: &[DiskUse]) -> Option<usize> {
        let written_min = match shortage {
            DiskShortage::LowSpace { min_free_bytes } => {
                // Removing the step's files must end the shortage. And a step that has written less
                // than is still free only happened to be the one that crossed the limit.
                let deficit = min_free_bytes.saturating_sub(self.free_bytes);
                deficit.max(self.free_bytes)
            }
            DiskShortage::NoInodes => CULPRIT_FILES_MIN,
            DiskShortage::ReadOnly => return None,
        };

        let consumptions = steps.iter().map(|step| self.consumption(shortage, step));
        let written_by_all: u64 = consumptions.clone().map(|step| step.written).sum();
        let (index, largest) = consumptions
            .enumerate()
            .max_by_key(|(_, step)| (step.written, step.lost))?;
        let steps_explain_loss = written_by_all >= largest.lost / 2;
        (largest.written >= written_min && steps_explain_loss).then_some(index)
    }

    fn consumption(&self, shortage: DiskShortage, step: &DiskUse) -> Consumption {
        match shortage {
            DiskShortage::NoInodes => {
                let inodes = step.before.free_inodes.zip(self.free_inodes);
                Consumption {
                    written: step.files,
                    lost: inodes.map_or(0, |(before, now)| before.saturating_sub(now)),
                }
            }
            _ => Consumption {
                written: step.bytes,
                lost: step.before.free_bytes.saturating_sub(self.free_bytes),
            },
        }
    }

    /// The bytes of caches to evict: enough to have twice the minimum free, so that the next step
    /// does not cause another shortage. If inodes are short, everything is evicted.
    pub fn bytes_to_evict(&self, shortage: DiskShortage) -> u64 {
        match shortage {
            DiskShortage::LowSpace { min_free_bytes } => min_free_bytes
                .saturating_mul(2)
                .saturating_sub(self.free_bytes),
            DiskShortage::NoInodes => u64::MAX,
            DiskShortage::ReadOnly => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    fn disk(free_mb: u64, total_mb: u64) -> FileSystemStats {
        FileSystemStats {
            free_bytes: free_mb * MB,
            total_bytes: total_mb * MB,
            ..FileSystemStats::default()
        }
    }

    #[test]
    fn the_default_minimum_scales_down_for_small_disks() {
        let below = |mb| {
            Some(DiskShortage::LowSpace {
                min_free_bytes: mb * MB,
            })
        };

        assert_eq!(disk(300, 1_000_000).shortage(None), None);
        assert_eq!(disk(249, 1_000_000).shortage(None), below(250));
        assert_eq!(disk(1, 20).shortage(None), None);
        assert_eq!(disk(0, 20).shortage(None), below(1));
        assert_eq!(
            disk(0, 0).shortage(None),
            None,
            "some file systems report no size"
        );
        assert_eq!(disk(300, 1_000).shortage(Some(400 * MB)), below(400));
        assert_eq!(disk(0, 1_000).shortage(Some(0)), None);
    }

    #[test]
    fn only_a_step_that_explains_a_shortage_is_blamed() {
        let culprit = |(before_mb, free_mb), written_mb: &[u64]| {
            let before = disk(before_mb, 1_000_000);
            let disk = disk(free_mb, 1_000_000);
            let steps = written_mb.iter().map(|mb| DiskUse {
                bytes: mb * MB,
                files: 1,
                before,
            });
            disk.culprit(disk.shortage(None).unwrap(), &steps.collect::<Vec<_>>())
        };

        assert_eq!(culprit((10_000, 0), &[300, 9_000, 1]), Some(1));
        assert_eq!(
            culprit((10_000, 0), &[3_000, 3_000, 3_001]),
            Some(2),
            "they did it together"
        );
        assert_eq!(
            culprit((10_000, 0), &[300, 1]),
            None,
            "something else has filled it"
        );
        assert_eq!(
            culprit((200, 0), &[200]),
            None,
            "the disk would still be short"
        );
        assert_eq!(
            culprit((251, 249), &[2]),
            None,
            "it only happened to write last"
        );
        assert_eq!(culprit((10_000, 0), &[]), None);

        let steps = [999, 1_000].map(|files| DiskUse {
            files,
            ..DiskUse::default()
        });
        assert_eq!(disk(0, 1).culprit(DiskShortage::NoInodes, &steps), Some(1));
        assert_eq!(
            disk(0, 1).culprit(DiskShortage::NoInodes, &steps[..1]),
            None
        );
        assert_eq!(disk(0, 1).culprit(DiskShortage::ReadOnly, &steps), None);
    }

    #[test]
    fn exhausted_inodes_and_read_only_disks_are_shortages() {
        let without_inodes = FileSystemStats {
            free_inodes: Some(3),
            ..disk(900, 1_000)
        };
        assert_eq!(without_inodes.shortage(None), Some(DiskShortage::NoInodes));
        let read_only = FileSystemStats {
            is_read_only: true,
            ..disk(900, 1_000)
        };
        assert_eq!(read_only.shortage(None), Some(DiskShortage::ReadOnly));
    }
}
