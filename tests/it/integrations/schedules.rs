//! Schedules: what is installed in systemd and cron, and what they start.

use std::process::{Command, Stdio};

use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject};
use crate::support::schedules::{NIGHTLY, dagmar, project};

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
    assert!(missing.code == Some(2) && missing.err.contains("city"), "{}", missing.err);
    project.write("tab", "5 5 * * * other\n");
    for city in ["city=Rome", "city=Oslo"] {
        let output = dagmar(&project, &["schedule", "install", "pipeline.yaml", "-p", city]);
        assert_eq!(output.code, Some(0), "{}", output.err);
        assert!(
            output.out.contains("next run on ") && output.out.contains(" 06:00 "),
            "{}",
            output.out
        );
    }
    let table = project.read("tab");
    let [other, line] = table.lines().collect::<Vec<_>>()[..] else { panic!("{table}") };
    assert_eq!(other, "5 5 * * * other");
    let command = line.strip_prefix("0 6 * * 1-5 ").expect("these are the times");
    run_like_cron(&project, command);
    assert_eq!(project.read("told"), "Oslo\nhelped\n");
    let ls = dagmar(&project, &["schedule", "ls"]);
    assert!(ls.out.contains("pipeline-") && ls.out.contains("✓ done"), "{}{}", ls.out, ls.err);

    let removed = dagmar(&project, &["schedule", "remove", "pipeline.yaml"]);
    assert_eq!(removed.code, Some(0), "{}", removed.err);
    assert_eq!(project.read("tab"), "5 5 * * * other\n");
    assert_eq!(dagmar(&project, &["schedule", "ls"]).out, "");
    assert_eq!(dagmar(&project, &["schedule", "remove", "pipeline.yaml"]).code, Some(7));
}

/// Runs a command as cron does: in a shell, in the home directory, with a minimal environment.
#[track_caller]
fn run_like_cron(project: &TestProject, command: &str) {
    let mut cron = Command::new("/bin/sh");
    cron.args(["-c", command])
        .env_clear()
        .env("HOME", project.path(""))
        .env("PATH", "/usr/bin:/bin");
    cron.current_dir("/").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let run = RunningCommand::start(cron).wait();
    assert_eq!(run.code, Some(0), "{}", run.err);
}

#[test]
fn with_a_time_zone_the_command_checks_whether_it_is_due() {
    // This pipeline is due in every minute.
    let pipeline = "schedule: {cron: '* * * * *', time_zone: Europe/Oslo}\n\
                    steps: {tell: {command: 'echo ran >> told'}}\n";
    let no_systemd = ("systemctl", "#!/bin/sh\nexit 1\n");
    let project = project(pipeline, &[("crontab", CRONTAB), no_systemd]);
    let output = dagmar(&project, &["schedule", "install"]);
    assert_eq!(output.code, Some(0), "{}", output.err);
    let table = project.read("tab");
    let command = table.trim_end().strip_prefix("* * * * * ").expect("cron asks in each minute");
    assert!(command.ends_with(" --if-due"), "{command}");
    run_like_cron(&project, command);
    assert_eq!(project.read("told"), "ran\n");
}

