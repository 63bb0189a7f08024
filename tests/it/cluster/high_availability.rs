//! Three coordinator processes, any one of which may die.

use std::fs;

use dagmar_types::graph::TEST_LEVEL_MUTEX;
use dagmar_types::rule_level::TEST_LEVEL;
use rustix::process::Signal;
use serde_json::Value as Json;

use crate::support::cluster::{Cluster, ClusterSettings, WAITING_PIPELINE};
use crate::support::dev_cluster::{DevCluster, PROVISIONED_FILES};
use crate::support::project::{RunningCommand, TestProject, signal, wait_until};

/// An address on which nothing listens yet.
fn free_address() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("there is a port");
    listener
        .local_addr()
        .expect("it has an address")
        .to_string()
}

#[test]
fn a_wiped_coordinator_rejoins_as_a_new_member() {
    let cluster = DevCluster::with("steps: {one: {command: echo said}}");
    let (first, _) = cluster.coordinator("coordinator-1");
    let (third, _) = cluster.coordinator("coordinator-3");
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "a"], &third).code,
        Some(0)
    );

    cluster.wait_for_voters(&first);
    let id = |address: &str| {
        let output = cluster.dagmar(&["cluster", "members", "-o", "json"], &first);
        let members: Vec<Json> = serde_json::from_str(&output.out).expect("it is JSON");
        let found = members
            .into_iter()
            .find(|member| member["address"] == address);
        found.expect("it exists")["id"].clone()
    };

    let old = id(&third);
    let is_stored = || cluster.project.contains("d/store/history", "said\n");
    wait_until("the output is in the store", || is_stored().then_some(()));
    cluster.dev(&["kill", "worker-1"]);
    let user = rustix::process::geteuid().as_raw().to_string();
    let worker = [
        "worker",
        "--join",
        &first,
        "--data",
        "d/w",
        "--task-user",
        &user,
    ];
    let token = ["--token-file", "d/coordinator-1/token"];
    let worker = || cluster.project.start(&[&worker[..], &token].concat());
    let other = worker();
    wait_until("another worker knows all", || {
        cluster.project.read("d/w/coordinators").find(&third)
    });
    other.signal(Signal::INT);
    other.wait();

    // Without its log it must not vote, and ends. Renaming is atomic, while a recursive removal
    // would race with the coordinator's writes.
    let log_dir = cluster.project.path("d/coordinator-3/log");
    fs::rename(log_dir, cluster.project.path("deleted-log")).expect("it is ours");
    cluster.wipe("coordinator-3");
    let log = cluster.project.read("d/coordinator-3.log");
    assert!(
        log.contains("was deleted while the coordinator was running"),
        "{log}"
    );

    cluster.dev(&["start", "coordinator-3"]);
    wait_until("a new member has the address", || {
        (id(&third) != old).then_some(())
    });
    cluster.wait_for_voters(&first);

    // With the first one gone, the new disk makes the majority.
    assert_eq!(
        cluster
            .dagmar(&["cluster", "transfer", &third], &first)
            .code,
        Some(0)
    );

    cluster.dev(&["kill", "coordinator-1"]);
    let other = worker();
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "b"], &third).code,
        Some(0)
    );

    let listed = cluster.dagmar(&["ls"], &third).out;
    assert!(listed.contains("a ") && listed.contains("b "), "{listed}");
    assert_eq!(cluster.dagmar(&["logs", "a/one"], &third).out, "said\n");

    other.signal(Signal::INT);
    other.wait();
    let join = "run there: dagmar coordinator join 127.0.0.1:";
    wait_until("the first one is replaced", || {
        cluster
            .dagmar(&["cluster", "replace", &first], &third)
            .out
            .find(join)
    });
}

#[test]
fn a_disk_that_is_lost_while_all_coordinators_restart_is_replaced_too() {
    let cluster = DevCluster::with("steps: {one: {command: echo said}}");
    let (first, _) = cluster.coordinator("coordinator-1");
    cluster.wait_for_voters(&first);
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "a"], &first).code,
        Some(0)
    );

    let all = ["coordinator-1", "coordinator-2", "coordinator-3"];
    for name in all.iter() {
        signal(cluster.coordinator(name).1, Signal::KILL);
    }
    cluster.wipe("coordinator-3");
    for name in all.iter() {
        cluster.dev(&["start", name]);
    }

    cluster.wait_for_voters(&first);
    assert!(
        cluster
            .dagmar(&["show", "a"], &first)
            .out
            .contains("✓ done")
    );
}

