//! The memory that this process can use, which decides the default of `--state-limit`.

use std::path::Path;

use dagmar_daemon::memory::host_memory;
use dagmar_types::limits::{LOCAL_STATE_BYTES_MAX, NAMESPACE_STATE_BYTES_DEFAULT};
use rustix::process::{Resource, getrlimit};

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

#[cfg(test)]
mod tests {
    use std::fs;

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
