//! Ended runs as tables: `run_log_store: {type: database}` with SQLite and with a real Postgres.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::cluster::api_clients::python;
use crate::integrations::destinations::configured;
use crate::support::project::{TestProject, until};
use crate::support::servers::Server;
use crate::support::strace::skip;

const STEPS: &str = "
parameters: {rates: [0.5, 0.25], note: \"tab\\tand\\nline\"}
steps:
  each:
    type: map
    iterate_on: rates
    iterate_as: rate
    branch: {steps: {fit: {command: 'export DAGMAR_TRACK_score=$rate'}}}
  load: {command: 'echo x > out.txt', catalog: {put: [out.txt]}}
  last: {needs: [each], command: 'exit 3', retry: 2}
";

/// The questions of docs/configuration.md and their answers, each row with `|` between its values.
const ANSWERS: [(&str, &str); 6] = [
    ("SELECT run, pipeline, status, ended >= began FROM runs", "r|pipeline.yaml|FAIL|1"),
    ("SELECT step, attempts FROM steps WHERE status = 'FAIL'", "last|2"),
    ("SELECT attempt, reason FROM attempts WHERE step = 'last' ORDER BY 1", "1|exit 3\n2|exit 3"),
    (
        "SELECT step, value FROM metrics WHERE name = 'score' ORDER BY 2",
        "each.1.fit|0.25\neach.0.fit|0.5",
    ),
    ("SELECT path, bytes FROM files", "out.txt|2"),
    ("SELECT at_start FROM parameters WHERE name = 'note'", "tab\tand\nline"),
];

#[test]
fn a_file_of_sqlite_gets_the_tables_of_each_run() {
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

/// A server with an empty database, which ends with this value.
struct Postgres {
    _server: Server,
    _home: tempfile::TempDir,
    url: String,
}

impl Postgres {
    fn start() -> Option<Postgres> {
        let home = tempfile::tempdir().expect("a temporary directory");
        // Postgres does not run as root.
        let is_root = rustix::process::geteuid().is_root();
        let program = |name: &str| {
            let installed = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
            let places = installed.map(|version| version.path().join("bin").join(name));
            let place = places.into_iter().find(|it| it.exists()).unwrap_or_else(|| name.into());
            let mut command = match is_root {
                true => Command::new("runuser"),
                false => Command::new(&place),
            };
            if is_root {
                command.args(["-u", "postgres", "--"]).arg(&place);
            }
            command.current_dir(&home);
            command
        };
        let own = |path: &Path| Command::new("chown").arg("postgres").arg(path).status();
        let owned = !is_root || own(home.path()).is_ok_and(|status| status.success());
        let mut make = program("initdb");
        make.args(["-D", "data", "-U", "dagmar", "-A", "trust", "--no-sync"]);
        if !owned || !make.output().is_ok_and(|made| made.status.success()) {
            skip("Postgres: install the package postgresql");
            return None;
        }
        let server = Server::start(|port| {
            let mut command = program("postgres");
            command.args(["-D", "data", "-k", "", "-h", "127.0.0.1", "-p", port]);
            command
        })?;
        let url = format!("postgres://dagmar@{}/postgres", server.address);
        Some(Postgres { _server: server, _home: home, url })
    }

    fn ask(&self, question: &str) -> String {
        let said = Command::new("psql").args(["-At", &self.url, "-c", question]).output();
        let said = said.expect("psql comes with Postgres");
        String::from_utf8_lossy(&said.stdout).trim_end().to_owned()
    }
}

#[test]
fn postgres_gets_the_runs_of_laptops_and_clusters() {
    let Some(postgres) = Postgres::start() else { return };
    until("the server answers", || (postgres.ask("SELECT 1") == "1").then_some(()));
    let project = TestProject::with(STEPS);
    project.write("config.yaml", "run_log_store: {type: database, url_variable: RUNS_URL}\n");
    let mut run = project.command(&["run", "-c", "config.yaml", "--run-id", "r"]);
    let run = run.env("RUNS_URL", &postgres.url).output().expect("it runs");
    let said = String::from_utf8_lossy(&run.stderr).into_owned();
    assert!(run.status.code() == Some(1) && !said.contains("warning"), "{said}");
    for (question, answer) in ANSWERS {
        let answer = answer.replace("FAIL|1", "FAIL|t");
        assert_eq!(postgres.ask(question), answer, "{question}");
    }

    project.write("config.yaml", "run_log_store: {type: database, name: runs}\n");
    let cluster = configured(project, &format!("database.runs = '{}'", postgres.url), &[]);
    let run = cluster.dagmar(&["run", "-c", "config.yaml", "--run-id", "there"]);
    assert_eq!(run.code, Some(1), "{run:?}");
    let both = "SELECT run, count(*) FROM steps GROUP BY run ORDER BY run";
    until("the coordinator has told", || (postgres.ask(both) == "r|5\nthere|5").then_some(()));
}

#[test]
fn a_run_that_found_the_database_away_is_added_with_the_next_one() {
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
    assert_eq!(project.names(".dagmar/untold"), [""; 0]);
}
