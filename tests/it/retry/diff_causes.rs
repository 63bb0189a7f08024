//! One difference at a time between two runs, and the first cause that `diff` names for it.

use std::fs;

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{RunningCommand, TestProject};

/// A pipeline that runs twice, and the change between the two runs.
struct DiffCase {
    steps: &'static str,
    /// Files that are there for the first run.
    files: &'static [(&'static str, &'static str)],
    /// The change before the second run: a file to write, a replacement within `pipeline.yaml`, or
    /// an environment variable if the name starts with `$`.
    change: (&'static str, &'static str, &'static str),
    cause: &'static str,
}

const fn case(
    steps: &'static str,
    files: &'static [(&'static str, &'static str)],
    change: (&'static str, &'static str, &'static str),
    cause: &'static str,
) -> DiffCase {
    DiffCase { steps, files, change, cause }
}

const SCRIPT: &str = "a: {command: 'echo x=$(sh s.sh) >> $DAGMAR_OUTPUT'}";
const SQL: &str = "a: {command: 'echo x=$(cat sql/*.sql) >> $DAGMAR_OUTPUT'}";
const PYTHON: &str = "a: {command_type: python, command: steps.f, returns: [x]}";
const CHAIN: &str = "a: {command: 'echo x=1 >> $DAGMAR_OUTPUT'}
  b: {needs: [a], command: 'echo x=2 >> $DAGMAR_OUTPUT'}
  c: {needs: [b], command: 'echo y=${x:-0} >> $DAGMAR_OUTPUT'}";
const ORDER: &str = "a: {command: 'echo x=1 >> $DAGMAR_OUTPUT'}
  b: {command: 'echo x=2 >> $DAGMAR_OUTPUT'}
  c: {needs: [a, b], command: 'echo y=$x >> $DAGMAR_OUTPUT'}";
const SWAPPED: &str = "b: {command: 'echo x=2 >> $DAGMAR_OUTPUT'}
  a: {command: 'echo x=1 >> $DAGMAR_OUTPUT'}
  c: {needs: [a, b], command: 'echo y=$x >> $DAGMAR_OUTPUT'}";
const LOOP: &str =
    "a: {type: loop, max_iterations: 2, break_on: good, index_as: i, branch: {steps: {
    w: {command: 'echo x=$i >> $DAGMAR_OUTPUT'}}}}";

const CASES: &[DiffCase] = &[
    case(
        SCRIPT,
        &[("s.sh", "# one\necho 1")],
        ("s.sh", "", "# one\necho 2"),
        "file s.sh, line 2  echo 1 → echo 2",
    ),
    case(
        "a: {command: 'echo x=$(wc -c < d.csv) >> $DAGMAR_OUTPUT'}",
        &[("d.csv", "1,2")],
        ("d.csv", "", "1,234"),
        "file d.csv, line 1  1,2 → 1,234",
    ),
    case(
        PYTHON,
        &[("steps.py", "import lib\ndef f(): return lib.V"), ("lib.py", "V = 1")],
        ("lib.py", "", "V = 2"),
        "file lib.py, line 1  V = 1 → V = 2",
    ),
    case(SQL, &[("sql/a.sql", "1")], ("sql/a.sql", "", "2"), "file sql/a.sql, line 1  1 → 2"),
    case(SQL, &[("sql/a.sql", "1")], ("sql/b.sql", "", "2"), "file sql/b.sql  none → "),
    case(CHAIN, &[], ("pipeline.yaml", "needs: [b]", "needs: []"), "needs of c  b → none"),
    case(ORDER, &[], ("pipeline.yaml", ORDER, SWAPPED), "order of steps  a, b, c → b, a, c"),
    case(
        "a: {working_dir: p, command: 'echo x=$(cat f) >> $DAGMAR_OUTPUT'}",
        &[("p/f", "1"), ("q/f", "2")],
        ("pipeline.yaml", "working_dir: p", "working_dir: q"),
        "working_dir of a  p → q",
    ),
    case(
        "a: {shell: sh, command: 'false | true'}",
        &[],
        ("pipeline.yaml", "shell: sh", "shell: bash"),
        "shell of a  sh → bash",
    ),
    case(
        "a: {command: 'true', when: 1 < 2}",
        &[],
        ("pipeline.yaml", "1 < 2", "1 > 2"),
        "when of a  1 < 2 → 1 > 2",
    ),
    case(
        "a: {command: 'true', enabled: true}",
        &[],
        ("pipeline.yaml", "enabled: true", "enabled: false"),
        "enabled of a  none → false",
    ),
    case(
        "a: {command: 'sleep 0.3', timeout: 20s}",
        &[],
        ("pipeline.yaml", "20s", "100ms"),
        "timeout of a  20s → 100ms",
    ),
    case(
        "a: {command: '[ $DAGMAR_ATTEMPT = 2 ]', retry: 2}",
        &[],
        ("pipeline.yaml", "retry: 2", "retry: 1"),
        "retry of a  2 attempts → 1 attempt",
    ),
    case(
        "a: {command: 'x=1; y=2', returns: [x]}",
        &[],
        ("pipeline.yaml", "returns: [x]", "returns: [x, y]"),
        "returns of a  x (json, any) → x (json, any), y (json, any)",
    ),
    case(
        LOOP,
        &[],
        ("pipeline.yaml", "max_iterations: 2", "max_iterations: 3"),
        "max_iterations of a  2 → 3",
    ),
    case(
        "a: {command: 'echo x=$STAGE >> $DAGMAR_OUTPUT'}",
        &[],
        ("$STAGE", "", "prod"),
        "variable STAGE  ",
    ),
    case(
        "a: {secrets: [KEY], command: 'echo x=${#KEY} >> $DAGMAR_OUTPUT'}",
        &[(".env", "KEY=secret")],
        (".env", "", "KEY=longer-secret"),
        "secret KEY  old value → new value",
    ),
    case(
        "a: {command_type: python, command: steps.f, returns: [x], python: env}",
        &[
            ("steps.py", "import tiny\ndef f(): return tiny.V"),
            (
                "env/bin/python3",
                "#!/bin/sh\nPYTHONPATH=env/lib/p/site-packages exec python3 \"$@\"",
            ),
            ("env/lib/p/site-packages/tiny.py", "V = 1"),
            ("env/pyvenv.cfg", ""),
            ("env/.gitignore", "*"),
        ],
        ("env/lib/p/site-packages/tiny.py", "", "V = 200"),
        "package tiny of env  old value → new value",
    ),
];

