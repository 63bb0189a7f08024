//! A virtual environment inside the project is rebuilt in the directory of a reproduction.
//!
//! A script stands in for uv, so these tests need no index, and see every request for a package.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::support::project::{CommandOutput, RunningCommand, TestProject};
use crate::support::reproduce::{NOT_VERIFIED, SAME, assert_report, dagmar, imported};

/// Installs `NAME==VERSION` as a module that knows its version, with a console script.
const UV: &str = r##"#!/bin/sh -e
echo "$*" >> "$0.log"
for last; do :; done
[ "$1" != venv ] || exec python3 -m venv --without-pip "$last"
[ "$2" = install ] || exit 0
bin=$(dirname "$4")
cd "$bin"/../lib/python*/site-packages
name=${last%==*} version=${last#*==}
rm -rf "$name"-*-info __pycache__
mkdir "$name-$version.dist-info"
echo uv > "$name-$version.dist-info/INSTALLER"
echo "V = $version" > "$name.py"
printf '#!%s\nimport %s as m; print(m.V)\n' "$4" "$name" > "$bin/$name"
chmod +x "$bin/$name"
"##;

const PIPELINE: &str = "
steps:
  function: {python: .venv, command_type: python, command: steps.version, returns: [v]}
  interpreter: {command: .venv/bin/python -c 'import steps; print(steps.version())'}
  script: {command: .venv/bin/tiny}
  activated: {command: tiny}";

/// A project whose `.venv` has `tiny` 1.
struct Fixture {
    project: TestProject,
    tools: TestProject,
}

impl Fixture {
    fn new(pipeline: &str) -> Fixture {
        let tools = TestProject::new();
        tools.write("uv", UV);
        fs::set_permissions(tools.path("uv"), fs::Permissions::from_mode(0o755)).unwrap();
        let project = TestProject::with(pipeline);
        project.write("steps.py", "import tiny\ndef version(): return tiny.V");

        let fixture = Fixture { project, tools };
        fixture.shell("sh -e $UV venv $PWD/.venv");
        fixture.install("tiny==1");
        fixture
    }

    fn shell(&self, script: &str) {
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", script])
            .current_dir(self.project.path(""));
        assert!(
            shell
                .env("UV", self.tools.path("uv"))
                .status()
                .unwrap()
                .success()
        );
    }

    fn install(&self, package: &str) {
        self.shell(&format!(
            "sh -e $UV pip install --python $PWD/.venv/bin/python {package}"
        ));
        self.tools.write("uv.log", "");
    }

    /// Runs the pipeline as `r`, with the environment activated.
    fn run(&self, options: &[&str]) {
        let mut command = self
            .project
            .command(&[&["run", "--run-id", "r"], options].concat());
        command.env("PATH", search_path(&self.project, ".venv/bin"));
        assert_report(&RunningCommand::start(command).wait(), 0, &[]);
    }

    fn reproduce_in(&self, project: &TestProject) -> CommandOutput {
        let mut command = project.command(&["reproduce", "r"]);
        command.env("PATH", search_path(&self.tools, ""));
        RunningCommand::start(command).wait()
    }
}

fn search_path(project: &TestProject, first: &str) -> String {
    format!(
        "{}:{}",
        project.path(first).display(),
        std::env::var("PATH").unwrap()
    )
}

#[test]
fn an_exported_run_gets_its_environment_however_steps_use_it() {
    for options in [&["--trace"][..], &[]] {
        let fixture = Fixture::new(PIPELINE);
        fixture.run(options);
        let other = imported(&fixture.project, "r");
        fixture.shell("rm -r .venv");

        assert_report(&fixture.reproduce_in(&other), SAME, &[]);
        let calls = fixture.tools.read("uv.log");
        assert!(
            calls.contains("--no-deps --force-reinstall tiny==1"),
            "{calls}"
        );
    }
}

#[test]
fn an_upgrade_is_undone_in_a_copy_of_the_environment() {
    let fixture = Fixture::new(PIPELINE);
    fixture.run(&["--trace"]);
    assert_report(&fixture.reproduce_in(&fixture.project), SAME, &[]);
    assert_eq!(fixture.tools.read("uv.log"), "");

    fixture.install("tiny==2");
    assert_report(&fixture.reproduce_in(&fixture.project), SAME, &[]);
    fixture.shell("[ $(.venv/bin/tiny) = 2 ]");
}

#[test]
fn a_local_package_is_never_requested_by_its_name() {
    let fixture = Fixture::new(PIPELINE);
    fixture.shell(r#"cd .venv/lib/*/*/tiny-*; echo '{"url": "file:///tiny"}' > direct_url.json"#);
    fixture.run(&["--trace"]);
    assert_report(&fixture.reproduce_in(&fixture.project), SAME, &[]);

    let other = imported(&fixture.project, "r");
    assert_report(
        &fixture.reproduce_in(&other),
        NOT_VERIFIED,
        &["tiny 1 in .venv"],
    );
    assert!(!fixture.tools.read("uv.log").contains("tiny"));
}

#[test]
fn a_package_that_uv_took_from_a_local_wheel_is_not_requested() {
    let fixture = Fixture::new(PIPELINE);
    fixture.shell(r#"cd .venv/lib/*/*/tiny-*; echo '{"timestamp": {}}' > uv_cache.json"#);
    fixture.run(&[]);
    let report = fixture.reproduce_in(&imported(&fixture.project, "r"));
    assert_report(&report, NOT_VERIFIED, &["tiny 1 in .venv"]);
    assert!(!fixture.tools.read("uv.log").contains("tiny"));
}

#[test]
fn a_wheel_in_the_project_is_installed_without_an_index() {
    let fixture = Fixture::new(PIPELINE);
    fixture.shell("mkdir wheels; touch wheels/Tiny-1-py3-none-any.whl");
    fixture.run(&[]);
    let report = fixture.reproduce_in(&imported(&fixture.project, "r"));
    assert_report(&report, SAME, &[]);
    let calls = fixture.tools.read("uv.log");
    assert!(
        calls.contains("--no-index --find-links=./wheels tiny==1"),
        "{calls}"
    );
    assert_eq!(calls.matches("tiny").count(), 1, "{calls}");
}

#[test]
fn an_editable_package_is_imported_from_the_recorded_code() {
    let fixture = Fixture::new("steps: {a: {command: ls .venv >&2; .venv/bin/python -m own}}");
    fixture.shell("mkdir src; echo 'print(1)' > src/own.py");
    fixture.shell("echo $PWD/src > $(echo .venv/lib/*/site-packages)/own.pth");
    fixture.run(&["--trace"]);
    // The copy has another path in `own.pth`, which must not count as a change.
    dagmar(&fixture.project, "reproduce r --with-changes", SAME);

    fixture.project.write("src/own.py", "print(22)");
    assert_report(&fixture.reproduce_in(&fixture.project), SAME, &[]);
}

#[test]
fn an_environment_that_the_run_creates_is_left_to_it() {
    let project = TestProject::with(
        "
steps:
  create: {command: mkdir .venv; python3 -m venv --without-pip .venv}
  use: {needs: [create], python: .venv, command_type: python, command: steps.f}",
    );
    project.write("steps.py", "def f(): pass");
    dagmar(&project, "run --run-id r", 0);
    let output = project.dagmar(&["reproduce", "r", "--run-id", "again"]);
    assert!(output.err.contains("again done"), "{output:?}");
}

#[test]
fn an_export_shows_its_environment() {
    let fixture = Fixture::new(PIPELINE);
    fixture.run(&[]);
    for option in ["", "--no-files"] {
        dagmar(&fixture.project, &format!("export r {option}"), 0);
        for (target, text) in [
            ("r.tar", "with 1 package"),
            ("r.tar/function", "with 1 package"),
            ("r.tar -o json", r#""tiny": "1""#),
        ] {
            assert_report(
                &dagmar(&fixture.project, &format!("show {target}"), 0),
                0,
                &[text],
            );
        }
        fixture.project.remove("r.tar");
    }
}
