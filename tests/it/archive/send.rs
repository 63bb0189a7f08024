//! Runs that start locally, continue on a cluster, and are downloaded again.

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, run_with_input};

/// The second step needs a file, a value and a long value of the first one.
const STEPS: &str = r#"
parameters: {cities: [Oslo, Bergen]}
steps:
  load:
    command: |
      echo raw > out.txt
      echo rows=7 >> "$DAGMAR_OUTPUT"
      printf 'words="%020000d"\n' 0 >> "$DAGMAR_OUTPUT"
    catalog: {put: [out.txt]}
  each:
    needs: [load]
    type: map
    iterate_on: cities
    iterate_as: city
    branch: {steps: {ask: {command: 'echo $city; test -e "$city"'}}}
  tell:
    needs: [each]
    command: 'echo "$(cat out.txt) $rows ${#words}"; test -e done'
    catalog: {get: [out.txt]}
"#;

#[test]
fn a_failed_local_run_continues_on_a_cluster() {
    let project = TestProject::with(STEPS);
    let cluster = Cluster::in_project(TestProject::new());
    let on = &*cluster.address;

    // No file of the project has what the first step wrote.
    project.write(".gitignore", "out.txt\n");
    project.write("Oslo", "");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    project.write("Bergen", "");
    let sent = project.dagmar(&["send", "r", on]);
    assert_eq!(sent.code, Some(1), "{sent:?}");
    assert!(
        sent.err
            .contains(&format!("r  continues on {on}: 2 steps keep their results"))
    );
    assert!(
        sent.err.contains("remain in this directory: dagmar logs r"),
        "{}",
        sent.err
    );

    let logs = |step: &str| cluster.dagmar(&["logs", step]).out;
    assert_eq!(
        logs("r/each"),
        "each[1].ask:2 | Bergen\n",
        "the other item keeps its result"
    );
    assert_eq!(logs("r/tell"), "raw 7 20000\n");

    let shown = cluster.dagmar(&["show", "r/each[1].ask"]).out;
    assert!(
        shown.contains("exit 1"),
        "the local attempt is shown too: {shown}"
    );

    let rerun = project.dagmar(&["send", "r", on]);
    assert_eq!(rerun.code, Some(1));
    assert!(rerun.err.contains("a different run named"), "{rerun:?}");

    for round in ["once", "twice"] {
        let imported = project.dagmar(&["import", "r", "--on", on]);
        assert_eq!(
            (imported.code, &*imported.out, &*imported.err),
            (Some(0), "r\n", ""),
            "{round}"
        );
    }

    assert_eq!(project.dagmar(&["logs", "r/tell"]).out, "raw 7 20000\n");
    assert_eq!(
        project.dagmar(&["logs", "r/each[0].ask"]).out,
        "Oslo\n",
        "from before it was sent"
    );

    project.write("done", "");
    let ended = project.dagmar(&["retry", "r", "--keep-successful"]);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert!(
        ended.err.contains("3 steps keep their results"),
        "{ended:?}"
    );
    assert_eq!(
        project.dagmar(&["logs", "r/tell"]).out,
        "raw 7 20000\nraw 7 20000\n"
    );

    let older = cluster.dagmar(&["show", "r"]).out;
    assert!(
        older.contains("✗ r failed") || older.contains("✗ failed"),
        "{older}"
    );
}

#[test]
fn a_cluster_run_is_inspected_and_continued_elsewhere() {
    let cluster = Cluster::with(STEPS);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let project = TestProject::with(STEPS);
    let imported = project.dagmar(&["import", "r", "--on", &cluster.address]);
    assert_eq!((imported.code, &*imported.err), (Some(0), ""));

    let file = cluster.dagmar(&["export", "r"]);
    assert_eq!((file.code, &*file.out), (Some(0), "r.tar\n"), "{file:?}");
    let file = cluster.project.path("r.tar").display().to_string();
    assert_eq!(
        project.dagmar(&["import", &file]).out,
        "r\n",
        "the same run"
    );

    drop(cluster);
    assert_eq!(
        project.dagmar(&["logs", "r/each[0]"]).out,
        "each[0].ask | Oslo\n"
    );

    for file in ["Oslo", "Bergen", "done"] {
        project.write(file, "");
    }
    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(0));
    assert_eq!(project.dagmar(&["logs", "r/tell"]).out, "raw 7 20000\n");
}

