//! Forked functions whose directory is not the one in which their parent began.

use crate::sdk::functions::has_python;
use crate::sdk::warm::project;
use crate::support::project::{RunningCommand, TestProject};
use crate::worker::scaling::program;

/// Like the shim of pyenv, this script reads its directory, and may take longer than a whole step.
const SHIM: &str = r#"#!/bin/sh
case $1 in *_warm.py) sleep 1; esac
export VERSION=$(cat .tool-versions 2>/dev/null) PYTHONPATH=$PWD/own:$PYTHONPATH
cd "$PWD" && exec python3 "$@"
"#;

/// Runs the pipeline behind the shim, and returns the output of the step `last`.
fn behind_shim(project: &TestProject, options: &[&str], files: &[(&str, &str)]) -> String {
    for (file, text) in files {
        let folder = file.rsplit_once('/').map_or("", |(folder, _)| folder);
        std::fs::create_dir_all(project.path(folder)).expect("the room is ours");
        project.write(file, text);
    }
    program(project, "shim", SHIM);
    project.write("pipeline.yaml", &(project.read("pipeline.yaml") + "python: shim\n"));
    let mut command = project.command(&[&["run", "--run-id", "r"], options].concat());
    let path = std::env::var("PATH").expect("there is a PATH");
    command.env("PATH", format!("{}:{path}", project.path("").display()));
    command.env("PYTHONPATH", format!(".:far:{}", project.path("whole").display()));
    let run = RunningCommand::start(command).end();
    assert_eq!(run.code, Some(0), "{}", run.err);
    project.dagmar(&["logs", "r/last"]).out
}

const FAR: &str =
    "  last: {needs: [first], command_type: python, command: a.f, working_dir: far}\n";

#[test]
fn a_parent_can_start_behind_a_shim_in_the_copy_of_a_project() {
    if has_python() {
        let project = project("  last: {needs: [first], command: 'echo $is_fork'}\n");
        assert_eq!(behind_shim(&project, &["--isolated"], &[]), "true\n");
    }
}

#[test]
fn only_relative_folders_of_the_search_path_follow_a_fork() {
    if has_python() {
        let text = "import os, sys\ndef f(): print(*map(os.path.relpath, sys.path[1:5]))";
        let files = [("whole/a.py", text), ("far/kept", "")];
        assert_eq!(behind_shim(&project(FAR), &[], &files), "own . far ../whole\n");
    }
}

#[test]
fn the_working_directory_chooses_the_version_of_python() {
    if has_python() {
        let text = "import os\ndef f(): print(os.environ['VERSION'])";
        // A comment, since `python3` of this machine may be a real shim.
        let files = [("far/a.py", text), ("far/.tool-versions", "#far")];
        assert_eq!(behind_shim(&project(FAR), &[], &files), "#far\n");
    }
}
