//! Kills for lack of memory, as the kernel counts them.
//!
//! A process that is killed so ends like after any other SIGKILL. Only the counter tells.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A kill that is older than this explains no end of a process.
const EXPLAINS_FOR: Duration = Duration::from_secs(10);
const COUNTER: &str = "oom_kill ";

pub struct Kills {
    /// `memory.events` of the cgroup of this process (version 2), else `/proc/vmstat`, which counts
    /// the kills of the whole machine.
    file: PathBuf,
    seen: Mutex<Seen>,
}

/// Two counts, of which the older one is at least [`EXPLAINS_FOR`] old, except at the beginning.
struct Seen {
    older: u64,
    recent: u64,
    at: Instant,
}

impl Kills {
    pub fn of_this_machine() -> Kills {
        Kills::of(Path::new("/sys/fs/cgroup"), Path::new("/proc"))
    }

    fn of(cgroups: &Path, proc: &Path) -> Kills {
        let own = fs::read_to_string(proc.join("self/cgroup")).unwrap_or_default();
        let own = own.lines().find_map(|line| line.strip_prefix("0::/"));
        let events = own.map(|own| cgroups.join(own).join("memory.events"));
        let file = events.filter(|file| file.exists()).unwrap_or_else(|| proc.join("vmstat"));
        let now = count(&file);
        let seen = Mutex::new(Seen { older: now, recent: now, at: Instant::now() });
        Kills { file, seen }
    }

    /// Notes the counter. Call it now and then.
    pub fn look(&self, now: Instant) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if now.duration_since(seen.at) >= EXPLAINS_FOR {
            (seen.older, seen.recent, seen.at) = (seen.recent, count(&self.file), now);
        }
    }

    /// Whether a process was killed for lack of memory a moment ago. Each kill explains one end.
    pub fn explain_one(&self) -> bool {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let is_explained = count(&self.file) > seen.older;
        seen.older += u64::from(is_explained);
        seen.recent = seen.recent.max(seen.older);
        is_explained
    }
}

/// Where the kernel counts nothing, nothing was killed.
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
    fn a_kill_explains_what_ends_soon_after() {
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
        let kills = Kills::of(&cgroups, &proc);
        assert!(!kills.explain_one());
        killed(6);
        assert!(kills.explain_one());
        let later = |times: u32| Instant::now() + EXPLAINS_FOR * times;
        kills.look(later(1));
        assert!(kills.explain_one());
        kills.look(later(2));
        assert!(!kills.explain_one(), "the third was long ago");
        killed(7);
        assert!(kills.explain_one() && !kills.explain_one());

        fs::remove_file(own.join("memory.events")).unwrap();
        let kills = Kills::of(&cgroups, &proc);
        fs::write(proc.join("vmstat"), "nr_free_pages 5\noom_kill 8\n").unwrap();
        assert!(kills.explain_one(), "without cgroups of version 2, the machine counts");
    }
}
