//! What a reproduction restores, and where it runs.

use dagmar_storage::BlobStore;
use dagmar_types::ids::Digest;
use rustix::process::Signal;

use crate::support::project::{TestProject, wait_until};
use crate::support::reproduce::{DIFFERENT, NOT_VERIFIED, SAME, assert_report, dagmar, imported};
use crate::support::service::on_each_backend;

const STEPS: &str = "
steps:
  load:
    command: 'sh load.sh > out.txt; echo rows=$(wc -l < out.txt) >> $DAGMAR_OUTPUT'
    catalog: {put: [out.txt]}
  stamp:
    needs: [load]
    command: 'echo at=$DAGMAR_RUN >> $DAGMAR_OUTPUT'
    varies: [at]
";

#[test]
fn the_recorded_code_runs_and_the_working_tree_is_left_alone() {
    on_each_backend(STEPS, |target| {
        let project = target.project;
        project.write("load.sh", "echo a; echo b");
        assert_eq!(target.dagmar(&["run", "--run-id", "r"]).code, Some(0));

        project.write("load.sh", "echo c");
        project.write("out.txt", "mine");
        let reproduced = target.dagmar(&["reproduce", "r", "--run-id", "s"]);
        assert_report(
            &reproduced,
            SAME,
            &["r and s have the same results; 1 output not compared"],
        );
        assert_eq!(
            [project.read("load.sh"), project.read("out.txt")],
            ["echo c", "mine"]
        );
        assert_eq!(project.live_runs(), Vec::<String>::new());
    });
}

#[test]
fn an_imported_run_has_its_ignored_inputs_and_its_steps_share_a_directory() {
    let project = TestProject::with(
        "
steps:
  a: {command: 'tr a-z A-Z < .hidden > between.txt'}
  b: {needs: [a], command: 'echo text=$(cat between.txt) >> $DAGMAR_OUTPUT'}
",
    );
    project.write(".gitignore", ".hidden");
    project.write(".hidden", "raw");
    dagmar(&project, "run --trace --run-id r", 0);
    let other = imported(&project, "r");
    let reproduced = dagmar(&other, "reproduce r -v", SAME);
    assert_report(
        &reproduced,
        SAME,
        &[
            "a  file between.txt  identical",
            "b  output text  identical",
        ],
    );
    assert_eq!(other.list(""), ["run.tar"]);
}

#[test]
fn an_input_that_an_untraced_run_did_not_record_is_named() {
    let project =
        TestProject::with("steps: {a: {command: 'cp .hidden out', catalog: {put: [out]}}}");
    project.write(".gitignore", ".hidden");
    project.write(".hidden", "raw");
    dagmar(&project, "run --run-id r", 0);
    let reproduced = dagmar(&project, "reproduce r", NOT_VERIFIED);
    assert_report(&reproduced, NOT_VERIFIED, &["ran without .hidden"]);
    dagmar(&project, "reproduce r --input .hidden", SAME);
}

#[test]
fn an_input_that_is_neither_stored_nor_in_the_project_is_named() {
    let project = TestProject::with(
        "steps: {a: {trace: true, command: 'echo n=$(wc -c < .data) >> $DAGMAR_OUTPUT'}}",
    );

    // Large enough to be a blob of its own.
    let data = "x".repeat(600 << 10);
    project.write(".data", &data);
    dagmar(&project, "run --run-id r", 0);
    let catalog = BlobStore::open(&project.path(".dagmar/catalog")).unwrap();
    let lose_data = || catalog.remove(&[Digest::of(data.as_bytes())]).unwrap();
    lose_data();
    dagmar(&project, "reproduce r", SAME);

    lose_data();
    project.write(".data", "other");
    let report = dagmar(&project, "reproduce r --run-id s", NOT_VERIFIED);
    assert!(report.out.contains("ran without .data"), "{report:?}");
}

