//! Schedules: what is installed in systemd and cron, and what they start.

use std::process::{Command, Stdio};

use crate::support::project::{RunningCommand, TestProject};
use crate::support::schedules::{NIGHTLY, command, dagmar, project};

/// Keeps the crontab of the test in a file.
const CRONTAB: &str = r#"#!/bin/sh
case "$1" in
  -l) [ -e "$HOME/tab" ] || { echo "no crontab for you" >&2; exit 1; }; cat "$HOME/tab";;
  -) cat > "$HOME/tab";;
esac
"#;

#[test]
fn cron_runs_a_pipeline_if_systemd_is_unavailable() {
    let helper = ("helper", "#!/bin/sh\necho helped\n");
    let no_systemd = ("systemctl", "#!/bin/sh\nexit 1\n");
    let pipeline = NIGHTLY.replace(", time_zone: Europe/Oslo", "");
    let project = project(&pipeline, &[("crontab", CRONTAB), no_systemd, helper]);
    let missing = dagmar(&project, &["schedule", "install"]);
    assert!(
        missing.code == Some(2) && missing.err.contains("city"),
        "{}",
        missing.err
    );

    project.write("tab", "5 5 * * * other\n");
    for city in ["city=Rome", "city=Oslo"] {
        let output = dagmar(
            &project,
            &["schedule", "install", "pipeline.yaml", "-p", city],
        );
        assert_eq!(output.code, Some(0), "{}", output.err);
        assert!(
            output.out.contains("next run on ") && output.out.contains(" 06:00 "),
            "{}",
            output.out
        );
    }

    let table = project.read("tab");
    let [other, line] = table.lines().collect::<Vec<_>>()[..] else {
        panic!("{table}")
    };
    assert_eq!(other, "5 5 * * * other");

    let command = line
        .strip_prefix("0 6 * * 1-5 ")
        .expect("these are the times");
    run_like_cron(&project, command);
    assert_eq!(project.read("told"), "Oslo\nhelped\n");

    let ls = dagmar(&project, &["schedule", "ls"]);
    assert!(
        ls.out.contains("pipeline-") && ls.out.contains("✓ done"),
        "{}{}",
        ls.out,
        ls.err
    );

    let removed = dagmar(&project, &["schedule", "remove", "pipeline.yaml"]);
    assert_eq!(removed.code, Some(0), "{}", removed.err);
    assert_eq!(project.read("tab"), "5 5 * * * other\n");
    assert_eq!(dagmar(&project, &["schedule", "ls"]).out, "");
    assert_eq!(
        dagmar(&project, &["schedule", "remove", "pipeline.yaml"]).code,
        Some(7)
    );
}

/// Runs a command as cron does: in a shell, in the home directory, with a minimal environment.
#[track_caller]
fn run_like_cron(project: &TestProject, command: &str) {
    let mut cron = Command::new("/bin/sh");
    cron.args(["-c", command])
        .env_clear()
        .env("HOME", project.path(""))
        .env("PATH", "/usr/bin:/bin");
    cron.current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let run = RunningCommand::start(cron).wait();
    assert_eq!(run.code, Some(0), "{}", run.err);
}

#[test]
fn with_a_time_zone_the_command_checks_whether_it_is_due() {
    // This pipeline is due in every minute.
    let pipeline = "on: {schedule: {cron: '* * * * *', time_zone: Europe/Oslo}}\n\
                    steps: {tell: {command: 'echo ran >> told'}}\n";
    let no_systemd = ("systemctl", "#!/bin/sh\nexit 1\n");
    let project = project(pipeline, &[("crontab", CRONTAB), no_systemd]);
    let output = dagmar(&project, &["schedule", "install"]);
    assert_eq!(output.code, Some(0), "{}", output.err);

    let table = project.read("tab");
    let command = table
        .trim_end()
        .strip_prefix("* * * * * ")
        .expect("cron asks in each minute");
    assert!(command.ends_with(" --if-due"), "{command}");

    run_like_cron(&project, command);
    assert_eq!(project.read("told"), "ran\n");
}

