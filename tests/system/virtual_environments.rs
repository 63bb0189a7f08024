//! Virtual environments that workers build for Python steps.

use std::fs;
use std::process::Command;

use serde_json::Value as Json;

use crate::support::assertions::{assert_exit, assert_success, stdout_of};
use crate::support::project::{CommandOutput, RunningCommand, TestProject, run_with_input};
use crate::tools::{require_program, require_python};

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
    command
        .env("HOME", project.path("home"))
        .env_remove("XDG_CACHE_HOME");
    RunningCommand::start(command).wait()
}

fn environment<'a>(run_log: &'a Json, step: &str) -> &'a Json {
    &run_log["environments"][run_log["steps"][step]["environment"].as_str().expect(step)]
}

#[test]
fn an_environment_is_built_once_for_each_list_of_packages() {
    require_python("ensurepip", "python3-venv");
    let project = TestProject::with(STEPS);
    project.write(
        "report.py",
        "def name():\n    import tiny\n    return tiny.name\n",
    );
    project.write(
        "requirements.txt",
        "--no-index\n--find-links .\ntiny==1.0\n",
    );
    let python = |text: &str| {
        let mut command = Command::new("python3");
        let result = command
            .args(["-c", text])
            .current_dir(project.path(""))
            .status();
        result.expect("there is a Python").success()
    };
    assert!(python(PACKAGE));

    let first = run(&project, "first");
    assert_eq!(first.code, Some(0), "{}", first.err);
    let log = |run: &str| project.dagmar(&["logs", run]).out;
    assert_eq!(
        log("first")
            .matches("building the Python environment")
            .count(),
        1
    );

    let record = project.run_log("first").expect("the run has a log");
    assert_eq!(record["parameters"]["name"], "tiny");
    let python_of = |step: &str| environment(&record, step)["python"].clone();
    assert_eq!(python_of("one")["packages"]["tiny"], "1.0");
    assert_eq!(python_of("one")["managed"], true);
    assert_eq!(python_of("one"), python_of("last"));
    assert_eq!(
        python_of("make")["managed"],
        false,
        "the step does without the environment"
    );

    let mut shell = project.command(&["shell", "--in-place", "first/one"]);
    shell
        .env("HOME", project.path("home"))
        .env_remove("XDG_CACHE_HOME");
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
    assert_eq!(
        log("mended")
            .matches("building the Python environment")
            .count(),
        1
    );

    assert!(python(&PACKAGE.replace("1.0", "1.1")));
    project.write(
        "requirements.txt",
        "--no-index\n--find-links .\ntiny==1.1\n",
    );
    project.write(
        "report.py",
        "def name():\n    import tiny\n    return tiny.__file__\n",
    );
    let newer = run(&project, "newer");
    assert_eq!(newer.code, Some(0), "{}", newer.err);

    let mut diff = project.command(&["diff", "again", "newer"]);
    diff.env("HOME", project.path("home"))
        .env_remove("XDG_CACHE_HOME");
    let stdout = RunningCommand::start(diff).wait().out;
    assert!(stdout.contains("\n  package tiny  1.0 → 1.1\n"), "{stdout}");

    project.write(
        "requirements.txt",
        "--no-index\n--find-links .\ntiny==2.0\n",
    );
    let other = run(&project, "other");
    assert_eq!(other.code, Some(1));
    assert!(other.err.contains("tiny==2.0"), "{}", other.err);

    project.remove("requirements.txt");
    let missing = run(&project, "missing");
    assert!(
        missing.err.contains("cannot read the requirements in"),
        "{}",
        missing.err
    );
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
    fs::create_dir(project.path("lib")).expect("the directory is writable");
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
        assert_eq!(
            project.dagmar(&["logs", &format!("{name}/uses")]).out,
            format!("{name}\n")
        );
    }
}

/// Runs Dagmar with `cache` as the directory of its environments, which stands for a machine.
fn dagmar_with(project: &TestProject, cache: &TestProject, arguments: &[&str]) -> CommandOutput {
    let mut command = project.command(arguments);
    command.env("XDG_CACHE_HOME", cache.path(""));
    RunningCommand::start(command).wait()
}

fn publish_tiny(index: &TestProject, version: &str) {
    let mut python = Command::new("python3");
    python
        .args(["-c", &PACKAGE.replace("1.0", version)])
        .current_dir(index.path(""));
    stdout_of(&python.output().expect("there is a Python"));
}