#[test]
fn credentials_come_from_the_working_tree() {
    let project = TestProject::with(
        "steps: {a: {trace: true, command: '. ./.env; echo n=${#KEY} >> $DAGMAR_OUTPUT'}}",
    );
    project.write(".env", "KEY=first");
    dagmar(&project, "run --run-id r", 0);
    assert!(
        dagmar(&project, "reproduce r", SAME)
            .out
            .contains("used your .env")
    );

    project.write(".env", "KEY=other");
    assert_report(
        &dagmar(&project, "reproduce r", SAME),
        SAME,
        &["file .env changed"],
    );

    project.remove(".env");
    let report = dagmar(&project, "reproduce r", NOT_VERIFIED);
    assert!(report.out.contains("ran without .env"), "{report:?}");
}

#[test]
fn a_file_of_a_failed_attempt_is_not_restored() {
    for flag in ["", "--trace"] {
        let project = TestProject::with("steps: {a: {command: sh a.sh}}");
        project.write(
            "a.sh",
            "[ -e model ] || { echo $DAGMAR_RUN > model; exit 1; }
            echo of=$(cat model) >> $DAGMAR_OUTPUT",
        );
        dagmar(&project, &format!("run --run-id r {flag}"), 1);
        dagmar(&project, "retry r", 0);
        let reproduced = dagmar(&project, "reproduce r", DIFFERENT);
        assert!(
            reproduced.err.contains("steps of r were running: model"),
            "{reproduced:?}"
        );
    }
}

#[test]
fn a_file_of_an_interrupted_attempt_is_never_certified() {
    let outside = TestProject::new();
    let project = TestProject::with(
        "steps: {a: {command: sh a.sh}, b: {needs: [a], command: 'echo of=$(cat model) >> $DAGMAR_OUTPUT'}}",
    );
    let go = outside.path("go").display().to_string();
    let script =
        format!("[ -e model ] || echo $DAGMAR_RUN > model; until [ -e {go} ]; do sleep 0.01; done");
    project.write("a.sh", &script);
    let owner = project.start_run("r");
    wait_until("the step has written", || {
        (project.read("model") == "r\n").then_some(())
    });
    owner.signal(Signal::KILL);
    owner.wait();
    project.wait_until_idle();
    outside.write("go", "");
    dagmar(&project, "resume r", 0);
    let reproduced = project.dagmar(&["reproduce", "r"]);
    assert!(
        matches!(reproduced.code, Some(DIFFERENT | NOT_VERIFIED)),
        "{reproduced:?}"
    );
}

#[test]
fn an_editable_package_is_imported_from_the_recorded_code() {
    let project = TestProject::with("steps: {a: {command: sh a.sh}}");
    let environment = TestProject::new();
    let mut create = std::process::Command::new("python3");
    let created = create
        .args(["-m", "venv", "--without-pip"])
        .arg(environment.path(""))
        .status();
    assert!(created.unwrap().success());

    let python = &environment.list("lib")[0];
    let source = project.path("src");
    environment.write(
        &format!("lib/{python}/site-packages/own.pth"),
        source.to_str().unwrap(),
    );
    std::fs::create_dir(&source).unwrap();
    project.write("src/own.py", "V = 1");
    project.write(
        "a.sh",
        "python3 -B -c 'import own; print(\"v=%d\" % own.V)' >> $DAGMAR_OUTPUT",
    );
    let path = format!(
        "{}:{}",
        environment.path("bin").display(),
        std::env::var("PATH").unwrap()
    );
    for arguments in [&["run", "--run-id", "r"][..], &["reproduce", "r"]] {
        let output = project
            .command(arguments)
            .env("PATH", &path)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        project.write("src/own.py", "V = 22");
    }
}

#[test]
fn a_step_with_side_effects_and_an_approval_keep_their_results() {
    let outside = TestProject::new();
    let project = TestProject::with(&format!(
        "
steps:
  ask: {{type: approval}}
  send:
    needs: [ask]
    idempotent: false
    command: 'echo sent >> {}; echo $DAGMAR_RUN > receipt'
    catalog: {{put: [receipt]}}
  read: {{needs: [send], command: 'echo of=$(cat receipt) >> $DAGMAR_OUTPUT'}}
",
        outside.path("log").display()
    ));
    let run = project.start_run("r");
    wait_until("it asks", || {
        (project.dagmar(&["approve", "r"]).code == Some(0)).then_some(())
    });
    assert_eq!(run.wait().code, Some(0));

    let reproduced = dagmar(&project, "reproduce r -v", NOT_VERIFIED);
    assert_report(
        &reproduced,
        NOT_VERIFIED,
        &["read  output of  identical", "`idempotent: false`"],
    );
    assert_eq!(outside.read("log"), "sent\n");

    dagmar(&project, "reproduce r --run-non-idempotent", DIFFERENT);
    assert_eq!(outside.read("log"), "sent\nsent\n");
}

