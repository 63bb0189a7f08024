//! Unit files, checked by `systemd-analyze`.

use std::path::Path;
use std::process::Command;

use crate::support::project::TestProject;
use crate::tools::require_program;

/// The path of the binary in the unit files.
const BINARY: &str = "/usr/bin/dagmar";

/// `systemd-analyze` exits with 0 on unknown keys, so any line that it prints is an error.
#[test]
fn unit_files_are_valid() {
    require_program("systemd-analyze", "systemd");
    let project = TestProject::new();
    let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/systemd");
    for name in ["dagmar-coordinator.service", "dagmar-worker.service"] {
        let text = std::fs::read_to_string(units.join(name)).expect("the unit is there");
        let start = format!("ExecStart={BINARY} ");
        assert!(text.contains(&start), "{name} starts {BINARY}");

        project.write(
            name,
            &text.replace(BINARY, env!("CARGO_BIN_EXE_test-dagmar")),
        );
        let mut check = Command::new("systemd-analyze");
        let output = check
            .arg("verify")
            .arg(project.path(name))
            .output()
            .expect("it is installed");
        let output = [output.stdout, output.stderr].concat();
        assert_eq!(String::from_utf8_lossy(&output), "", "{name}");
    }
}
