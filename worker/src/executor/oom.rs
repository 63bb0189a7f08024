//! Detects OOM kills from the kernel's counter.
//!
//! The exit status of an OOM-killed process is that of any SIGKILL; only the counter differs.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// An older kill is not attributed to an exit.
const ATTRIBUTION_WINDOW: Duration = Duration::from_secs(10);
const COUNTER: &str = "oom_kill ";

pub struct OomKills {
    /// `memory.events` of the cgroup of this process (version 2), else `/proc/vmstat`, which counts
    /// the kills of the whole machine.
    file: PathBuf,
    seen: Mutex<Counts>,
}

/// Two counts, of which the older one is at least [`ATTRIBUTION_WINDOW`] old, except at the
/// beginning.
struct Counts {
    older: u64,
    recent: u64,
    at: Instant,
}

impl OomKills {
    pub fn of_this_machine() -> OomKills {
        OomKills::of(Path::new("/sys/fs/cgroup"), Path::new("/proc"))
    }

    fn of(cgroups: &Path, proc: &Path) -> OomKills {
        let own = fs::read_to_string(proc.join("self/cgroup")).unwrap_or_default();
        let own = own.lines().find_map(|line| line.strip_prefix("0::/"));
        let events = own.map(|own| cgroups.join(own).join("memory.events"));
        let file = events.filter(|file| file.exists()).unwrap_or_else(|| proc.join("vmstat"));
        let now = count(&file);
        let seen = Mutex::new(Counts { older: now, recent: now, at: Instant::now() });
        OomKills { file, seen }
    }

    /// Samples the counter. Must be called periodically.
    pub fn sample(&self, now: Instant) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if now.duration_since(seen.at) >= ATTRIBUTION_WINDOW {
            (seen.older, seen.recent, seen.at) = (seen.recent, count(&self.file), now);
        }
    }

    /// Whether there was a recent OOM kill. Each kill is attributed to at most one exit.
    pub fn explain_one(&self) -> bool {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let is_explained = count(&self.file) > seen.older;
        seen.older += u64::from(is_explained);
        seen.recent = seen.recent.max(seen.older);
        is_explained
    }
}

/// Returns 0 if the kernel has no such counter.
fn count(file: &Path) -> u64 {
    let text = fs::read_to_string(file).unwrap_or_default();
    let count = text.lines().find_map(|line| line.strip_prefix(COUNTER)?.trim().parse().ok());
    count.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn an_oom_kill_is_attributed_to_a_recent_exit() {
        let directory = TempDir::new().unwrap();
        let (cgroups, proc) = (directory.path().join("cgroup"), directory.path().join("proc"));
        let own = cgroups.join("system.slice/dagmar.service");
        fs::create_dir_all(&own).unwrap();
        fs::create_dir_all(proc.join("self")).unwrap();
        fs::write(proc.join("self/cgroup"), "0::/system.slice/dagmar.service\n").unwrap();
        fs::write(proc.join("vmstat"), "nr_free_pages 5\noom_kill 7\n").unwrap();
        let killed = |times: u32| {
            let events = format!("low 0\noom 9\noom_kill {times}\noom_group_kill 0\n");
            fs::write(own.join("memory.events"), events).unwrap();
        };
        killed(3);
        let kills = OomKills::of(&cgroups, &proc);
        assert!(!kills.explain_one());
        killed(6);
        assert!(kills.explain_one());
        let later = |times: u32| Instant::now() + ATTRIBUTION_WINDOW * times;
        kills.sample(later(1));
        assert!(kills.explain_one());
        kills.sample(later(2));
        assert!(!kills.explain_one(), "the third was long ago");
        killed(7);
        assert!(kills.explain_one() && !kills.explain_one());

        fs::remove_file(own.join("memory.events")).unwrap();
        let kills = OomKills::of(&cgroups, &proc);
        fs::write(proc.join("vmstat"), "nr_free_pages 5\noom_kill 8\n").unwrap();
        assert!(kills.explain_one(), "without cgroups of version 2, the machine counts");
    }
}
