//! Bundles with `dagmar export` and `dagmar import`.

use std::fs::File;

use rustix::process::Signal;

use crate::support::project::{RunningCommand, TestProject, wait_until};

const STEPS: &str = "
steps:
  load: {command: 'echo a > out.txt; echo said', catalog: {put: [out.txt]}}
  tell: {needs: [load], command: 'cat out.txt; test -e ok', catalog: {get: [out.txt]}}
";

#[test]
fn an_imported_run_can_be_continued() {
    let project = TestProject::with(STEPS);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let other = TestProject::with(STEPS);
    let file = other.path("r.tar").display().to_string();
    let exported = project.dagmar(&["export", "r", "-o", &file]);
    assert_eq!(
        (exported.code, exported.out),
        (Some(0), format!("{file}\n")),
        "{}",
        exported.err
    );

    let refused = other.dagmar(&["import", "r.tar", "--on", "127.0.0.1:1"]);
    assert_eq!(refused.code, Some(2), "{refused:?}");
    assert!(
        refused.err.contains("cannot import into 127.0.0.1:1"),
        "{refused:?}"
    );

    for round in ["once", "twice"] {
        let imported = other.dagmar(&["import", "r.tar"]);
        assert_eq!(
            (imported.code, &*imported.out),
            (Some(0), "r\n"),
            "{round}: {}",
            imported.err
        );
        assert_eq!(other.dagmar(&["ls", "-q"]).out, "r\n", "{round}");
    }

    assert_eq!(other.dagmar(&["logs", "r/load"]).out, "said\n");
    other.write("ok", "");
    let rerun = other.dagmar(&["retry", "r", "pipeline.yaml"]);
    assert_eq!(rerun.code, Some(0), "{rerun:?}");
    assert_eq!(
        other.dagmar(&["logs", "r/tell:2"]).out,
        "a\n",
        "its file came along"
    );

    assert_eq!(project.dagmar(&["rm", "r"]).code, Some(0));
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let refused = project.dagmar(&["import", &file]);
    assert!(
        refused
            .err
            .contains("a different run named r already exists"),
        "{refused:?}"
    );
    assert!(
        other
            .dagmar(&["import", "pipeline.yaml"])
            .err
            .contains("is not a valid run bundle")
    );
    assert_eq!(
        (project.live_runs(), other.live_runs()),
        (Vec::new(), Vec::new())
    );
}

#[test]
fn a_bundle_is_shown_without_an_import() {
    let project = TestProject::with(STEPS);
    let other = TestProject::new();
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    let file = other.path("r.tar").display().to_string();
    assert_eq!(project.dagmar(&["export", "r", "-o", &file]).code, Some(0));
    let shown = other.dagmar(&["show", "r.tar"]).out;
    assert!(shown.contains("  logs   dagmar logs r.tar/tell"), "{shown}");
    assert!(shown.contains("dagmar import r.tar"), "{shown}");
    assert_eq!(other.dagmar(&["logs", "r.tar/load"]).out, "said\n");
    assert_eq!(
        other.dagmar(&["logs", &format!("{file}/load:1")]).out,
        "said\n"
    );
    assert_eq!(other.dagmar(&["retry", "r.tar"]).code, Some(7));

    let mut command = other.command(&["ui", "r.tar"]);
    command
        .env("TMPDIR", other.path(""))
        .env_remove("DISPLAY")
        .env_remove("WAYLAND_DISPLAY");
    command.stdout(File::create(other.path("address")).expect("the directory is writable"));
    let ui = RunningCommand::start(command);
    wait_until("the web UI starts", || {
        other.read("address").ends_with("/run/r\n").then_some(())
    });
    ui.signal(Signal::INT);
    assert_eq!(ui.wait().code, Some(0));
    assert_eq!(
        other.list(""),
        ["address", "r.tar"],
        "nothing is left behind"
    );
    assert!(!other.path(".dagmar").exists());
}