#[test]
fn leadership_transfers_on_request_and_when_the_leader_stops() {
    let cluster = DevCluster::with("steps: {one: {command: echo said}}");
    let names = ["coordinator-1", "coordinator-2", "coordinator-3"];
    let [first, second, third] = names.map(|name| cluster.coordinator(name).0);
    cluster.wait_for_voters(&first);
    let is_leader = |on: &str, address: &str| {
        let output = cluster.dagmar(&["cluster", "status"], on);
        output
            .out
            .contains(&format!("{address} is the leader; "))
            .then_some(())
    };

    let output = cluster.dagmar(&["cluster", "transfer", &second], &third);
    assert_eq!(
        output.out,
        format!("{second} is now the leader\n"),
        "{output:?}"
    );

    wait_until("all know the new leader", || {
        is_leader(&first, &second).and(is_leader(&third, &second))
    });
    assert!(
        cluster
            .dev(&["kill", "leader", "--signal", "TERM"])
            .contains("sent TERM to coordinator-2")
    );

    let log = || cluster.project.read("d/coordinator-2.log");
    wait_until("it has handed over", || {
        log().contains("transferring leadership").then_some(())
    });
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "a"], &first).code,
        Some(0)
    );

    let fourth = free_address();
    let replace = ["cluster", "replace", &second, "--by", &fourth];
    let members = format!("{first},{third},{fourth}");
    let start = format!("coordinator --members {members}");
    wait_until(
        "it is missed, and the command says how to start the new one",
        || {
            cluster
                .dagmar(&replace, &first)
                .err
                .contains(&start)
                .then_some(())
        },
    );
    cluster.provision("d/new");

    // A separate directory simulates a mount that only this host loses.
    fs::create_dir(cluster.project.path("d/mount")).expect("the directory is writable");
    let store = format!("file://{}", cluster.project.path("d/mount").display());
    let arguments = [
        "join", &first, "--data", "d/new", "--listen", &fourth, "--store", &store,
    ];

    // Clients reach it under another name.
    let public = fourth.replace("127.0.0.1", "localhost");
    let advertise = ["--advertise", &public];
    let _new = cluster
        .project
        .start(&[&["coordinator"], &arguments[..], &advertise].concat());
    let expected = format!("{public} has replaced {second}\n");
    wait_until("it is replaced", || {
        (cluster.dagmar(&replace, &first).out == expected).then_some(())
    });
    let output = cluster.dagmar(&["cluster", "add", &fourth], &first);
    assert_eq!(
        output.out,
        format!("{public} is now one of 3 coordinators\n"),
        "{output:?}"
    );
    assert_eq!(
        cluster
            .dagmar(&["cluster", "transfer", &public], &first)
            .code,
        Some(0)
    );

    cluster.project.remove("d/mount/dagmar-store");
    wait_until("another one leads", || {
        is_leader(&first, &first).or(is_leader(&first, &third))
    });
    let lacks_store = || {
        cluster
            .dagmar(&["cluster", "members"], &first)
            .out
            .contains("! no store")
    };

    wait_until("the others know why", || lacks_store().then_some(()));
    cluster.project.write("d/mount/dagmar-store", "");
    wait_until("the store is back", || (!lacks_store()).then_some(()));
    let output = cluster.dagmar(&["cluster", "add", "10.0.0.9"], &first);
    assert!(
        output.err.contains(",10.0.0.9 …    on 10.0.0.9"),
        "{output:?}"
    );

    cluster.dev(&["kill", "coordinator-3"]);
    wait_until("the third one is unreachable", || {
        let output = cluster.dagmar(&["cluster", "members", "-o", "json"], &first);
        let members: Vec<Json> = serde_json::from_str(&output.out).ok()?;
        members
            .iter()
            .any(|member| member["reachable"] == false)
            .then_some(())
    });
    let output = cluster.dagmar(&["cluster", "remove", &public], &first);
    assert!(
        output.err.contains("would leave only 1 of 2 reachable"),
        "{output:?}"
    );

    cluster.dev(&["start", "coordinator-3"]);
    // A leader hands over before it is removed.
    let output = cluster.dagmar(&["cluster", "transfer", &public], &first);
    assert_eq!(
        output.out,
        format!("{public} is now the leader\n"),
        "{output:?}"
    );

    let removed = format!("removed {public}\n");
    wait_until("the third one is reachable again", || {
        (cluster.dagmar(&["cluster", "remove", &public], &first).out == removed).then_some(())
    });
    wait_until("two are left", || {
        let output = cluster.dagmar(&["cluster", "members"], &third);
        (output.out.lines().count() == 3 && !output.out.contains(&second)).then_some(())
    });
}

