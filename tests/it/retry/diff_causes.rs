//! One difference at a time between two runs, and the first cause that `diff` names for it.

use std::fs;

use crate::support::cluster::{Cluster, Settings};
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

const fn planted(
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
const HANDS_ON: &str = "a: {command: 'echo x=1 >> $DAGMAR_OUTPUT'}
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

const ALL: &[DiffCase] = &[
    planted(
        SCRIPT,
        &[("s.sh", "# one\necho 1")],
        ("s.sh", "", "# one\necho 2"),
        "file s.sh, line 2  echo 1 → echo 2",
    ),
    planted(
        "a: {command: 'echo x=$(wc -c < d.csv) >> $DAGMAR_OUTPUT'}",
        &[("d.csv", "1,2")],
        ("d.csv", "", "1,234"),
        "file d.csv, line 1  1,2 → 1,234",
    ),
    planted(
        PYTHON,
        &[("steps.py", "import lib\ndef f(): return lib.V"), ("lib.py", "V = 1")],
        ("lib.py", "", "V = 2"),
        "file lib.py, line 1  V = 1 → V = 2",
    ),
    planted(SQL, &[("sql/a.sql", "1")], ("sql/a.sql", "", "2"), "file sql/a.sql, line 1  1 → 2"),
    planted(SQL, &[("sql/a.sql", "1")], ("sql/b.sql", "", "2"), "file sql/b.sql  none → "),
    planted(HANDS_ON, &[], ("pipeline.yaml", "needs: [b]", "needs: []"), "needs of c  b → none"),
    planted(ORDER, &[], ("pipeline.yaml", ORDER, SWAPPED), "order of steps  a, b, c → b, a, c"),
    planted(
        "a: {working_dir: p, command: 'echo x=$(cat f) >> $DAGMAR_OUTPUT'}",
        &[("p/f", "1"), ("q/f", "2")],
        ("pipeline.yaml", "working_dir: p", "working_dir: q"),
        "working_dir of a  p → q",
    ),
    planted(
        "a: {shell: sh, command: 'false | true'}",
        &[],
        ("pipeline.yaml", "shell: sh", "shell: bash"),
        "shell of a  sh → bash",
    ),
    planted(
        "a: {command: 'true', when: 1 < 2}",
        &[],
        ("pipeline.yaml", "1 < 2", "1 > 2"),
        "when of a  1 < 2 → 1 > 2",
    ),
    planted(
        "a: {command: 'true', enabled: true}",
        &[],
        ("pipeline.yaml", "enabled: true", "enabled: false"),
        "enabled of a  none → false",
    ),
    planted(
        "a: {command: 'sleep 0.3', timeout: 20s}",
        &[],
        ("pipeline.yaml", "20s", "100ms"),
        "timeout of a  20s → 100ms",
    ),
    planted(
        "a: {command: '[ $DAGMAR_ATTEMPT = 2 ]', retry: 2}",
        &[],
        ("pipeline.yaml", "retry: 2", "retry: 1"),
        "retry of a  2 attempts → 1 attempt",
    ),
    planted(
        "a: {command: 'x=1; y=2', returns: [x]}",
        &[],
        ("pipeline.yaml", "returns: [x]", "returns: [x, y]"),
        "returns of a  x (json, any) → x (json, any), y (json, any)",
    ),
    planted(
        LOOP,
        &[],
        ("pipeline.yaml", "max_iterations: 2", "max_iterations: 3"),
        "max_iterations of a  2 → 3",
    ),
    planted(
        "a: {command: 'echo x=$STAGE >> $DAGMAR_OUTPUT'}",
        &[],
        ("$STAGE", "", "prod"),
        "variable STAGE  ",
    ),
    planted(
        "a: {secrets: [KEY], command: 'echo x=${#KEY} >> $DAGMAR_OUTPUT'}",
        &[(".env", "KEY=secret")],
        (".env", "", "KEY=longer-secret"),
        "secret KEY  one value → another",
    ),
    planted(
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
        "package tiny of env  one value → another",
    ),
];

#[test]
fn the_first_cause_of_each_planted_difference_is_named() {
    let mut faults = Vec::new();
    for DiffCase { steps, files, change: (name, part, new), cause } in ALL {
        // Copies of the project have neither secrets nor virtual environments.
        let is_isolated = !steps.contains("python: env") && !steps.contains("secrets");
        let project = TestProject::with(&format!("secrets: {{type: dotenv}}\nsteps:\n  {steps}\n"));
        let write = |name: &str, text: &str| {
            let path = project.path(name);
            fs::create_dir_all(path.parent().expect("it lies in the room")).expect("it is ours");
            project.write(name, text);
            if text.starts_with("#!") {
                let program = std::os::unix::fs::PermissionsExt::from_mode(0o755);
                fs::set_permissions(path, program).expect("it is ours");
            }
        };
        files.iter().for_each(|(name, text)| write(name, text));
        let run = |name: &str, stage: &str| {
            let isolated: &[&str] = if is_isolated { &["--isolated"] } else { &[] };
            let mut command = project.command(&[&["run", "--run-id", name], isolated].concat());
            command.env("STAGE", stage);
            RunningCommand::start(command).end()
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
        let told = project.dagmar(&["diff", "one", "two"]);
        let expected = format!("\nbefore any step ran\n  {cause}");
        if told.code != Some(1) || !told.out.contains(&expected) {
            faults.push(format!("{cause}: {told:?}\n{first:?}\n{second:?}\n"));
        }
    }
    assert!(faults.is_empty(), "{}", faults.concat());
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
    let told = project.dagmar(&["diff", "one", "two"]).out;
    assert!(told.starts_with("one and two first differ in b\n\nno difference is known"), "{told}");
    assert!(!told.contains("value now"), "{told}");
}

#[test]
fn in_place_runs_and_cluster_runs_record_their_files_too() {
    let project = TestProject::with(&format!("steps:\n  {SCRIPT}\n"));
    project.write("s.sh", "echo 1");
    let cluster = Cluster::with_settings(project, Settings::default());
    let here = |arguments: &[&str]| cluster.project.dagmar(arguments);
    let there = |arguments: &[&str]| cluster.dagmar(arguments);
    for (run, text) in [("one", "echo 1"), ("two", "echo 2")] {
        cluster.project.write("s.sh", text);
        for done in [here(&["run", "--run-id", run]), there(&["run", "--run-id", run])] {
            assert_eq!(done.code, Some(0), "{done:?}");
        }
    }
    let told = here(&["diff", "one", "two"]).out;
    assert!(told.contains("\nbefore any step ran\n  file s.sh  "), "{told}");
    let told = there(&["diff", "one", "two"]).out;
    assert!(told.contains("\n  file s.sh, line 1  echo 1 → echo 2\n"), "{told}");
}

#[test]
fn a_retry_names_changed_files_and_uses_them_here_and_on_a_cluster() {
    let project = TestProject::with("steps: {a: {command: sh s.sh}}");
    let cluster = Cluster::with_settings(project, Settings::default());
    let project = &cluster.project;
    let here = |arguments: &[&str]| project.dagmar(arguments);
    let there = |arguments: &[&str]| cluster.dagmar(arguments);
    let run = ["run", "--run-id", "r"];
    let apart = ["run", "--isolated", "--run-id", "apart"];
    project.write("s.sh", "exit 1");
    assert_eq!([here(&run), here(&apart), there(&run)].map(|said| said.code), [Some(1); 3]);
    let same = there(&["retry", "r"]);
    assert_eq!(same.code, Some(1));
    assert!(!same.err.contains("changed since"), "{same:?}");

    project.write("s.sh", "exit 0");
    for retried in [here(&["retry", "apart"]), there(&["retry", "r"])] {
        assert_eq!(retried.code, Some(0), "{retried:?}");
        let named = "  changed since: file s.sh, line 1  exit 1 → exit 0\n";
        assert!(retried.err.contains(named), "{retried:?}");
    }
    let retried = here(&["retry", "r"]);
    assert_eq!(retried.code, Some(0), "{retried:?}");
    assert!(retried.err.contains("  changed since: file s.sh"), "{retried:?}");
}
