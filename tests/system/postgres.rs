//! Finished runs in a Postgres database.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::cluster::cluster_with_config;
use crate::support::project::{TestProject, wait_until};
use crate::support::sql::{QUERIES, STEPS, check_shared_database};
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
            let installed = fs::read_dir("/usr/lib/postgresql")
                .into_iter()
                .flatten()
                .flatten();
            let candidates = installed.map(|version| version.path().join("bin").join(name));
            let binary = candidates
                .into_iter()
                .find(|candidate| candidate.exists())
                .unwrap_or_else(|| name.into());
            let mut command = if is_root {
                Command::new("runuser")
            } else {
                Command::new(&binary)
            };

            if is_root {
                command.args(["-u", "postgres", "--"]).arg(&binary);
            }
            command.current_dir(&home);
            command
        };

        let chown = |path: &Path| Command::new("chown").arg("postgres").arg(path).status();
        let owned = !is_root || chown(home.path()).is_ok_and(|status| status.success());
        let mut initdb = program("initdb");
        initdb.args(["-D", "data", "-U", "dagmar", "-A", "trust", "--no-sync"]);
        let is_initialized = owned && initdb.output().is_ok_and(|output| output.status.success());
        require(is_initialized, "the package postgresql");
        let server = Server::start(|port| {
            let mut command = program("postgres");
            command.args(["-D", "data", "-k", "", "-h", "127.0.0.1", "-p", port]);
            command
        });
        let url = format!("postgres://dagmar@{}/postgres", server.address);
        Postgres {
            _server: server,
            _home: home,
            url,
        }
    }

    fn query(&self, sql: &str) -> String {
        let output = Command::new("psql")
            .args(["-At", &self.url, "-c", sql])
            .output();
        let output = output.expect("psql comes with Postgres");
        String::from_utf8_lossy(&output.stdout)
            .trim_end()
            .to_owned()
    }
}

#[test]
fn postgres_gets_local_and_cluster_runs() {
    let postgres = Postgres::start();
    wait_until("the server answers", || {
        (postgres.query("SELECT 1") == "1").then_some(())
    });
    let project = TestProject::with(STEPS);
    project.write(
        "config.yaml",
        "run_log_store: {type: database, url_variable: RUNS_URL}\n",
    );
    let mut run = project.command(&["run", "-c", "config.yaml", "--run-id", "r"]);
    let run = run
        .env("RUNS_URL", &postgres.url)
        .output()
        .expect("it runs");
    let stderr = String::from_utf8_lossy(&run.stderr).into_owned();
    assert!(
        run.status.code() == Some(1) && !stderr.contains("warning"),
        "{stderr}"
    );

    for (sql, expected) in QUERIES {
        let expected = expected.replace("FAIL|1", "FAIL|t");
        assert_eq!(postgres.query(sql), expected, "{sql}");
    }

    project.write(
        "config.yaml",
        "run_log_store: {type: database, name: runs}\n",
    );
    let cluster = cluster_with_config(
        project,
        &format!("run-log-store.runs = '{}'", postgres.url),
        &[],
    );
    let run = cluster.dagmar(&["run", "-c", "config.yaml", "--run-id", "there"]);
    assert_eq!(run.code, Some(1), "{run:?}");

    let count_steps = "SELECT run, count(*) FROM steps GROUP BY run ORDER BY run";
    wait_until("the database has both runs", || {
        (postgres.query(count_steps) == "r|5\nthere|5").then_some(())
    });
}

#[test]
fn projects_share_a_postgres_database() {
    let postgres = Postgres::start();
    wait_until("the server answers", || {
        (postgres.query("SELECT 1") == "1").then_some(())
    });
    check_shared_database(&postgres.url, &|sql| postgres.query(sql));
}
