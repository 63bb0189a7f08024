//! The health checks that can take long or hang: writing to the disks, and the operator's command.
//!
//! They run on a thread of their own, and the daemon's loop reads their latest results.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};
use dagmar_daemon::{spawn_thread, subprocess};
use dagmar_types::error::Error;
use rustix::io::Errno;

/// The time between the end of one round and the start of the next.
const INTERVAL: Duration = Duration::from_secs(5);

/// What one round has found.
#[derive(Default)]
pub struct ProbeFaults {
    pub(crate) disk: Option<String>,
    pub(crate) command: Option<String>,
}

pub struct Probes {
    results: Receiver<ProbeFaults>,
    latest: ProbeFaults,
}

impl Probes {
    /// Waits for the first round, so that a broken host gets no step at all.
    pub fn start(directories: Vec<PathBuf>, command: Option<String>) -> Result<Probes, Error> {
        let (sender, results) = bounded(1);
        spawn_thread("health", move || {
            loop {
                let faults = ProbeFaults {
                    disk: directories.iter().find_map(|path| probe_disk(path)),
                    command: command.as_deref().and_then(probe_command),
                };
                if sender.send(faults).is_err() {
                    return;
                }
                thread::sleep(INTERVAL);
            }
        })?;
        let latest = results.recv().unwrap_or_default();
        Ok(Probes { results, latest })
    }

    pub fn refresh(&mut self) {
        if let Ok(faults) = self.results.try_recv() {
            self.latest = faults;
        }
    }

    pub fn faults(&self) -> &ProbeFaults {
        &self.latest
    }
}

/// Only a write shows whether a disk takes writes: after an error, ext4 refuses them although it is
/// still mounted `rw`.
fn probe_disk(directory: &Path) -> Option<String> {
    let error = write_to(directory).err()?;
    // Other errors are no fault of the disk, or are a lack of space, which is measured separately.
    let is_broken = matches!(Errno::from_io_error(&error), Some(Errno::ROFS | Errno::IO));
    is_broken.then(|| format!("cannot write to {}: {error}", directory.display()))
}

fn write_to(directory: &Path) -> io::Result<()> {
    tempfile::tempfile_in(directory)?.write_all(b"\n")
}

fn probe_command(script: &str) -> Option<String> {
    #[allow(
        clippy::disallowed_methods,
        reason = "the operator's check needs the rights of the daemon"
    )]
    let mut command = subprocess::command("/bin/sh");
    // Checks for Slurm and Nagios explain themselves on stdout, and an error quotes only stderr.
    command.arg("-c").arg(format!("exec >&2; {script}"));
    let error = subprocess::run(&mut command, &[], subprocess::TIMEOUT).err()?;
    Some(format!("the health command {error}"))
}
