//! Detects OOM kills from the kernel's counter.
//!
//! The exit status of an OOM-killed process is that of any SIGKILL; only the counter differs.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use dagmar_environment::host::cgroups::Cgroups;
use dagmar_supervisor::cgroup;
use dagmar_supervisor::sync::lock;

/// The time between samples. A kill can be attributed to an exit until the second sample after it.
const ATTRIBUTION_WINDOW: Duration = Duration::from_secs(10);

pub struct OomDetector {
    /// `memory.events` of the cgroup in which steps without a memory limit run (version 2), else
    /// `/proc/vmstat`, which counts the kills of the whole machine.
    file: PathBuf,
    counts: Mutex<Counts>,
}

/// Values of the kernel's counter of OOM kills.
struct Counts {
    /// Kills up to this count were claimed by an exit or have expired.
    settled: u64,
    /// Kills up to this count expire at the next sample. Never less than `settled`.
    expiring: u64,
    sampled_at: Instant,
}

impl OomDetector {
    pub fn detect(cgroups: Option<&Cgroups>) -> OomDetector {
        let events = cgroups.map(|cgroups| cgroups.parents().pids.join("memory.events"));
        match events.filter(|file| file.exists()) {
            Some(file) => OomDetector::reading(file),
            None => OomDetector::for_own_cgroup(Path::new("/sys/fs/cgroup"), Path::new("/proc")),
        }
    }

    fn for_own_cgroup(cgroups: &Path, proc: &Path) -> OomDetector {
        let memberships = fs::read_to_string(proc.join("self/cgroup")).unwrap_or_default();
        let cgroup = memberships
            .lines()
            .find_map(|line| line.strip_prefix("0::/"));
        let events = cgroup.map(|cgroup| cgroups.join(cgroup).join("memory.events"));
        let file = events
            .filter(|file| file.exists())
            .unwrap_or_else(|| proc.join("vmstat"));
        OomDetector::reading(file)
    }

    fn reading(file: PathBuf) -> OomDetector {
        let count = read_counter(&file);
        let counts = Mutex::new(Counts {
            settled: count,
            expiring: count,
            sampled_at: Instant::now(),
        });
        OomDetector { file, counts }
    }

    /// Samples the counter. Must be called periodically.
    pub fn sample(&self, now: Instant) {
        let mut counts = lock(&self.counts);
        if now.duration_since(counts.sampled_at) >= ATTRIBUTION_WINDOW {
            counts.settled = counts.expiring;
            counts.expiring = read_counter(&self.file);
            counts.sampled_at = now;
        }
    }

    /// Whether there was a recent OOM kill. Each kill is attributed to at most one exit.
    pub fn claim_kill(&self) -> bool {
        let mut counts = lock(&self.counts);
        let has_unclaimed = read_counter(&self.file) > counts.settled;
        if has_unclaimed {
            counts.settled += 1;
        }
        counts.expiring = counts.expiring.max(counts.settled);
        has_unclaimed
    }
}

/// Returns 0 if the kernel has no such counter.
fn read_counter(file: &Path) -> u64 {
    cgroup::counter(file, "oom_kill")
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn an_oom_kill_is_attributed_to_a_recent_exit() {
        let directory = TempDir::new().unwrap();
        let cgroups = directory.path().join("cgroup");
        let proc = directory.path().join("proc");
        let cgroup = cgroups.join("system.slice/dagmar.service");
        fs::create_dir_all(&cgroup).unwrap();
        fs::create_dir_all(proc.join("self")).unwrap();
        fs::write(
            proc.join("self/cgroup"),
            "0::/system.slice/dagmar.service\n",
        )
        .unwrap();
        fs::write(proc.join("vmstat"), "nr_free_pages 5\noom_kill 7\n").unwrap();
        let killed = |times: u32| {
            let events = format!("low 0\noom 9\noom_kill {times}\noom_group_kill 0\n");
            fs::write(cgroup.join("memory.events"), events).unwrap();
        };
        killed(3);
        let kills = OomDetector::for_own_cgroup(&cgroups, &proc);
        assert!(!kills.claim_kill());

        killed(6);
        assert!(kills.claim_kill());
        let later = |times: u32| Instant::now() + ATTRIBUTION_WINDOW * times;
        kills.sample(later(1));
        assert!(kills.claim_kill());

        kills.sample(later(2));
        assert!(!kills.claim_kill(), "the third was long ago");
        killed(7);
        assert!(kills.claim_kill() && !kills.claim_kill());

        fs::remove_file(cgroup.join("memory.events")).unwrap();
        let kills = OomDetector::for_own_cgroup(&cgroups, &proc);
        fs::write(proc.join("vmstat"), "nr_free_pages 5\noom_kill 8\n").unwrap();
        assert!(
            kills.claim_kill(),
            "without cgroups of version 2, the machine counts"
        );
    }
}
