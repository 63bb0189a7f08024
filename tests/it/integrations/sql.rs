//! Finished runs as tables: `run_log_store: {type: database}` with SQLite.

use std::fs;

use crate::support::assertions::assert_success;
use crate::support::cluster::cluster_with_config;
use crate::support::project::TestProject;
use crate::support::python::python;
use crate::support::sql::{QUERIES, STEPS, check_shared_database};

fn query(project: &TestProject, sql: &str) -> String {
    let script = "
import sqlite3, sys
with sqlite3.connect('runs.db') as database:
    for row in database.execute(sys.argv[1]): print(*row, sep='|')";
    let output = python(project, &["-c", script, sql])
        .output()
        .expect("there is Python");
    String::from_utf8_lossy(&output.stdout)
        .trim_end()
        .to_owned()
}

#[test]
fn projects_share_a_sqlite_database() {
    let shared = TestProject::new();
    let url = format!("sqlite:{}", shared.path("runs.db").display());
    check_shared_database(&url, &|sql| query(&shared, sql));
}

#[test]
fn sending_a_run_keeps_the_series_and_logs_that_were_delivered() {
    let pipeline = r"
steps:
  a:
    command: echo kept; printf 'x=5\nx=6\n' >> $DAGMAR_METRICS
  b:
    needs: [a]
    command: echo y=$DAGMAR_ATTEMPT | tee -a $DAGMAR_METRICS; test $DAGMAR_ATTEMPT = 2
";
    let shared = TestProject::new();
    let services = format!(
        "run_log_store: {{type: database, url: 'sqlite:{}'}}\n\
         catalog: {{type: file-system, catalog_location: '{}'}}",
        shared.path("runs.db").display(),
        shared.path("files").display()
    );
    let cluster = cluster_with_config(TestProject::with(pipeline), "allow-any-url = true", &[]);
    let project = &cluster.project;
    project.write("services.yaml", &services);
    project.dagmar(&["run", "-c", "services.yaml", "--run-id", "r"]);
    assert_success(project.dagmar(&["send", "r", &cluster.address]));

    for _ in 0..2 {
        assert_success(cluster.dagmar(&["deliver", "r"]));
        let rows = query(&shared, "SELECT name, value FROM metrics ORDER BY 1, 2");
        assert_eq!(rows, "x|5.0\nx|6.0\ny|1.0\ny|2.0");
        assert_eq!(shared.read("files/r/a.execution.log"), "kept\n");
        assert_eq!(shared.read("files/r/b.execution.log"), "y=2\n");
    }
}

#[test]
fn sqlite_gets_the_tables_of_each_run() {
    let project = TestProject::with(STEPS);
    project.write(
        "config.yaml",
        "run_log_store: {type: database, url: 'sqlite:runs.db'}\n",
    );
    let run = project.dagmar(&["run", "-c", "config.yaml", "--run-id", "r"]);
    assert_eq!(run.code, Some(1));
    assert!(!run.err.contains("warning"), "{}", run.err);

    for round in 1..=2 {
        for (sql, expected) in QUERIES {
            let expected = if round == 2 {
                expected.replace("last|2", "last|4")
            } else {
                expected.to_owned()
            };
            // A retry adds attempts.
            let lists_attempts =
                sql.contains("FROM attempts") || sql.starts_with("SELECT attempt,");
            if !lists_attempts || round == 1 {
                assert_eq!(query(&project, sql), expected, "{sql}");
            }
        }
        assert_eq!(
            project.dagmar(&["retry", "r"]).code,
            Some(1),
            "it replaces its rows"
        );
    }
}

#[test]
fn a_run_missed_during_a_database_outage_is_added_with_the_next_one() {
    let project = TestProject::with("steps: {a: {command: 'true'}}\n");
    project.write(
        "config.yaml",
        "run_log_store: {type: database, url: 'sqlite:away/runs.db'}\n",
    );
    let run = |name: &str| project.dagmar(&["run", "-c", "config.yaml", "--run-id", name]);
    for name in ["first", "second"] {
        let result = run(name);
        assert_eq!(result.code, Some(0));
        assert!(
            result.err.contains("cannot write the run to the database"),
            "{}",
            result.err
        );
    }

    fs::create_dir(project.path("away")).expect("the directory is writable");
    assert!(!run("third").err.contains("warning"));
    let script = "
import sqlite3
rows = sqlite3.connect('away/runs.db').execute('SELECT run FROM runs ORDER BY 1')
print(*[run for run, in rows])";
    let output = python(&project, &["-c", script])
        .output()
        .expect("there is Python");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "first second third\n"
    );
}
