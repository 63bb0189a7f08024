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

    /// An ext4 file system in an image beside the directory. It stops writing at its first error.
    pub fn mount_ext4(directory: std::path::PathBuf, megabytes: u32) -> SmallDisk {
        let script = r#"mkdir "$0" && truncate -s "$1"M "$0.img" && mkfs.ext4 -q "$0.img" &&
            mount -o loop,errors=remount-ro "$0.img" "$0""#;
        let mounted = run_script(script, &directory, &megabytes.to_string());
        require(mounted, "root and mkfs.ext4, to mount an image");
        SmallDisk(directory)
    }

    pub fn trigger_error(&self) {
        let script = r#"device=$(findmnt --noheadings --output SOURCE "$0") &&
            echo "$1" > "/sys/fs/ext4/${device##*/}/trigger_fs_error""#;
        require(run_script(script, &self.0, "a test"), "a writable /sys");
    }
}

fn run_script(script: &str, directory: &std::path::Path, argument: &str) -> bool {
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(directory).arg(argument);
    shell.status().is_ok_and(|status| status.success())
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily, since a coordinator may still run after a failed test.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
