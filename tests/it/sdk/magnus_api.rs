//! Code that was written for Magnus: it asks for files and secrets that its steps do not name.

use crate::sdk::functions::{check, has_python};
use crate::support::project::TestProject;
use crate::support::secrets::search;

const PIPELINE: &str = "
dag:
  start_at: make
  steps:
    make: {type: task, command: steps.make, next: clean}
    clean: {type: task, command_type: shell, command: rm -r data, next: use}
    use: {type: task, command: steps.use, next: success}
    success: {type: success}
    fail: {type: fail}
";

const STEPS: &str = "
import os
from magnus import *

def make():
    os.makedirs('data/raw')
    for name in ('data/a.csv', 'data/b.csv', 'data/raw/c.txt', 'gone.txt'):
        with open(name, 'w') as file:
            file.write(name)
    put_in_catalog('data/*.csv')
    put_in_catalog('data/raw')
    put_in_catalog('gone.txt')
    os.remove('gone.txt')

def use():
    assert not os.path.exists('data')
    get_from_catalog('**/*')
    print(open('data/a.csv').read(), open('data/raw/c.txt').read(), open('gone.txt').read())
    print(sorted(get_from_catalog('data/*', destination_folder='copies')))
";

#[test]
fn any_file_of_the_run_comes_when_the_code_asks_for_it() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(PIPELINE);
    project.write("steps.py", STEPS);
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    let expected = "data/a.csv data/raw/c.txt gone.txt\n['copies/a.csv', 'copies/b.csv']";
    check(&project.dagmar(&["logs", "r/use"]), expected);
    assert_eq!(project.read("copies/b.csv"), "data/b.csv");
    for folder in ["data", "copies"] {
        std::fs::remove_dir_all(project.path(folder)).expect("the first run has made it");
    }
    project.remove("gone.txt");
    // In a copy of the project there is nothing to remove.
    project.write("pipeline.yaml", &PIPELINE.replace("rm -r data", "true"));
    let run = project.dagmar(&["run", "--run-id", "s", "--isolated"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "s/use"]), expected);
    assert!(!run.err.contains("left behind"), "{}", run.err);
}

/// A value that must stand in no file but one, and in no output.
const TOKEN: &str = "canary-5d1e";

#[test]
fn a_secret_comes_when_the_code_asks_for_it() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        "
dag:
  start_at: use
  steps:
    use: {type: task, command: steps.use, next: other}
    other: {type: task, command_type: shell, command: 'cat .env; echo ${TOKEN-none}', next: success}
    success: {type: success}
",
    );
    project.write("steps.py", "import helpers\ndef use(): print(helpers.secret())\n");
    project.write(
        "helpers.py",
        "from magnus import get_secret\ndef secret():\n    \
         try:\n        get_secret('MISSING')\n    \
         except Exception:\n        return get_secret('TOKEN')\n",
    );
    project.write(".env", &format!("TOKEN={TOKEN}\n"));
    project.write("config.yaml", "secrets: {type: dotenv}\n");
    let run = project.dagmar(&["run", "--run-id", "r", "-c", "config.yaml"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/use"]), "***");
    check(&project.dagmar(&["logs", "r/other"]), "TOKEN=***\nnone");
    search(&project.path(".dagmar"), &[TOKEN]);
}

#[test]
fn steps_of_our_own_name_what_they_get() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        "
secrets: {type: dotenv}
steps:
  make: {command: echo x > x.txt, catalog: {put: [x.txt]}}
  use: {command_type: python, command: steps.use, needs: [make]}
",
    );
    project.write(".env", "TOKEN=secret\n");
    let code = "
from dagmar import NotFound, get_from_catalog, get_secret

def use():
    for ask, name in [(get_secret, 'TOKEN'), (get_from_catalog, 'x.txt')]:
        try:
            ask(name)
        except NotFound as error:
            print(error)
";
    project.write("steps.py", code);
    let run = project.dagmar(&["run", "--run-id", "r", "--isolated"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    let logs = project.dagmar(&["logs", "r/use"]).out;
    assert!(logs.contains("`secrets: [TOKEN]`") && logs.contains("get: ['x.txt']"), "{logs}");
}
