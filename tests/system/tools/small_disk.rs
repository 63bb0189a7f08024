//! A file system that is small enough to fill.

use std::process::Command;

use crate::tools::require;

/// A small file system that is mounted on a directory until this value is dropped.
pub struct SmallDisk(std::path::PathBuf);

impl SmallDisk {
    pub fn mount(directory: std::path::PathBuf, megabytes: u32) -> SmallDisk {
        std::fs::create_dir(&directory).expect("the directory is writable");
        let mut mount = Command::new("mount");
        mount
            .args(["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "tmpfs"])
            .arg(&directory);
        let mounted = mount.output().is_ok_and(|output| output.status.success());
        require(mounted, "root, to mount a tmpfs");
        SmallDisk(directory)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily, since a coordinator may still run after a failed test.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