#[test]
fn an_invalid_schedule_is_a_pipeline_error() {
    let project = project("schedule: 0 6 * * MO\nsteps: {a: {type: stub}}\n", &[]);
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
fn a_cluster_runs_a_scheduled_pipeline() {
    let mut cluster = Cluster::with("schedule: '* * * * *'\nsteps: {say: {command: echo hello}}\n");
    let added = cluster.dagmar(&["schedule", "add", "--name", "often"]);
    assert!(added.out.starts_with("scheduled often on the cluster, next run on "), "{added:?}");
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    // This takes at most a minute.
    let started_at = std::time::Instant::now();
    let listed = loop {
        let listed = cluster.dagmar(&["schedule", "ls"]).out;
        if listed.contains("✓ done") || started_at.elapsed().as_secs() > 120 {
            break listed;
        }
        std::thread::sleep(std::time::Duration::from_millis(200));
    };
    let run = listed.split_whitespace().find(|word| word.starts_with("often-2"));
    let run = run.unwrap_or_else(|| panic!("no run: {listed}"));
    assert_eq!(cluster.dagmar(&["logs", &format!("{run}/say")]).out, "hello\n");
    let retried = cluster.dagmar(&["retry", run, "--step", "say", "--dry-run"]);
    assert!(retried.err.contains("belongs to the schedule often"), "{retried:?}");
    // The schedule's history survives removing the run, updating the pipeline and a restart.
    crate::support::project::wait_until("the run is removed", || {
        (cluster.dagmar(&["rm", run]).code == Some(0)).then_some(())
    });
    assert!(cluster.dagmar(&["schedule", "add", "--name", "often"]).out.contains("replaced"));
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    let later = cluster.dagmar(&["schedule", "ls"]).out;
    let has_next_run = later.contains("often-2") && !later.contains(run);
    assert!(later.contains("removed") || has_next_run, "{later}");

    assert!(cluster.dagmar(&["schedule", "start", "often"]).err.contains("dagmar run --from"));
    assert_eq!(cluster.dagmar(&["schedule", "add"]).code, Some(0));
    assert!(cluster.dagmar(&["schedule", "add"]).out.contains("replaced"));
    let other = TestProject::with("schedule: 0 6 * * *\nsteps: {a: {type: stub}}");
    let mut add = cluster.project.command(&["schedule", "add", "--on", &cluster.address]);
    add.current_dir(other.path(""));
    let refused = crate::support::project::RunningCommand::start(add).wait();
    assert!(refused.err.contains("another pipeline: pipeline.yaml of "), "{refused:?}");
    cluster
        .project
        .write("pipeline.yaml", "name: b\nschedule: 0 6 * * *\nsteps: {a: {type: stub}}");
    assert!(
        cluster.dagmar(&["schedule", "add"]).err.contains("already exists for another pipeline")
    );
    assert_eq!(cluster.dagmar(&["schedule", "rm", "pipeline.yaml"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["schedule", "add", "--name", "often.eu"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["schedule", "rm", "often.eu"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["schedule", "rm", "often.eu"]).code, Some(7));
    assert_eq!(cluster.dagmar(&["schedule", "rm", "often"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["schedule", "rm", "often"]).code, Some(7));
    let wrong = cluster.project.dagmar(&["schedule", "add"]);
    assert!(wrong.err.contains("--on"), "{wrong:?}");
}

#[test]
fn a_schedule_belongs_to_all_clones_of_its_project_and_to_no_other() {
    let pipeline = "name: nightly\nschedule: 0 6 * * *\nsteps: {a: {type: stub}}";
    let (cluster, clone) = (Cluster::with(pipeline), TestProject::with(pipeline));
    for dir in [".git/objects", ".git/refs"] {
        std::fs::create_dir_all(clone.path(dir)).expect("the directory is writable");
    }
    clone.write(".git/HEAD", "ref: refs/heads/main\n");
    let check = |url: &str, arguments: &[&str], expected: &str| {
        clone.write(".git/config", &format!("[remote \"origin\"]\nurl = {url}\n"));
        let mut command = cluster.project.command(&["schedule"]);
        command.args(arguments).args(["--on", &cluster.address]).current_dir(clone.path(""));
        let output = crate::support::project::RunningCommand::start(command).wait();
        assert!(output.out.contains(expected) || output.err.contains(expected), "{output:?}");
    };
    let (ours, other) = ("https://example.org/o/a.git", "https://example.org/o/b.git");
    check(ours, &["add"], "scheduled");
    check("git@example.org:o/a.git", &["add"], "replaced the existing schedule");
    check(
        "ssh://git@example.org:22/o/a/",
        &["add", "./pipeline.yaml"],
        "replaced the existing schedule",
    );
    check(other, &["add"], "already exists for another pipeline");
    check(other, &["add", "--name", "b"], "scheduled");
    check(other, &["rm", "pipeline.yaml"], "removed schedule b");
    check(other, &["rm", "pipeline.yaml"], "no schedule runs");
    check(ours, &["rm", &clone.path("pipeline.yaml").to_string_lossy()], "removed schedule");
}
