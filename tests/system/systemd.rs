//! Unit files, checked by `systemd-analyze`.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::project::{RunningCommand, TestProject};
use crate::support::schedules::{NIGHTLY, dagmar, project};
use crate::tools::require_program;

/// The path of the binary in the unit files.
const BINARY: &str = "/usr/bin/dagmar";

/// `systemd-analyze` exits with 0 on unknown keys, so any line that it prints is an error.
#[test]
fn unit_files_are_valid() {
    require_program("systemd-analyze", "systemd");
    let project = TestProject::new();
    let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/systemd");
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

#[test]
fn a_schedule_installs_a_valid_systemd_timer() {
    let systemctl = ("systemctl", "#!/bin/sh\necho \"$*\" >> \"$HOME/asked\"\n");
    let project = project(NIGHTLY, &[systemctl]);
    let output = dagmar(&project, &["schedule", "install", "-p", "city=Oslo"]);
    assert_eq!(output.code, Some(0), "{}", output.err);

    let units = project.list(".config/systemd/user");
    let [service, timer] = &units[..] else {
        panic!("{units:?}")
    };
    let text = project.read(&format!(".config/systemd/user/{timer}"));
    assert!(
        text.contains("\nOnCalendar=Mon..Fri *-*-* 06:00:00 Europe/Oslo\n"),
        "{text}"
    );
    assert!(
        project
            .read("asked")
            .contains(&format!("--user enable {timer}\n"))
    );

    require_program("systemd-analyze", "systemd");
    let analyze = |arguments: &[&str]| {
        let mut command = Command::new("systemd-analyze");
        command
            .args(arguments)
            .current_dir(project.path(".config/systemd/user"));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let output = RunningCommand::start(command).wait();
        assert_eq!(output.code, Some(0), "{arguments:?}: {}", output.err);
        assert!(
            !output.err.contains(timer) && !output.err.contains(service),
            "{}",
            output.err
        );
    };

    let calendars = text
        .lines()
        .filter_map(|line| line.strip_prefix("OnCalendar="));
    for calendar in calendars {
        analyze(&["calendar", calendar]);
    }

    analyze(&["verify", &format!("./{timer}"), &format!("./{service}")]);
    assert_eq!(
        dagmar(&project, &["schedule", "remove", "pipeline.yaml"]).code,
        Some(0)
    );
    assert_eq!(project.list(".config/systemd/user"), [""; 0]);
    assert!(
        project
            .read("asked")
            .contains(&format!("--user disable --now {timer}\n"))
    );
}