#[test]
fn a_schedule_keeps_the_passed_variables_of_its_installation() {
    let project = project(
        "
pass_env: [MODEL]
on: {schedule: '* * * * *'}
steps: {tell: {command: 'echo $MODEL > told'}}",
        &[("crontab", CRONTAB), ("systemctl", "#!/bin/sh\nexit 1\n")],
    );
    let mut install = command(&project, &["schedule", "install"]);
    install.env("MODEL", "large");
    assert_eq!(RunningCommand::start(install).wait().code, Some(0));

    let table = project.read("tab");
    run_like_cron(&project, table.trim_start_matches(['*', ' ']));
    assert_eq!(project.read("told"), "large\n");
}

#[test]
fn a_schedule_is_never_in_both_cron_and_systemd() {
    let pipeline = "on: {schedule: '0 6 * * *'}\nsteps: {a: {type: stub}}\n";
    let systemctl = ("systemctl", "#!/bin/sh\n[ -s \"$HOME/session\" ]\n");
    let project = project(pipeline, &[("crontab", CRONTAB), systemctl]);
    let install = || dagmar(&project, &["schedule", "install"]);
    assert_eq!(install().code, Some(0));
    assert!(project.read("tab").contains("schedule start"));

    project.write("session", "open");
    assert_eq!(install().code, Some(0));
    assert_eq!(project.read("tab"), "");

    project.write("session", "");
    let refused = install();
    assert!(refused.err.contains("has a systemd timer"), "{refused:?}");
    assert_eq!(project.read("tab"), "");
}

#[test]
fn an_invalid_schedule_is_a_pipeline_error() {
    let project = project(
        "on: {schedule: 0 6 * * MO}\nsteps: {a: {type: stub}}\n",
        &[],
    );
    let lint = project.dagmar(&["lint"]);
    assert!(
        lint.err.contains("E0154") && lint.err.contains("invalid weekday `MO`"),
        "{}",
        lint.err
    );

    project.write("pipeline.yaml", "steps: {a: {type: stub}}\n");
    let output = dagmar(&project, &["schedule", "install"]);
    assert!(
        output.code == Some(2) && output.err.contains("schedule: 0 6 * * MON-FRI"),
        "{}",
        output.err
    );
}

#[test]
fn a_late_start_is_for_the_partition_of_its_scheduled_time() {
    let pipeline = "
partition: {month: {every: month, from: 2020-01}}
on: {schedule: '@yearly'}
steps: {tell: {command: 'echo $month $DAGMAR_SCHEDULED_TIME > told'}}
";
    let project = project(
        pipeline,
        &[("crontab", CRONTAB), ("systemctl", "#!/bin/sh\nexit 1\n")],
    );
    let fixed = dagmar(&project, &["schedule", "install", "-p", "month=2026-01"]);
    assert!(
        fixed.err.contains("each run has its own partition"),
        "{fixed:?}"
    );
    assert_eq!(dagmar(&project, &["schedule", "install"]).code, Some(0));

    let table = project.read("tab");
    let name = table
        .split_whitespace()
        .find(|word| word.starts_with("pipeline-"));
    let started = dagmar(
        &project,
        &["schedule", "start", name.expect("the entry has its name")],
    );
    let told = project.read("told");
    assert!(
        told.contains("-12-01 ") && told.ends_with("-01-01T00:00:00Z\n"),
        "{told}{started:?}"
    );

    project.write(
        "pipeline.yaml",
        &pipeline.replace("'@yearly'", "'@yearly', success: ingest"),
    );
    let refused = dagmar(&project, &["schedule", "install"]);
    assert!(
        refused.err.contains("`on.success` needs a coordinator"),
        "{refused:?}"
    );
}