#[test]
fn a_reproduction_installs_the_recorded_versions_after_newer_ones_were_published() {
    require_python("ensurepip", "python3-venv");
    let project = TestProject::with(
        "python: {requirements: requirements.txt}\nsteps: {a: {command: 'true'}}",
    );
    let [index, first, second] = [(); 3].map(|()| TestProject::new());
    let links = index.path("");
    project.write(
        "requirements.txt",
        &format!("--no-index\n--find-links {}\ntiny\n", links.display()),
    );
    let tiny_in = |run: &str| {
        let run_log = project.run_log(run).expect("the run has a log");
        environment(&run_log, "a")["python"]["packages"]["tiny"].clone()
    };
    publish_tiny(&index, "1.0");
    assert_success(dagmar_with(
        &project,
        &first,
        &["run", "--isolated", "--run-id", "old"],
    ));

    publish_tiny(&index, "1.1");
    assert_success(dagmar_with(
        &project,
        &second,
        &["run", "--isolated", "--run-id", "new"],
    ));
    assert_eq!([tiny_in("old"), tiny_in("new")], ["1.0", "1.1"]);

    for (run, machine, builds) in [("elsewhere", &second, true), ("here", &first, false)] {
        assert_success(dagmar_with(
            &project,
            machine,
            &["reproduce", "old", "--run-id", run],
        ));
        assert_eq!(tiny_in(run), "1.0");
        let log = project.dagmar(&["logs", run]).out;
        assert_eq!(
            log.contains("building the Python environment"),
            builds,
            "{log}"
        );
    }
}

/// Builds the editable package of the working directory, with its code in `src`.
const EDITABLE_BACKEND: &str = r#"
import os, re, zipfile
def build_editable(folder, *_, **__):
    name = re.search("name = '(.*)'", open("pyproject.toml").read())[1]
    file, info = f"{name}-1-py3-none-any.whl", f"{name}-1.dist-info"
    with zipfile.ZipFile(f"{folder}/{file}", "w") as wheel:
        wheel.writestr(f"{name}.pth", os.path.abspath("src"))
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
        all = wheel.namelist() + [f"{info}/RECORD"]
        wheel.writestr(f"{info}/RECORD", "".join(f"{one},,\n" for one in all))
    return file
"#;

/// Enough functions in a row that the later ones are forks.
const UV_STEPS: &str = "
python: {lockfile: uv.lock}
steps:
  script: {command: 'cd /; python -c \"import app, member; print(app.word)\"'}
  one: {needs: [script], command_type: python, command: app.check}
  two: {needs: [one], command_type: python, command: app.check}
  three: {needs: [two], command_type: python, command: app.check}
";

fn write_app(project: &TestProject, word: &str) {
    let check = "def check():\n    assert __file__ == os.path.abspath('src/app.py'), __file__\n";
    project.write(
        "src/app.py",
        &format!("import os, member\nword = '{word}'\n{check}"),
    );
}

/// A workspace of two packages, which needs no package index.
fn uv_project() -> TestProject {
    require_program("uv", "uv");
    let project = TestProject::with(UV_STEPS);
    let workspace = "[tool.uv.workspace]\nmembers = ['member']";
    for (dir, name, tool) in [(".", "app", workspace), ("member", "member", "")] {
        fs::create_dir_all(project.path(&format!("{dir}/src"))).expect("the directory is writable");
        project.write(&format!("{dir}/backend.py"), EDITABLE_BACKEND);
        let system = "requires = []\nbuild-backend = 'backend'\nbackend-path = ['.']";
        let text = format!(
            "[project]\nname = '{name}'\nversion = '1'\nrequires-python = '>=3.9'\n\
             [build-system]\n{system}\n{tool}"
        );
        project.write(&format!("{dir}/pyproject.toml"), &text);
    }

    project.write("member/src/member.py", "");
    write_app(&project, "first");
    let locked = Command::new("uv")
        .arg("lock")
        .current_dir(project.path(""))
        .output();
    stdout_of(&locked.expect("there is a uv"));
    project
}

#[test]
fn with_a_uv_lock_each_step_imports_its_own_copy_of_the_project_from_one_environment() {
    let project = uv_project();
    let cache = TestProject::new();
    for (run, is_isolated) in [("first", true), ("second", true), ("third", false)] {
        write_app(&project, run);
        let mut arguments = vec!["run", "--run-id", run];
        arguments.extend(is_isolated.then_some("--isolated"));
        assert_success(dagmar_with(&project, &cache, &arguments));
        let log = project.dagmar(&["logs", &format!("{run}/script")]).out;
        assert!(log.lines().any(|line| line == run), "{log}");
        assert_eq!(
            log.contains("building the Python environment"),
            run == "first",
            "{log}"
        );
    }

    let run_log = project.run_log("third").expect("the run has a log");
    assert_eq!(
        environment(&run_log, "one")["python"]["packages"]["app"],
        "1"
    );

    let newer = project
        .read("member/pyproject.toml")
        .replace("version = '1'", "version = '2'");
    project.write("member/pyproject.toml", &newer);
    assert_exit(
        dagmar_with(&project, &cache, &["run", "--run-id", "stale"]),
        1,
        &[],
    );

    let log = project.dagmar(&["logs", "stale"]).out;
    assert!(log.contains("run `uv lock` to update it"), "{log}");
}