#[test]
fn one_coordinator_grows_to_three_and_its_runs_continue() {
    let project = TestProject::with("steps: {one: {command: cat data}}");
    project.write("data", "from the project\n");
    let address = "127.0.0.1:0".to_owned();
    let settings = ClusterSettings::default();
    let mut cluster = Cluster {
        project,
        address,
        coordinator: None,
        worker: None,
        settings,
    };
    cluster.start_coordinator();

    // Without a worker, the only copies of its files are those of the coordinator.
    let output = cluster.dagmar(&["run", "--run-id", "a", "--detach"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    let mut single = cluster.coordinator.take().expect("it runs");
    single.signal(Signal::TERM);
    wait_until("it has ended", || single.has_exited().then_some(()));
    let listen = [cluster.address.clone(), free_address(), free_address()];
    let members = listen.join(",");
    let data_dirs = ["c", "c2", "c3"];
    let store = format!("file://{}", cluster.project.path("store").display());
    fs::create_dir(cluster.project.path("store")).expect("the directory is writable");
    let start = |(data_dir, listen): (&str, &String)| {
        fs::create_dir_all(cluster.project.path(data_dir)).expect("the directory is writable");
        if data_dir != "c" {
            for name in &PROVISIONED_FILES[..2] {
                let from = cluster.project.path(&format!("c/{name}"));
                let to = cluster.project.path(&format!("{data_dir}/{name}"));
                fs::copy(from, to).expect("it exists");
            }
        }
        let arguments = ["coordinator", "--data", data_dir, "--listen", listen];
        cluster
            .project
            .start(&[&arguments[..], &["--members", &members, "--store", &store]].concat())
    };

    let _coordinators: Vec<_> = data_dirs.into_iter().zip(&listen).map(start).collect();
    wait_until("three coordinators have a vote", || {
        let output = cluster.dagmar(&["cluster", "members"]);
        (output.out.matches("✓ ready").count() == 3 && !output.out.contains("learner"))
            .then_some(())
    });
    let _worker = cluster.spawn_worker(&["--data", "w"]);
    let output = cluster.dagmar(&["wait", "a"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(cluster.dagmar(&["logs", "a/one"]).out, "from the project\n");
    assert!(
        cluster
            .dagmar(&["cluster", "members"])
            .out
            .contains("00000001")
    );

    // The worker's token is valid only at the first coordinator.
    assert_eq!(
        cluster.dagmar(&["cluster", "transfer", &listen[1]]).code,
        Some(0)
    );

    let pipeline = "steps: {one: {command: cat data}, two: {type: approval}}";
    cluster.project.write("live.yaml", pipeline);
    assert_eq!(
        cluster
            .dagmar(&["run", "live.yaml", "--run-id", "b", "--detach"])
            .code,
        Some(0)
    );

    wait_until("the leader has the output", || {
        cluster.dagmar(&["logs", "b/one"]).out.find("project")
    });
}

/// `DAGMAR_LEVEL` makes a coordinator behave like the next release.
#[test]
fn coordinators_support_a_rolling_upgrade() {
    let cluster = DevCluster {
        project: TestProject::with("steps: {one: {command: echo said}}"),
    };
    let new = format!("steps: {{one: {{command: echo said, mutex: {TEST_LEVEL_MUTEX}}}}}");
    cluster.project.write("new.yaml", &new);
    let started = cluster
        .project
        .dagmar(&["dev", "--nodes", "3", "--detach", "--data", "d"]);
    assert_eq!(started.code, Some(0), "{started:?}");

    let names = ["coordinator-1", "coordinator-2", "coordinator-3"];
    let (first, _) = cluster.coordinator(names[0]);
    cluster.wait_for_voters(&first);
    for name in names {
        let refused = cluster.dagmar(&["run", "new.yaml"], &first);
        assert!(refused.err.contains("too old to support"), "{refused:?}");
        cluster.dev(&["kill", name, "--signal", "TERM"]);
        wait_until("it starts again", || {
            let mut start = cluster
                .project
                .command(&["dev", "start", name, "--data", "d"]);
            start.env("DAGMAR_LEVEL", TEST_LEVEL.to_string());
            (RunningCommand::start(start).wait().code == Some(0)).then_some(())
        });
        cluster.wait_for_voters(&first);
        let run = cluster.dagmar(&["run", "--run-id", name], &first);
        assert_eq!(run.code, Some(0), "{run:?}");
    }

    wait_until("the new version leads with its rules", || {
        (cluster.dagmar(&["run", "new.yaml"], &first).code == Some(0)).then_some(())
    });
}

#[test]
fn a_restarted_follower_is_not_recorded_as_a_leader() {
    let cluster = DevCluster::with("steps: {a: {type: stub}}");
    cluster.dev(&["kill", "coordinator-3"]);
    cluster.dev(&["start", "coordinator-3"]);

    let manifest = cluster.project.read("d/cluster.json");
    assert_eq!(manifest.matches("\"leads\": true").count(), 1, "{manifest}");
}

#[test]
fn a_startup_error_ends_a_coordinator_that_waits_for_its_cluster() {
    let project = TestProject::with(WAITING_PIPELINE);
    let init = project.dagmar(&["coordinator", "init", "--data", "c"]);
    assert_eq!(init.code, Some(0), "{init:?}");
    project.write("c/certificate.pem", "malformed");
    fs::create_dir(project.path("store")).expect("the directory is writable");
    let store = format!("file://{}", project.path("store").display());
    let listen = free_address();
    let members = format!("{listen},{},{}", free_address(), free_address());

    let arguments = ["coordinator", "--data", "c", "--listen", &listen];
    let mut coordinator =
        project.start(&[&arguments[..], &["--members", &members, "--store", &store]].concat());
    wait_until("it has ended", || coordinator.has_exited().then_some(()));
}
