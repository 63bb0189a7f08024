//! The memory that a daemon and its children can use together.
//!
//! Nomad, Slurm and systemd limit a cgroup somewhere below the root, whereas a container sees its
//! own cgroup as the root. So every cgroup between the root and this process counts.

use std::fs;
use std::path::Path;

/// The mount point and the file with the memory limit, in both versions of cgroups.
const CGROUP_LIMITS: [(&str, &str); 2] = [
    ("sys/fs/cgroup", "memory.max"),
    ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
];

/// The memory of the host, or the lowest limit of the cgroups around this process; 0 if unknown.
/// `root` is `/`, except in tests.
pub fn host_memory(root: &Path) -> u64 {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let meminfo = read(Path::new("proc/meminfo"));
    let total = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = total.and_then(|total| total.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    let mut memory = kib.unwrap_or(0) * 1_024;

    for line in read(Path::new("proc/self/cgroup")).lines() {
        // A line is `0::/PATH` in cgroups v2, and for example `4:memory:/PATH` in v1.
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some("" | "memory"), Some(own)) = (fields.next(), fields.next()) else {
            continue;
        };
        for cgroup in Path::new(own.trim_start_matches('/')).ancestors() {
            for (mount, file) in CGROUP_LIMITS {
                let limit = read(&Path::new(mount).join(cgroup).join(file));
                // A missing file and the value `max` both mean no limit.
                if let Ok(limit) = limit.trim().parse() {
                    memory = memory.min(limit);
                }
            }
        }
    }
    memory
}