#[test]
fn a_result_is_not_reused_if_its_input_was_edited_before_send() {
    let steps = "trace: true\nsteps: {a: {command: cat a.txt}, b: {command: cat b.txt}, c: {command: cat c.txt}}";
    let project = TestProject::with(steps);
    let cluster = Cluster::in_project(TestProject::new());
    project.write("a.txt", "old");
    project.write("b.txt", "same");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    project.write("a.txt", "new");
    project.write("c.txt", "there");
    assert_eq!(
        project.dagmar(&["send", "r", &cluster.address]).code,
        Some(0)
    );

    let plan = project
        .dagmar(&[
            "run",
            "--dry-run",
            "--use-cached",
            "r",
            "--on",
            &cluster.address,
        ])
        .out;
    for verdict in [
        "a  runs: file a.txt changed",
        "b  keeps its result",
        "c  keeps its result",
    ] {
        assert!(plan.contains(verdict), "{plan}");
    }
}

#[test]
fn checkpoints_are_sent_with_their_run() {
    let steps = "steps: {t: {command: 'cd $DAGMAR_CHECKPOINT; echo >>n; wc -l <n; false'}}";
    let project = TestProject::with(steps);
    let cluster = Cluster::in_project(TestProject::new());
    for (run, flags) in [("copied", &["--isolated"][..]), ("in-place", &[])] {
        let failed = project.dagmar(&[&["run", "--run-id", run], flags].concat());
        assert!(!failed.err.contains("not stored"), "{failed:?}");
        let sent = project.dagmar(&["send", run, &cluster.address]);
        project.dagmar(&["retry", run, "--on", &cluster.address]);
        assert_eq!(
            cluster.dagmar(&["logs", &format!("{run}/t")]).out,
            "2\n3\n",
            "{sent:?}"
        );
    }
}

#[test]
fn each_step_of_a_fixed_run_keeps_its_code_snapshot_across_transfers() {
    let steps = "steps: {a: {command: sh w.sh a}, b: {needs: [a], command: sh w.sh b}}";
    let fixed = "echo v=two >>$DAGMAR_OUTPUT";
    let fix = |project: &TestProject, dagmar: &dyn Fn(&[&str]) -> CommandOutput| {
        project.write("w.sh", "echo v=one >>$DAGMAR_OUTPUT; [ $1 = a ]");
        assert_eq!(dagmar(&["run", "--run-id", "r"]).code, Some(1));
        project.write("w.sh", fixed);
        assert_eq!(dagmar(&["retry", "r", "--keep-successful"]).code, Some(0));
        assert_eq!(dagmar(&["run", "--run-id", "fresh"]).code, Some(0));
        let diff = dagmar(&["diff", "r", "fresh"]);
        assert!(diff.out.contains("file w.sh"), "{diff:?}");
    };

    let laptop = TestProject::with(steps);
    let cluster = Cluster::with(steps);
    fix(&laptop, &|arguments| laptop.dagmar(arguments));
    fix(&cluster.project, &|arguments| cluster.dagmar(arguments));

    let project = TestProject::with(steps);
    project.write("w.sh", fixed);
    assert_eq!(
        project
            .dagmar(&["import", "r", "--on", &cluster.address])
            .code,
        Some(0)
    );

    let plan = project.dagmar(&["run", "--dry-run", "--use-cached", "r"]);
    assert!(plan.out.contains("changed: w.sh"), "{plan:?}");
    let rerun = project.dagmar(&["reproduce", "r"]);
    assert_eq!(rerun.code, Some(0), "{rerun:?}");

    for (step, script) in [("r/a", "v=one"), ("r/b:1", "v=one"), ("r/b", "v=two")] {
        let shell = run_with_input(project.command(&["shell", step]), "cat w.sh\n");
        assert!(shell.out.contains(script), "{step}: {shell:?}");
    }
}

#[test]
fn an_imported_run_keeps_the_name_of_its_pipeline() {
    let cluster = Cluster::with("name: nightly\nsteps: {a: {type: stub}}\n");
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    let project = TestProject::new();
    let imported = project.dagmar(&["import", "r", "--on", &cluster.address]);
    assert_eq!(imported.code, Some(0), "{imported:?}");

    let listed = project.dagmar(&["ls", "--pipeline", "nightly"]);
    assert!(listed.out.contains("✓ done"), "{listed:?}");
}

#[test]
fn output_that_stayed_on_the_laptop_is_not_compared() {
    let project = TestProject::with(
        "steps:\n  a: {command: echo $DAGMAR_RUN}\n  b: {needs: [a], command: test -e ready}",
    );
    let cluster = Cluster::in_project(TestProject::new());
    for run in ["one", "two"] {
        let failed = project.dagmar(&["run", "--isolated", "--run-id", run]);
        assert_eq!(failed.code, Some(1), "{failed:?}");
    }

    project.write("ready", "");
    for run in ["one", "two"] {
        let sent = project.dagmar(&["send", run, &cluster.address]);
        assert_eq!(sent.code, Some(0), "{sent:?}");
    }

    let diff = cluster.dagmar(&["diff", "one", "two"]);
    assert_eq!(diff.code, Some(8), "{diff:?}");
    assert!(
        diff.out.contains("a: stdout, because a log is missing"),
        "{diff:?}"
    );
}