#[test]
fn the_files_of_an_earlier_generation_are_not_restored() {
    let project = TestProject::with(
        "
steps:
  a: {command: '[ -e out ] || echo $DAGMAR_RUN > out', catalog: {put: [out]}}
  b: {needs: [a], command: 'sh b.sh'}
",
    );
    project.write("b.sh", "exit 1");
    dagmar(&project, "run --run-id r", 1);
    project.write("b.sh", "exit 0");
    dagmar(&project, "retry r", 0);
    let reproduced = dagmar(&project, "reproduce r", DIFFERENT);
    assert_report(&reproduced, DIFFERENT, &["a  file out  different"]);
    assert!(
        !reproduced.out.contains("b  state"),
        "the fix is used: {reproduced:?}"
    );
}

#[test]
fn items_that_a_retry_has_kept_are_reproduced_with_their_own_code() {
    let steps = "
parameters: {all: [1, 2, 3]}
steps:
  each: {type: map, iterate_on: all, iterate_as: x, branch: {steps: {s: {command: sh f.sh $x}}}}
";
    on_each_backend(steps, |target| {
        target
            .project
            .write("f.sh", "echo v=old >> $DAGMAR_OUTPUT; [ $1 != 3 ]");
        assert_eq!(
            target.dagmar(&["run", "--isolated", "--run-id", "m"]).code,
            Some(1)
        );

        target.project.write("f.sh", "echo v=new >> $DAGMAR_OUTPUT");
        assert_eq!(
            target.dagmar(&["retry", "m", "--keep-successful"]).code,
            Some(0)
        );
        assert_report(&target.dagmar(&["reproduce", "m"]), SAME, &[]);
    });
}

#[test]
fn an_interrupted_reproduction_resumes_in_its_own_directory() {
    let outside = TestProject::new();
    let go = outside.path("go");
    let started = outside.path("started");
    let project = TestProject::with(&format!(
        "steps: {{a: {{command: ': > {}; until [ -e {} ]; do sleep 0.01; done; echo > made'}}}}",
        started.display(),
        go.display()
    ));
    std::os::unix::fs::symlink("pipeline.yaml", project.path("link")).unwrap();
    outside.write("go", "");
    dagmar(&project, "run --run-id r", 0);
    project.remove("made");
    for name in ["go", "started"].iter() {
        outside.remove(name);
    }

    let owner = project.start(&["reproduce", "r", "--run-id", "s"]);
    wait_until("the step runs", || started.exists().then_some(()));
    owner.signal(Signal::KILL);
    owner.wait();
    project.wait_until_idle();
    outside.write("go", "");
    dagmar(&project, "resume s", 0);
    assert_eq!(project.list(""), ["link", "pipeline.yaml"]);
    assert_eq!(project.live_runs(), Vec::<String>::new());
    assert!(
        dagmar(&project, "retry s --step a", 2)
            .err
            .contains("s is a reproduction of r")
    );
}

#[test]
fn a_recorded_result_is_not_written_through_a_link_that_leaves_the_project() {
    let outside = TestProject::new();
    let project = TestProject::with(
        "
steps:
  look: {trace: true, command: test -d data}
  send:
    needs: [look]
    idempotent: false
    working_dir: data
    command: echo recorded > receipt
    catalog: {put: [receipt]}
",
    );
    std::os::unix::fs::symlink(outside.path(""), project.path("data")).expect("the link is new");
    dagmar(&project, "run --run-id r", 0);
    outside.write("receipt", "edited");
    let reproduced = project.dagmar(&["reproduce", "r", "-v"]);
    assert!(
        reproduced.out.contains("`idempotent: false`"),
        "{reproduced:?}"
    );
    assert_eq!(outside.read("receipt"), "edited");
}
