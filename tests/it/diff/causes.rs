//! One difference at a time between two runs, and the first cause that `diff` names for it.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value as Json, json};

use crate::support::project::{RunningCommand, TestProject};
use crate::support::service::on_each_backend;

enum Change {
    Write(&'static str, &'static str),
    Remove(&'static str),
    /// A replacement within the pipeline file.
    Edit(&'static str, &'static str),
    /// Sets `STAGE`.
    Variable,
    Nothing,
}

use Change::{Edit, Nothing, Remove, Variable, Write};

type Files = &'static [(&'static str, &'static str)];

/// A pipeline, its files, the change between two runs, and the kind and subject of the first cause.
type Case = (&'static str, Files, Change, &'static str, &'static str);

const SCRIPT: &str = "steps: {a: {command: 'echo x=$(sh s.sh) >> $DAGMAR_OUTPUT'}}";
const SQL: &str = "steps: {a: {command: 'echo x=$(cat sql/*.sql) >> $DAGMAR_OUTPUT'}}";
const COMPUTED: &str = "steps: {a: {command: 'echo x=$(cat $(cat which).csv) >> $DAGMAR_OUTPUT'}}";
const TABLES: Files = &[("which", "a"), ("a.csv", "1"), ("b.csv", "2")];

fn write(project: &TestProject, name: &str, text: &str) {
    let path = project.path(name);
    fs::create_dir_all(path.parent().expect("a parent directory")).expect("it is ours");
    project.write(name, text);
    if text.starts_with("#!") {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("it is ours");
    }
}

fn run(project: &TestProject, name: &str, stage: &str, options: &[&str]) {
    let mut command = project.command(&[&["run", "--run-id", name], options].concat());
    command.env("STAGE", stage);
    let output = RunningCommand::start(command).wait();
    assert!(matches!(output.code, Some(0 | 1)), "{output:?}");
}

fn diff_json(project: &TestProject) -> Json {
    let diff = project.dagmar(&["diff", "one", "two", "-o", "json"]);
    serde_json::from_str(&diff.out).unwrap_or_else(|_| panic!("{diff:?}"))
}

/// The files are deleted or changed again before the comparison.
fn check(cases: &[Case], options: &[&str]) {
    let mut failures = Vec::new();
    for (pipeline, files, change, kind, subject) in cases {
        let project = TestProject::with(pipeline);
        for (name, text) in files.iter() {
            write(&project, name, text);
        }
        run(&project, "one", "test", options);
        match change {
            Write(name, text) => write(&project, name, text),
            Remove(name) => project.remove(name),
            Edit(old, new) => project.write("pipeline.yaml", &pipeline.replacen(old, new, 1)),
            Variable | Nothing => {}
        }

        run(
            &project,
            "two",
            if matches!(change, Variable) {
                "prod"
            } else {
                "test"
            },
            options,
        );
        for (name, _) in files.iter() {
            let _ = fs::remove_file(project.path(name));
        }

        if let Write(name, _) = change {
            project.write(name, "written afterwards");
        }
        let diff = diff_json(&project);
        let cause = &diff["causes"][0];
        if cause["kind"] != *kind
            || !cause["subject"]
                .as_str()
                .is_some_and(|found| found.starts_with(subject))
            || cause["relevance"] == "unrelated"
            || diff.to_string().contains("afterwards")
        {
            failures.push(format!("{kind} {subject}: {diff}\n"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.concat());
}

#[test]
fn a_traced_step_names_the_file_that_it_read() {
    let optional = "steps: {a: {command: 'echo x=$(cat conf/local || true) >> $DAGMAR_OUTPUT'}}";
    let python = "steps: {a: {command_type: python, command: steps.f, returns: [x]}}";
    let modules = &[
        ("steps.py", "import lib\ndef f(): return lib.V"),
        ("lib.py", "V = 1"),
    ];
    let undeclared = "
steps:
  a: {command: 'cat seed > mid', varies: [mid]}
  b: {needs: [a], command: 'echo x=$(cat mid) >> $DAGMAR_OUTPUT'}";
    let two = &[("sql/a.sql", "1"), ("sql/b.sql", "2")];
    let cases: &[Case] = &[
        (
            SCRIPT,
            &[("s.sh", "echo 1")],
            Write("s.sh", "echo 2"),
            "project_file",
            "file s.sh",
        ),
        (
            COMPUTED,
            TABLES,
            Write("a.csv", "3"),
            "project_file",
            "file a.csv",
        ),
        (
            COMPUTED,
            TABLES,
            Write("which", "b"),
            "project_file",
            "file which",
        ),
        (
            SQL,
            &[("sql/a.sql", "1")],
            Write("sql/b.sql", "2"),
            "project_file",
            "file sql/b.sql",
        ),
        (
            SQL,
            two,
            Remove("sql/b.sql"),
            "project_file",
            "file sql/b.sql",
        ),
        (
            optional,
            &[],
            Write("conf/local", "2"),
            "project_file",
            "file conf/local",
        ),
        (
            python,
            modules,
            Write("lib.py", "V = 200"),
            "project_file",
            "file lib.py",
        ),
        (
            undeclared,
            &[("seed", "1")],
            Write("seed", "2"),
            "project_file",
            "file seed",
        ),
        (
            "steps: {a: {command: cp i o}}",
            &[("i", "1")],
            Write("i", "2"),
            "project_file",
            "file i",
        ),
    ];
    check(cases, &["--trace"]);
}

#[test]
fn a_traced_step_names_what_it_was_given() {
    let parameters = "
parameters: {about: 1, rate: 1}
steps: {a: {with: {r: $rate}, command: 'echo x=$r >> $DAGMAR_OUTPUT'}}";
    let directory = "
parameters: {data: {type: dir, default: raw}}
steps: {a: {command: 'echo x=$(cat $data/*) >> $DAGMAR_OUTPUT'}}";
    let stage = "steps: {a: {command: 'echo x=$STAGE >> $DAGMAR_OUTPUT'}}";
    let secret = "
secrets: {type: dotenv}
steps: {a: {secrets: [KEY], command: 'echo x=${#KEY} >> $DAGMAR_OUTPUT'}}";
    let package = "steps: {a: {command: 'echo x=$(cat site-packages/tiny/*) >> $DAGMAR_OUTPUT'}}";
    let installed = &[
        ("site-packages/tiny-1.0.dist-info/METADATA", ""),
        ("site-packages/tiny/a.py", "1"),
    ];
    let mapped = "
parameters: {rates: [1]}
steps:
  m:
    type: map
    iterate_on: rates
    iterate_as: rate
    branch: {steps: {a: {with: {r: $rate}, command: echo $r}}}";
    let clock = "steps: {a: {command: 'echo x=$(date +%N) >> $DAGMAR_OUTPUT'}}";
    let raw = &[("raw/a", "1"), ("raw/b", "2")];
    let cases: &[Case] = &[
        (
            parameters,
            &[],
            Edit("1, rate: 1", "2, rate: 2"),
            "parameter",
            "parameter rate",
        ),
        (
            directory,
            raw,
            Write("raw/b", "3"),
            "parameter_file",
            "parameter data/b",
        ),
        (
            mapped,
            &[],
            Edit("[1]", "[2]"),
            "parameter",
            "parameter rates",
        ),
        (stage, &[], Edit("x=", "x=1"), "definition", "command of a"),
        (stage, &[], Variable, "variable", "variable STAGE"),
        (
            secret,
            &[(".env", "KEY=secret")],
            Write(".env", "KEY=longer-secret"),
            "secret",
            "secret KEY",
        ),
        (
            package,
            installed,
            Write("site-packages/tiny/a.py", "2"),
            "package",
            "package tiny",
        ),
        (
            clock,
            &[],
            Nothing,
            "not_deterministic",
            "no recorded input differs",
        ),
    ];
    check(cases, &["--trace"]);
}

#[test]
fn an_untraced_step_has_candidates() {
    const ORDER: &str = "
steps:
  a: {command: 'echo x=1 >> $DAGMAR_OUTPUT'}
  b: {command: 'echo x=2 >> $DAGMAR_OUTPUT'}
  c: {needs: [a, b], command: 'echo y=$x >> $DAGMAR_OUTPUT'}";
    const SWAPPED: &str = "
steps:
  b: {command: 'echo x=2 >> $DAGMAR_OUTPUT'}
  a: {command: 'echo x=1 >> $DAGMAR_OUTPUT'}
  c: {needs: [a, b], command: 'echo y=$x >> $DAGMAR_OUTPUT'}";
    let skipped = "steps: {z: {command: 'true', when: 1 < 2}, a: {needs: [z], command: 'true'}}";
    let retried = "steps: {a: {command: '[ $DAGMAR_ATTEMPT = 2 ]', retry: 2}}";
    let repeated = "
steps:
  a:
    type: loop
    max_iterations: 2
    break_on: good
    index_as: i
    branch: {steps: {w: {command: 'echo x=$i >> $DAGMAR_OUTPUT'}}}";
    let cases: &[Case] = &[
        (
            SCRIPT,
            &[("s.sh", "echo 1")],
            Write("s.sh", "echo 2"),
            "project_file",
            "file s.sh",
        ),
        (
            ORDER,
            &[],
            Edit("[a, b]", "[a]"),
            "definition",
            "needs of c",
        ),
        (
            ORDER,
            &[],
            Edit(ORDER, SWAPPED),
            "definition",
            "order of steps",
        ),
        (
            skipped,
            &[],
            Edit("1 < 2", "1 > 2"),
            "definition",
            "when of z",
        ),
        (
            retried,
            &[],
            Edit("retry: 2", "retry: 1"),
            "definition",
            "retry of a",
        ),
        (
            repeated,
            &[],
            Edit("ions: 2", "ions: 3"),
            "definition",
            "max_iterations of a",
        ),
    ];
    check(cases, &[]);
}

#[test]
fn the_text_diff_comes_from_the_records() {
    let pipeline = "steps: {a: {command: 'echo x=$(cat orders.sql) >> $DAGMAR_OUTPUT'}}";
    on_each_backend(pipeline, |target| {
        for (run, limit) in [("one", "1"), ("two", "2")] {
            target
                .project
                .write("orders.sql", &format!("select\nlimit {limit}\n"));
            target.project.write("notes.txt", limit);
            assert_eq!(
                target.dagmar(&["run", "--trace", "--run-id", run]).code,
                Some(0)
            );
        }

        assert_eq!(
            target.dagmar(&["run", "--run-id", "untraced"]).code,
            Some(0)
        );
        target.project.remove("orders.sql");

        let diff = target.dagmar(&["diff", "one", "two"]);
        let expected = "\
one and two first differ in a

caused by
  file orders.sql  changed
    @@ -1,2 +1,2 @@
     select
    -limit 1
    +limit 2

a
";
        assert!(
            diff.code == Some(1) && diff.out.starts_with(expected),
            "{diff:?}"
        );
        assert!(
            diff.out.contains("\nother differences\n  file notes.txt  "),
            "{diff:?}"
        );

        let diff = target.dagmar(&["diff", "one", "untraced"]);
        assert!(
            diff.out
                .contains("\npossible causes\n  file orders.sql  changed\n"),
            "{diff:?}"
        );
        assert!(diff.err.contains("dagmar run --trace"), "{diff:?}");

        // Only a step that runs in place can leave files of which its record knows nothing.
        let same = target.dagmar(&["diff", "two", "untraced"]);
        let code = if target.is_cluster() { 0 } else { 8 };
        assert_eq!(same.code, Some(code), "{same:?}");
    });
}

#[test]
fn files_and_programs_outside_the_project_are_causes() {
    let outside = TestProject::new();
    let tool = outside.path("tool");
    let data = outside.path("data.csv");
    let command = format!(
        "echo x=$({} {}) >> $DAGMAR_OUTPUT",
        tool.display(),
        data.display()
    );
    let project = TestProject::with(&format!("steps: {{a: {{command: '{command}'}}}}"));
    for (name, script, rows) in [("one", "cat", "1"), ("two", "wc -c <", "234")] {
        write(&outside, "tool", &format!("#!/bin/sh\n{script} $1\n"));
        outside.write("data.csv", rows);
        run(&project, name, "", &["--trace"]);
    }

    let diff = diff_json(&project);
    let kinds = [0, 1].map(|index| &diff["causes"][index]["kind"]);
    assert_eq!(
        kinds,
        [&json!("external_file"), &json!("program")],
        "{diff}"
    );
}

#[test]
fn credential_files_are_named_and_never_shown() {
    for options in [&["--trace"][..], &[]] {
        let project = TestProject::with(
            "steps: {a: {command: 'echo x=$(cat .env key.txt | wc -c) >> $DAGMAR_OUTPUT'}}",
        );
        for (name, word) in [("one", "hunter2"), ("two", "hunter234")] {
            project.write(".env", &format!("PASSWORD={word}\n"));
            project.write("key.txt", &format!("-----BEGIN PRIVATE KEY-----\n{word}\n"));
            run(&project, name, "", options);
        }

        let diff = diff_json(&project);
        assert!(!diff.to_string().contains("hunter"), "{diff}");
        if !options.is_empty() {
            let cause = &diff["causes"][0];
            assert_eq!(cause["subject"], "credential file .env", "{diff}");
            assert!(
                cause["left"].is_null() && cause["right"].is_null(),
                "{diff}"
            );
        }
    }
}

#[test]
fn inputs_that_differ_are_listed_when_the_results_are_the_same() {
    let project = TestProject::with(
        "steps: {a: {command: 'sh s.sh; echo now=$(date +%N) >> $DAGMAR_OUTPUT', varies: [now]}}",
    );
    for (name, script) in [("one", "echo 1\n"), ("two", "# a comment\necho 1\n")] {
        project.write("s.sh", script);
        run(&project, name, "", &["--trace"]);
    }

    let diff = project.dagmar(&["diff", "one", "two"]);
    let expected = "one and two have the same results\n\nother differences\n  file s.sh  changed\n";
    assert!(
        diff.code == Some(0) && diff.out.starts_with(expected),
        "{diff:?}"
    );
}

#[test]
fn an_upgraded_package_is_one_line_and_an_unused_one_is_unrelated() {
    let project = TestProject::with(
        "steps: {a: {command: 'ls site-packages; echo x=$(cat site-packages/tiny/*) >> $DAGMAR_OUTPUT'}}",
    );
    project.write(".gitignore", "site-packages\n");
    for (name, version) in [("one", "1.0"), ("two", "1.1")] {
        let metadata = |package| format!("{package}-{version}.dist-info/METADATA");
        for file in [
            metadata("other"),
            metadata("tiny"),
            "tiny/a.py".into(),
            "tiny/b.py".into(),
        ] {
            write(&project, &format!("site-packages/{file}"), version);
        }
        run(&project, name, "", &["--trace"]);
        fs::remove_dir_all(project.path("site-packages")).expect("it is ours");
    }

    let diff = project.dagmar(&["diff", "one", "two"]).out;
    assert!(
        diff.contains("\ncaused by\n  package tiny  1.0 → 1.1\n\na\n"),
        "{diff}"
    );
    assert!(
        diff.contains("\nother differences\n  package other  1.0 → 1.1\n"),
        "{diff}"
    );
}

#[test]
fn the_output_of_a_cache_hit_is_not_an_input_that_differs() {
    let project = TestProject::with("steps: {a: {command: echo 1 > out, cache: true}}");
    for name in ["one", "two"] {
        run(&project, name, "", &[]);
    }
    assert_eq!(diff_json(&project)["causes"], json!([]));
}

#[test]
fn a_nested_parameter_is_shown_by_the_fields_that_differ() {
    let project = TestProject::with(
        "parameters: {optim: {default: {}}}
steps: {a: {command: 'echo x=$(cksum <$DAGMAR_PARAMETERS) >> $DAGMAR_OUTPUT'}}",
    );
    for (name, rate) in [("one", 0.1), ("two", 0.2)] {
        let optim = json!({ "description": "long ".repeat(20), "lr": rate });
        run(&project, name, "test", &["-p", &format!("optim={optim}")]);
    }
    let diff = project.dagmar(&["diff", "one", "two"]).out;
    assert!(
        diff.contains("\n  parameter optim.lr  0.1 → 0.2\n"),
        "{diff}"
    );
    assert!(!diff.contains("long"), "{diff}");
}
