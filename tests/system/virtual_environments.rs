//! Virtual environments that workers build for Python steps.

use serde_json::Value as Json;

use crate::support::project::{CommandOutput, RunningCommand, TestProject, run_with_input};
use crate::tools::require_python;

/// Writes a package with one module, so that no package index is needed.
const PACKAGE: &str = r#"
import zipfile
info = "tiny-1.0.dist-info"
with zipfile.ZipFile("tiny-1.0-py3-none-any.whl", "w") as wheel:
    wheel.writestr("tiny.py", "name = 'tiny'")
    wheel.writestr(f"{info}/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1.0\n")
    wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
    wheel.writestr(f"{info}/RECORD", "")
"#;

const STEPS: &str = "
python: {requirements: requirements.txt}
steps:
  make: {command: 'true', python: false}
  script: {needs: [one], command: 'python -c \"import tiny\"'}
  words: {needs: [one], command: [python, -c, import tiny]}
  one: {needs: [make], command_type: python, command: report.name, returns: [name]}
  other: {needs: [make], command_type: python, command: report.name}
  last: {needs: [one, other], command_type: python, command: report.name}
";

fn run(project: &TestProject, name: &str) -> CommandOutput {
    let mut command = project.command(&["run", "--run-id", name]);
    command.env("HOME", project.path("home")).env_remove("XDG_CACHE_HOME");
    RunningCommand::start(command).wait()
}

#[test]
fn an_environment_is_built_once_for_each_list_of_packages() {
    require_python("ensurepip", "python3-venv");
    let project = TestProject::with(STEPS);
    project.write("report.py", "def name():\n    import tiny\n    return tiny.name\n");
    project.write("requirements.txt", "--no-index\n--find-links .\ntiny==1.0\n");
    let python = |text: &str| {
        let mut command = std::process::Command::new("python3");
        let result = command.args(["-c", text]).current_dir(project.path("")).status();
        result.expect("there is a Python").success()
    };
    assert!(python(PACKAGE));

    let first = run(&project, "first");
    assert_eq!(first.code, Some(0), "{}", first.err);
    let log = |run: &str| project.dagmar(&["logs", run]).out;
    assert_eq!(log("first").matches("building the Python environment").count(), 1);
    let record = project.run_log("first").expect("the run has a log");
    assert_eq!(record["parameters"]["name"], "tiny");
    let packages = |step: &str| -> Json { record["steps"][step]["code_identities"][1].clone() };
    assert_eq!(packages("one")["code_identifier_type"], "python-packages");
    assert_eq!(packages("one"), packages("last"));
    assert_eq!(packages("make"), Json::Null, "the step does without the environment");
    let mut shell = project.command(&["shell", "--in-place", "first/one"]);
    shell.env("HOME", project.path("home")).env_remove("XDG_CACHE_HOME");
    let output = run_with_input(shell, "python -c 'import tiny; print(tiny.name)'\n");
    assert!(output.out.starts_with("tiny\n"), "{output:?}");

    let rerun = run(&project, "again");
    assert_eq!(rerun.code, Some(0), "{}", rerun.err);
    assert!(!log("again").contains("building the Python environment"));

    // A package that is gone from the cache is noticed.
    for environment in project.list("home/.cache/dagmar/python") {
        let library = format!("home/.cache/dagmar/python/{environment}/lib");
        for python in project.list(&library) {
            project.remove(&format!("{library}/{python}/site-packages/tiny.py"));
        }
    }
    let rebuilt = run(&project, "mended");
    assert_eq!(rebuilt.code, Some(0), "{}", rebuilt.err);
    assert_eq!(log("mended").matches("building the Python environment").count(), 1);

    assert!(python(&PACKAGE.replace("1.0", "1.1")));
    project.write("requirements.txt", "--no-index\n--find-links .\ntiny==1.1\n");
    project.write("report.py", "def name():\n    import tiny\n    return tiny.__file__\n");
    let newer = run(&project, "newer");
    assert_eq!(newer.code, Some(0), "{}", newer.err);
    let mut diff = project.command(&["diff", "again", "newer"]);
    diff.env("HOME", project.path("home")).env_remove("XDG_CACHE_HOME");
    let stdout = RunningCommand::start(diff).wait().out;
    assert!(stdout.contains("\n  package tiny  1.0 → 1.1\n"), "{stdout}");

    project.write("requirements.txt", "--no-index\n--find-links .\ntiny==2.0\n");
    let other = run(&project, "other");
    assert_eq!(other.code, Some(1));
    assert!(other.err.contains("tiny==2.0"), "{}", other.err);
    project.remove("requirements.txt");
    let missing = run(&project, "missing");
    assert!(missing.err.contains("cannot read the requirements in"), "{}", missing.err);
}

/// Builds the package in its directory, so that no build tool is needed from an index.
const BACKEND: &str = r#"
import os, zipfile
def build(folder, file, text):
    name, info = "own-1-py3-none-any.whl", "own-1.dist-info"
    with zipfile.ZipFile(f"{folder}/{name}", "w") as wheel:
        wheel.writestr(file, text)
        wheel.writestr(f"{info}/METADATA", "Metadata-Version: 2.1\nName: own\nVersion: 1\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
        all = wheel.namelist() + [f"{info}/RECORD"]
        wheel.writestr(f"{info}/RECORD", "".join(f"{one},,\n" for one in all))
    return name
def build_wheel(folder, *_, **__): return build(folder, "own.py", open("own.py").read())
def build_editable(folder, *_, **__): return build(folder, "own.pth", os.getcwd())
"#;

#[test]
fn a_package_of_the_project_outlives_its_workspace_and_follows_its_code() {
    require_python("ensurepip", "python3-venv");
    let project = TestProject::with(
        "
python: {requirements: requirements.txt}
steps:
  builds: {command: 'true'}
  uses: {needs: [builds], command: 'python -c \"import own\"'}
",
    );
    std::fs::create_dir(project.path("lib")).expect("the directory is writable");
    project.write("requirements.txt", "--no-index\n-e ./lib\n");
    project.write("lib/backend.py", BACKEND);
    let system = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']";
    project.write("lib/pyproject.toml", system);
    let cache = TestProject::new();
    for name in ["one", "two"] {
        project.write("lib/own.py", &format!("print('{name}')"));
        let mut command = project.command(&["run", "--isolated", "--run-id", name]);
        command.env("XDG_CACHE_HOME", cache.path(""));
        let run = RunningCommand::start(command).wait();
        assert_eq!(run.code, Some(0), "{}", run.err);
        assert_eq!(project.dagmar(&["logs", &format!("{name}/uses")]).out, format!("{name}\n"));
    }
}
