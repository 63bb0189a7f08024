//! `--config FILE` of the coordinator and the worker.

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::docs::block;
use crate::support::project::{TestProject, wait_until};

#[test]
fn a_file_sets_the_flags_of_a_worker_and_the_command_line_wins() {
    let address = "127.0.0.1:0".to_owned();
    let settings = ClusterSettings::default();
    let project = TestProject::new();
    let mut cluster = Cluster {
        project,
        address,
        coordinator: None,
        worker: None,
        settings,
    };
    cluster.start_coordinator();
    let config = block("worker-config");
    cluster.project.write(
        "worker.toml",
        &config.replace("10.0.0.5:7420", &cluster.address),
    );
    let user = rustix::process::geteuid().as_raw().to_string();
    let flags = [
        "worker",
        "--name",
        "given",
        "--config",
        "worker.toml",
        "--task-user",
        &user,
    ];
    let _worker = cluster.project.start(&flags);
    let listed = wait_until("the worker has joined", || {
        Some(cluster.dagmar(&["worker", "ls", "-o", "json"]).out)
            .filter(|listing| listing.contains("given"))
    });
    assert!(
        listed.contains("a100") && !listed.contains("gpu-1"),
        "{listed}"
    );
}

#[test]
fn a_file_also_applies_to_the_actions_of_a_coordinator() {
    let project = TestProject::new();
    project.write(
        "c.toml",
        "data = 'from-file'\nlog_format = 'json'\nallow-any-url = false",
    );
    for (arguments, data) in [
        (&["coordinator", "init", "--config=c.toml"][..], "from-file"),
        (
            &[
                "coordinator",
                "--config",
                "c.toml",
                "init",
                "--data",
                "given",
            ],
            "given",
        ),
    ] {
        let output = project.dagmar(arguments);
        assert!(
            output.code == Some(0) && output.err.starts_with('{'),
            "{output:?}"
        );
        assert!(
            project.path(data).join("authority.pem").exists(),
            "{arguments:?}"
        );
    }
}

#[test]
fn errors_name_the_file_and_the_key() {
    let project = TestProject::new();
    for (daemon, text, error) in [
        ("coordinator", "lisen = ':1'", "d.toml: unknown key `lisen`"),
        (
            "coordinator",
            "config = 'other.toml'",
            "d.toml: unknown key `config`",
        ),
        (
            "coordinator",
            "keep_runs = 'soon'",
            "d.toml: invalid `keep_runs`: expected a duration",
        ),
        (
            "coordinator",
            "log-format = 'xml'",
            "d.toml: invalid `log-format`: expected one of text, json",
        ),
        (
            "coordinator",
            "data = ['a', 'b']",
            "d.toml: `data` must be a string or a number",
        ),
        (
            "coordinator",
            "allow-any-url = 'no'",
            "d.toml: `allow-any-url` must be true or false",
        ),
        (
            "coordinator",
            "notifier.a = 'http://h:80800/secret'",
            "d.toml: invalid `notifier`",
        ),
        (
            "coordinator",
            "allow-url = ['sqlite:runs.db']",
            "d.toml: invalid `allow-url`",
        ),
        ("coordinator", "\nnotify = secret", "d.toml: line 2: "),
        ("worker", "listen = ':1'", "d.toml: unknown key `listen`"),
        ("worker", "join = 'h'\ncpus = 0", "d.toml: invalid `cpus`"),
        ("worker", "cpus = 1", "--join"),
    ] {
        project.write("d.toml", text);
        let output = project.dagmar(&[daemon, "--config", "d.toml"]);
        assert!(
            output.code == Some(2) && output.err.contains(error),
            "{text}: {output:?}"
        );
        assert!(!output.err.contains("secret"), "{output:?}");
    }

    let output = project.dagmar(&["coordinator", "--config", "absent.toml"]);
    assert!(
        output.code == Some(2) && output.err.contains("absent.toml: No such file"),
        "{output:?}"
    );
}
