//! Several users of one machine: none of them can read or stop the runs of another.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use crate::support::project::{TWO_STEPS, TestProject, wait_until};

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).map_or(0, |found| found.mode() & 0o777)
}

#[test]
fn a_live_run_is_closed_to_others_whatever_the_umask() {
    let project = TestProject::with(TWO_STEPS);
    let mut shell = Command::new("/bin/sh");
    let run = "umask 0; exec \"$0\" run --run-id r";
    shell
        .args(["-c", run, env!("CARGO_BIN_EXE_test-dagmar")])
        .current_dir(project.path(""));
    let mut owner = shell.spawn().expect("there is a shell");
    let socket = project.path(".dagmar/live/r/socket");
    wait_until("the second step runs", || {
        (project.read("ran") == "two\n").then_some(())
    });
    wait_until("the owner listens", || {
        (mode(&socket) == 0o600).then_some(())
    });
    assert_eq!(mode(&project.path(".dagmar")), 0o700);

    for lock in [".dagmar/live/.claims", ".dagmar/live/r/lock"] {
        assert_eq!(mode(&project.path(lock)), 0o600, "{lock}");
    }
    project.write("go", "");
    assert!(owner.wait().expect("it is our child").success());
    assert_eq!(mode(&project.path(".dagmar/index")), 0o600);
}