/// Runs a step in a copy of a project whose dependency `name` is outside of it. Returns its log.
fn run_with_outside_dependency(name: &str, exit_code: i32) -> String {
    let project = uv_project();
    let outside = TestProject::new();
    outside.write(
        "pyproject.toml",
        &format!("[project]\nname = '{name}'\nversion = '1'"),
    );
    let added = Command::new("uv")
        .args(["add", "--no-sync", "--no-workspace"])
        .arg(outside.path(""))
        .current_dir(project.path(""))
        .output();
    stdout_of(&added.expect("there is a uv"));
    drop(outside);

    let cache = TestProject::new();
    let arguments = ["run", "--isolated", "--run-id", "r"];
    assert_exit(dagmar_with(&project, &cache, &arguments), exit_code, &[]);
    project.dagmar(&["logs", "r"]).out
}

#[test]
fn a_worker_needs_the_path_dependencies_of_a_uv_lock_except_for_dagmar() {
    run_with_outside_dependency("dagmar", 0);

    let log = run_with_outside_dependency("shared", 1);
    assert!(log.contains("uv.lock takes `shared` from "), "{log}");
    assert!(!log.contains("run `uv lock`"), "{log}");
}

#[test]
fn a_uv_lock_needs_uv() {
    let project = uv_project();
    let cache = TestProject::new();
    let mut command = project.command(&["run", "--run-id", "r"]);
    command
        .env("XDG_CACHE_HOME", cache.path(""))
        .env("PATH", cache.path(""));
    assert_exit(RunningCommand::start(command).wait(), 1, &[]);
    let log = project.dagmar(&["logs", "r"]).out;
    assert!(log.contains("uv.lock needs uv"), "{log}");
}

/// Starts a cluster in a directory that also gets its environments, and returns its address.
fn start_cluster(directory: &TestProject) -> String {
    let mut command = directory.command(&["dev", "--detach"]);
    command.env("HOME", directory.path(""));
    assert_success(RunningCommand::start(command).wait());

    let variables = directory.dagmar(&["dev", "env"]).out;
    let address = variables
        .lines()
        .find_map(|line| line.strip_prefix("export DAGMAR_ADDR="));
    address
        .expect("it has an address")
        .trim_matches('\'')
        .to_owned()
}

const UNDECLARED_STEPS: &str = r#"
parameters:
  plan: {type: text, default: "steps: {inner: {command: python -c 'import app'}}"}
steps:
  locked: {command: python -c 'import app'}
  generated: {type: section, from: plan}
  plain: {command: 'test -z "${VIRTUAL_ENV:-}"', python: false}
"#;

#[test]
fn a_cluster_uses_the_uv_lock_of_the_project() {
    let project = uv_project();
    project.write(".gitignore", "uv.lock\n");
    project.write("pipeline.yaml", UNDECLARED_STEPS);
    fs::create_dir(project.path("notebooks")).expect("the directory is writable");
    let cluster = TestProject::new();
    let on = start_cluster(&cluster);

    let mut command = project.command(&["run", "../pipeline.yaml", "--on", &on]);
    command.current_dir(project.path("notebooks"));
    assert_exit(
        RunningCommand::start(command).wait(),
        0,
        &["packages of uv.lock"],
    );
}

#[test]
fn a_cluster_prefers_the_header_of_a_script_and_keeps_its_environment_after_an_edit() {
    let project = uv_project();
    let wheel = Command::new("python3")
        .args(["-c", PACKAGE])
        .current_dir(project.path(""))
        .output();
    stdout_of(&wheel.expect("there is a Python"));
    let cluster = TestProject::new();
    let on = start_cluster(&cluster);

    let with_url = format!(
        "['tiny @ file://{}']",
        project.path("tiny-1.0-py3-none-any.whl").display()
    );
    let with_settings = "['tiny']\n# tool.uv.sources.tiny.path = 'tiny-1.0-py3-none-any.whl'";
    for dependencies in [&with_url, with_settings] {
        for function in ["first", "second"] {
            let script = format!(
                "# /// script\n# requires-python = '>=3.9'\n# dependencies = {dependencies}\n# ///\n\
                 def {function}():\n    import tiny\n"
            );
            project.write("flow.py", &script);
            assert_success(project.dagmar(&["run", &format!("flow.py:{function}"), "--on", &on]));
            let log = project.dagmar(&["logs", "@latest", "--on", &on]).out;
            assert_eq!(log.contains("building"), function == "first", "{log}");
        }
    }
}

