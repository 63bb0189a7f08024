//! Finished runs in a Postgres database.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::cluster::configured;
use crate::support::project::{TestProject, until};
use crate::support::sql::{ANSWERS, STEPS};
use crate::tools::require;
use crate::tools::servers::Server;

/// A server with an empty database, which is stopped on drop.
struct Postgres {
    _server: Server,
    _home: tempfile::TempDir,
    url: String,
}

impl Postgres {
    fn start() -> Postgres {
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
        let is_initialized = owned && make.output().is_ok_and(|made| made.status.success());
        require(is_initialized, "the package postgresql");
        let server = Server::start(|port| {
            let mut command = program("postgres");
            command.args(["-D", "data", "-k", "", "-h", "127.0.0.1", "-p", port]);
            command
        });
        let url = format!("postgres://dagmar@{}/postgres", server.address);
        Postgres { _server: server, _home: home, url }
    }

    fn ask(&self, question: &str) -> String {
        let said = Command::new("psql").args(["-At", &self.url, "-c", question]).output();
        let said = said.expect("psql comes with Postgres");
        String::from_utf8_lossy(&said.stdout).trim_end().to_owned()
    }
}

#[test]
fn postgres_gets_the_runs_of_laptops_and_clusters() {
    let postgres = Postgres::start();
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
    let cluster = configured(project, &format!("run-log-store.runs = '{}'", postgres.url), &[]);
    let run = cluster.dagmar(&["run", "-c", "config.yaml", "--run-id", "there"]);
    assert_eq!(run.code, Some(1), "{run:?}");
    let both = "SELECT run, count(*) FROM steps GROUP BY run ORDER BY run";
    until("the coordinator has told", || (postgres.ask(both) == "r|5\nthere|5").then_some(()));
}
