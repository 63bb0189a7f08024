//! Finished runs as tables: `run_log_store: {type: database}` with SQLite.

use std::fs;

use crate::support::project::TestProject;
use crate::support::python::python;
use crate::support::sql::{ANSWERS, STEPS};

#[test]
fn sqlite_gets_the_tables_of_each_run() {
    let project = TestProject::with(STEPS);
    project.write("config.yaml", "run_log_store: {type: database, url: 'sqlite:runs.db'}\n");
    let run = project.dagmar(&["run", "-c", "config.yaml", "--run-id", "r"]);
    assert_eq!(run.code, Some(1));
    assert!(!run.err.contains("warning"), "{}", run.err);
    let ask = |question: &str| {
        let script = "
import sqlite3, sys
for row in sqlite3.connect('runs.db').execute(sys.argv[1]): print(*row, sep='|')";
        let said = python(&project, &["-c", script, question]).output().expect("there is Python");
        String::from_utf8_lossy(&said.stdout).trim_end().to_owned()
    };
    for times in 1..=2 {
        for (question, answer) in ANSWERS {
            let answer =
                if times == 2 { answer.replace("last|2", "last|4") } else { answer.to_owned() };
            if !question.contains("FROM attempts") || times == 1 {
                assert_eq!(ask(question), answer, "{question}");
            }
        }
        assert_eq!(project.dagmar(&["retry", "r"]).code, Some(1), "it replaces its rows");
    }
}

#[test]
fn a_run_missed_during_a_database_outage_is_added_with_the_next_one() {
    let project = TestProject::with("steps: {a: {command: 'true'}}\n");
    project.write("config.yaml", "run_log_store: {type: database, url: 'sqlite:away/runs.db'}\n");
    let run = |name: &str| project.dagmar(&["run", "-c", "config.yaml", "--run-id", name]);
    for name in ["first", "second"] {
        let told = run(name);
        assert_eq!(told.code, Some(0));
        assert!(told.err.contains("the database does not take the run"), "{}", told.err);
    }
    fs::create_dir(project.path("away")).expect("the room can be written");
    assert!(!run("third").err.contains("warning"));
    let script = "
import sqlite3
rows = sqlite3.connect('away/runs.db').execute('SELECT run FROM runs ORDER BY 1')
print(*[run for run, in rows])";
    let said = python(&project, &["-c", script]).output().expect("there is Python");
    assert_eq!(String::from_utf8_lossy(&said.stdout), "first second third\n");
    assert_eq!(project.names(".dagmar/undelivered"), [""; 0]);
}
