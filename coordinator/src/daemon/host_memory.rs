//! The memory that this process can use, which decides the default of `--state-limit`.

use std::fs;
use std::path::Path;

use dagmar_common::limits::{LOCAL_STATE_BYTES_MAX, NAMESPACE_STATE_BYTES_DEFAULT};
use rustix::process::{Resource, getrlimit};

/// The mount point and the file with the memory limit, in both versions of cgroups.
const CGROUP_LIMITS: [(&str, &str); 2] = [
    ("sys/fs/cgroup", "memory.max"),
    ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
];

pub(super) fn default_state_limit() -> u64 {
    let own_limits = [Resource::Data, Resource::As].map(|resource| getrlimit(resource).current);
    let host = host_memory(Path::new("/"));
    let usable = own_limits.into_iter().flatten().fold(host, u64::min);
    state_limit_for(usable)
}

fn state_limit_for(memory: u64) -> u64 {
    // Whole hundreds of megabytes, so that similar hosts agree.
    let quarter = memory / 4 / 100_000_000 * 100_000_000;
    quarter.clamp(NAMESPACE_STATE_BYTES_DEFAULT, LOCAL_STATE_BYTES_MAX)
}

/// The memory of the host, or the lowest limit of the cgroups around this process; 0 if unknown.
fn host_memory(root: &Path) -> u64 {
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
                memory = memory.min(limit.trim().parse().unwrap_or(u64::MAX));
            }
        }
    }
    memory
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_follows_the_lowest_memory_limit() {
        let root = tempfile::tempdir().unwrap();
        let limit_after = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            state_limit_for(host_memory(root.path())) / 1_000_000
        };

        assert_eq!(
            limit_after("proc/self/cgroup", "4:memory:/old\n0::/slice/unit\n"),
            400
        );
        assert_eq!(
            limit_after("proc/meminfo", "MemTotal:  64000000 kB\n"),
            2_000
        );
        assert_eq!(
            limit_after("sys/fs/cgroup/slice/unit/memory.max", "max\n"),
            2_000
        );
        assert_eq!(
            limit_after("sys/fs/cgroup/slice/memory.max", "6100000000\n"),
            1_500
        );
        assert_eq!(
            limit_after("sys/fs/cgroup/memory.max", "4000000000\n"),
            1_000
        );

        let version_1 = "sys/fs/cgroup/memory/old/memory.limit_in_bytes";
        assert_eq!(limit_after(version_1, "1000000000\n"), 400);
    }
}