#[test]
fn a_cluster_refuses_a_workspace_member_without_its_lockfile() {
    let project = uv_project();
    project.write("member/locked.yaml", UNDECLARED_STEPS);
    project.write(
        "member/plain.yaml",
        "python: false\nsteps: {a: {command: 'true'}}",
    );
    fs::create_dir(project.path("unlisted")).expect("the directory is writable");
    project.write("unlisted/pyproject.toml", "");
    project.write("unlisted/own.yaml", "steps: {a: {command: 'true'}}");
    let cluster = TestProject::new();
    let on = start_cluster(&cluster);

    for (directory, file, is_refused) in [
        ("member", "locked.yaml", true),
        ("member", "plain.yaml", false),
        ("unlisted", "own.yaml", false),
        ("", "member/locked.yaml", false),
    ] {
        let mut command = project.command(&["run", file, "--on", &on]);
        command.current_dir(project.path(directory));
        let output = RunningCommand::start(command).wait();
        assert_eq!(output.code != Some(0), is_refused, "{output:?}");
        assert_eq!(output.err.contains("../uv.lock"), is_refused, "{output:?}");
    }
}

/// Requires one version of `tiny` in every kind of file.
fn require_tiny(project: &TestProject, index: &TestProject, version: &str) {
    require_program("uv", "uv");
    publish_tiny(index, version);
    let wheel = index.path(&format!("tiny-{version}-py3-none-any.whl"));
    let requirement = format!("tiny @ file://{}", wheel.display());
    project.write("requirements.txt", &requirement);
    project.write("including.txt", "-r ./requirements.txt");
    project.write("ignored.txt", &requirement);
    project.write(".gitignore", "ignored.txt\n");

    let dependencies = format!("dependencies = ['{requirement}']");
    project.write(
        "header.py",
        &format!("# /// script\n# {dependencies}\n# ///\n"),
    );
    project.write(
        "same.py",
        &format!("# /// script\n# dependencies = []\n# ///\nx = {version}"),
    );
    project.write(
        "pyproject.toml",
        &format!("[project]\nname = 'app'\nversion = '1'\n{dependencies}"),
    );
    let locked = Command::new("uv")
        .args(["lock", "--offline"])
        .current_dir(project.path(""))
        .output();
    stdout_of(&locked.expect("there is a uv"));
}

const DECLARING_STEPS: &str = "
steps:
  listed: {command: 'true', python: {requirements: requirements.txt}}
  traced: {command: 'true', python: {requirements: requirements.txt}, cache: true}
  including: {command: 'true', python: {requirements: including.txt}}
  ignored: {command: 'true', python: {requirements: ignored.txt}}
  header: {command: 'true', python: {requirements: header.py}}
  locked: {command: 'true', python: {lockfile: uv.lock}}
  same: {command: echo ran >> same.log, python: {requirements: same.py}}
  last:
    needs: [listed, traced, including, ignored, header, locked, same]
    command: test -e fixed
";

#[test]
fn a_result_is_reused_only_while_its_declared_packages_are_the_same() {
    let project = TestProject::with(DECLARING_STEPS);
    let index = TestProject::new();
    let cache = TestProject::new();
    require_tiny(&project, &index, "1.0");
    assert_exit(
        dagmar_with(&project, &cache, &["run", "--run-id", "old"]),
        1,
        &[],
    );

    require_tiny(&project, &index, "1.1");
    project.write("fixed", "");
    assert_success(dagmar_with(
        &project,
        &cache,
        &["run", "--use-cached", "old", "--run-id", "new"],
    ));
    assert_success(dagmar_with(&project, &cache, &["retry", "old"]));

    for run in ["old", "new"] {
        let log = project.run_log(run).expect("the run has a log");
        for step in [
            "listed",
            "traced",
            "including",
            "ignored",
            "header",
            "locked",
        ] {
            let packages = &environment(&log, step)["python"]["packages"];
            assert_eq!(packages["tiny"], "1.1", "{run}/{step}");
        }
    }
    assert_eq!(project.read("same.log"), "ran\n");
}

const VERSION_STEP: &str = r#"
python: {requirements: requirements.txt}
cache: true
steps:
  a:
    command: python -c 'from importlib.metadata import *; print("v=v" + version("tiny"))' >> $DAGMAR_OUTPUT
"#;

#[test]
fn a_reproduction_with_changes_installs_the_declared_packages() {
    let project = TestProject::with(VERSION_STEP);
    let index = TestProject::new();
    let cache = TestProject::new();
    require_tiny(&project, &index, "1.0");
    assert_success(dagmar_with(&project, &cache, &["run", "--run-id", "old"]));

    require_tiny(&project, &index, "1.1");
    let output = dagmar_with(&project, &cache, &["reproduce", "--with-changes", "old"]);
    assert!(output.out.contains("v1.1"), "{output:?}");
}