#[test]
fn a_retry_without_the_files_of_the_run_names_them() {
    let large = "printf 'words=\"%020000d\"\\n' 0 >> \"$DAGMAR_OUTPUT\"";
    let steps = format!(
        "
steps:
  count: {{command: {large:?}}}
  load: {{command: 'echo a > out.txt', catalog: {{put: [out.txt]}}}}
  tell: {{needs: [count, load], command: 'cat out.txt; test -e ok', catalog: {{get: [out.txt]}}}}
"
    );
    let project = TestProject::with(&steps);
    let other = TestProject::with(&steps);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    let bare = other.path("bare.tar");
    let full = other.path("full.tar");
    let bare = bare.display().to_string();
    let full = full.display().to_string();
    assert_eq!(
        project
            .dagmar(&["export", "r", "-o", &bare, "--no-files"])
            .code,
        Some(0)
    );
    assert_eq!(other.dagmar(&["import", &bare]).code, Some(0));

    other.write("ok", "");
    let refused = other.dagmar(&["retry", "r", "pipeline.yaml"]);
    assert_eq!(refused.code, Some(1), "{refused:?}");

    for expected in [
        "words of count",
        "out.txt of load",
        "dagmar export r",
        "--step count --step load",
    ] {
        assert!(refused.err.contains(expected), "{expected}: {refused:?}");
    }

    let plan = other.dagmar(&["run", "--dry-run", "--use-cached", "r"]);
    for name in ["words", "out.txt"] {
        assert!(
            plan.out
                .contains(&format!("result {name} is missing from the catalog")),
            "{plan:?}"
        );
    }

    assert_eq!(
        project
            .dagmar(&["run", "--isolated", "--run-id", "copied"])
            .code,
        Some(1)
    );
    assert_eq!(
        project
            .dagmar(&["export", "copied", "-o", &bare, "--no-files"])
            .code,
        Some(0)
    );
    assert_eq!(other.dagmar(&["import", &bare]).code, Some(0));

    let refused = other.dagmar(&["reproduce", "copied"]);
    assert!(
        refused.err.contains("the code snapshot of copied"),
        "{refused:?}"
    );
    assert_eq!(other.live_runs(), Vec::<String>::new());
    assert_eq!(
        other.dagmar(&["ls", "-q"]).out,
        "copied\nr\n",
        "no run was started"
    );
    assert_eq!(project.dagmar(&["export", "r", "-o", &full]).code, Some(0));
    assert_eq!(other.dagmar(&["import", &full]).code, Some(0));
    assert_eq!(other.dagmar(&["retry", "r", "pipeline.yaml"]).code, Some(0));
}

#[test]
fn a_bundle_includes_the_project_files() {
    let project =
        TestProject::with("steps: {a: {command: 'sh job.sh; echo n=2 >> $DAGMAR_OUTPUT'}}\n");
    project.write("job.sh", "echo said by the job; exit ${FAILS:-0}\n");
    let failed = project
        .command(&["run", "--run-id", "r"])
        .env("FAILS", "3")
        .output();
    assert_eq!(failed.expect("it starts").status.code(), Some(1));
    assert_eq!(project.dagmar(&["run", "--run-id", "good"]).code, Some(0));

    let other = TestProject::new();
    let transfer = |run: &str| {
        let file = other.path("r.tar").display().to_string();
        let exported = project.dagmar(&["export", run, "-o", &file]);
        let imported = other.dagmar(&["import", "r.tar"]);
        assert_eq!(
            [exported.code, imported.code],
            [Some(0); 2],
            "{exported:?} {imported:?}"
        );
        assert_eq!(
            project.dagmar(&["import", &file]).code,
            Some(0),
            "it is here already"
        );
        exported.err
    };

    assert_eq!(transfer("r"), "");
    let rerun = other.dagmar(&["retry", "r"]);
    assert_eq!(rerun.code, Some(0), "{rerun:?}");
    assert!(
        rerun.err.contains("with its recorded pipeline and code"),
        "{rerun:?}"
    );
    assert_eq!(other.dagmar(&["logs", "r/a:2"]).out, "said by the job\n");
    assert_eq!(transfer("good"), "");

    let same = other.dagmar(&["reproduce", "good"]);
    assert_eq!(same.code, Some(0), "{same:?}");
    assert_eq!(other.dagmar(&["rm", "good"]).code, Some(0));

    project.write("job.sh", "echo another job\n");
    assert_eq!(transfer("good"), "");
    assert_eq!(
        other.dagmar(&["retry", "good", "--step", "a"]).code,
        Some(0)
    );
    assert_eq!(other.dagmar(&["logs", "good/a:2"]).out, "said by the job\n");
    assert_eq!(
        other.list(""),
        ["r.tar"],
        "everything is in the state directory"
    );
}