#[test]
fn the_first_cause_of_each_difference_is_named() {
    let mut failures = Vec::new();
    for DiffCase { steps, files, change: (name, part, new), cause } in CASES {
        // Copies of the project have neither secrets nor virtual environments.
        let is_isolated = !steps.contains("python: env") && !steps.contains("secrets");
        let project = TestProject::with(&format!("secrets: {{type: dotenv}}\nsteps:\n  {steps}\n"));
        let write = |name: &str, text: &str| {
            let path = project.path(name);
            fs::create_dir_all(path.parent().expect("a parent directory")).expect("it is ours");
            project.write(name, text);
            if text.starts_with("#!") {
                let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
                fs::set_permissions(path, mode).expect("it is ours");
            }
        };
        files.iter().for_each(|(name, text)| write(name, text));
        let run = |name: &str, stage: &str| {
            let isolated: &[&str] = if is_isolated { &["--isolated"] } else { &[] };
            let mut command = project.command(&[&["run", "--run-id", name], isolated].concat());
            command.env("STAGE", stage);
            RunningCommand::start(command).wait()
        };
        let first = run("one", "test");
        let stage = match name.strip_prefix('$') {
            Some(_) => new,
            None if *name == "pipeline.yaml" => {
                let steps = project.read(name);
                assert!(steps.contains(part), "{steps}");
                project.write(name, &steps.replacen(part, new, 1));
                "test"
            }
            None => {
                write(name, new);
                "test"
            }
        };
        let second = run("two", stage);
        let diff = project.dagmar(&["diff", "one", "two"]);
        let expected = format!("\ndifferences before the first step\n  {cause}");
        if diff.code != Some(1) || !diff.out.contains(&expected) {
            failures.push(format!("{cause}: {diff:?}\n{first:?}\n{second:?}\n"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.concat());
}

#[test]
fn volatile_fields_are_ignored_and_unknowns_are_not_reported_as_equal() {
    let project = TestProject::with(
        "
steps:
  a: {command: 'echo now=$(date +%N) >> $DAGMAR_OUTPUT', varies: [now]}
  b: {command: 'echo other=$(date +%N) >> $DAGMAR_OUTPUT'}
",
    );
    for run in ["one", "two"] {
        assert_eq!(project.dagmar(&["run", "--run-id", run]).code, Some(0));
    }
    let diff = project.dagmar(&["diff", "one", "two"]).out;
    assert!(
        diff.starts_with("one and two first differ in b\n\nno earlier difference found"),
        "{diff}"
    );
    assert!(!diff.contains("output now"), "{diff}");
}

#[test]
fn in_place_runs_and_cluster_runs_record_their_files_too() {
    let project = TestProject::with(&format!("steps:\n  {SCRIPT}\n"));
    project.write("s.sh", "echo 1");
    let cluster = Cluster::with_settings(project, ClusterSettings::default());
    let local = |arguments: &[&str]| cluster.project.dagmar(arguments);
    let remote = |arguments: &[&str]| cluster.dagmar(arguments);
    for (run, text) in [("one", "echo 1"), ("two", "echo 2")] {
        cluster.project.write("s.sh", text);
        for output in [local(&["run", "--run-id", run]), remote(&["run", "--run-id", run])] {
            assert_eq!(output.code, Some(0), "{output:?}");
        }
    }
    let diff = local(&["diff", "one", "two"]).out;
    assert!(diff.contains("\ndifferences before the first step\n  file s.sh  "), "{diff}");
    let diff = remote(&["diff", "one", "two"]).out;
    assert!(diff.contains("\n  file s.sh, line 1  echo 1 → echo 2\n"), "{diff}");
}

#[test]
fn a_retry_names_and_uses_changed_files_locally_and_on_a_cluster() {
    let project = TestProject::with("steps: {a: {command: sh s.sh}}");
    let cluster = Cluster::with_settings(project, ClusterSettings::default());
    let project = &cluster.project;
    let local = |arguments: &[&str]| project.dagmar(arguments);
    let remote = |arguments: &[&str]| cluster.dagmar(arguments);
    let run = ["run", "--run-id", "r"];
    let isolated = ["run", "--isolated", "--run-id", "apart"];
    project.write("s.sh", "exit 1");
    assert_eq!(
        [local(&run), local(&isolated), remote(&run)].map(|output| output.code),
        [Some(1); 3]
    );
    let same = remote(&["retry", "r"]);
    assert_eq!(same.code, Some(1));
    assert!(!same.err.contains("changed: "), "{same:?}");

    project.write("s.sh", "exit 0");
    for retried in [local(&["retry", "apart"]), remote(&["retry", "r"])] {
        assert_eq!(retried.code, Some(0), "{retried:?}");
        let named = "  changed: s.sh\n";
        assert!(retried.err.contains(named), "{retried:?}");
    }
    let retried = local(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{retried:?}");
    assert!(retried.err.contains("  changed: s.sh"), "{retried:?}");
}
