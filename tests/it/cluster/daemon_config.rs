//! `--config FILE` of the coordinator and the worker.

use crate::support::cluster::{Cluster, Settings};
use crate::support::docs::block;
use crate::support::project::{TestProject, until};

#[test]
fn a_file_sets_the_flags_of_a_worker_and_the_command_line_wins() {
    let (address, settings) = ("127.0.0.1:0".to_owned(), Settings::default());
    let project = TestProject::new();
    let mut cluster = Cluster { project, address, coordinator: None, worker: None, settings };
    cluster.start_coordinator();
    let config = block("docs/cluster.md", "Configuration file", 1);
    cluster.project.write("worker.toml", &config.replace("10.0.0.5:7420", &cluster.address));
    let user = rustix::process::geteuid().as_raw().to_string();
    let flags = ["worker", "--name", "given", "--config", "worker.toml", "--task-user", &user];
    let _worker = cluster.project.start(&flags);
    let listed = until("the worker has joined", || {
        Some(cluster.dagmar(&["worker", "ls", "-o", "json"]).out).filter(|it| it.contains("given"))
    });
    assert!(listed.contains("a100") && !listed.contains("gpu-1"), "{listed}");
}

#[test]
fn a_file_also_applies_to_the_actions_of_a_coordinator() {
    let project = TestProject::new();
    project.write("c.toml", "data = 'from-file'\nlog_format = 'json'\nallow-any-url = false");
    for (words, data) in [
        (&["coordinator", "init", "--config=c.toml"][..], "from-file"),
        (&["coordinator", "--config", "c.toml", "init", "--data", "given"], "given"),
    ] {
        let said = project.dagmar(words);
        assert!(said.code == Some(0) && said.err.starts_with('{'), "{said:?}");
        assert!(project.path(data).join("authority.pem").exists(), "{words:?}");
    }
}

#[test]
fn errors_name_the_file_and_the_key() {
    let project = TestProject::new();
    for (daemon, text, error) in [
        ("coordinator", "lisen = ':1'", "d.toml: unknown key `lisen`"),
        ("coordinator", "config = 'other.toml'", "d.toml: unknown key `config`"),
        ("coordinator", "keep_runs = 'soon'", "d.toml: invalid `keep_runs`: a length of time"),
        ("coordinator", "log-format = 'xml'", "d.toml: invalid `log-format`: one of text, json"),
        ("coordinator", "data = ['a', 'b']", "d.toml: `data` takes one string or number"),
        ("coordinator", "allow-any-url = 'no'", "d.toml: `allow-any-url` takes true or false"),
        ("coordinator", "notifier.a = 'http://h:80800/secret'", "d.toml: invalid `notifier`"),
        ("coordinator", "allow-url = ['sqlite:runs.db']", "d.toml: invalid `allow-url`"),
        ("coordinator", "\nnotify = secret", "d.toml: line 2: "),
        ("worker", "listen = ':1'", "d.toml: unknown key `listen`"),
        ("worker", "join = 'h'\ncpus = 0", "d.toml: invalid `cpus`"),
        ("worker", "cpus = 1", "--join"),
    ] {
        project.write("d.toml", text);
        let said = project.dagmar(&[daemon, "--config", "d.toml"]);
        assert!(said.code == Some(2) && said.err.contains(error), "{text}: {said:?}");
        assert!(!said.err.contains("secret"), "{said:?}");
    }
    let said = project.dagmar(&["coordinator", "--config", "absent.toml"]);
    assert!(said.code == Some(2) && said.err.contains("absent.toml: No such file"), "{said:?}");
}
