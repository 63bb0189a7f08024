//! Three coordinator processes, any one of which may die.

use std::fs;

use dagmar_common::graph::TEST_LEVEL_MUTEX;
use dagmar_common::level::TEST_LEVEL;
use rustix::process::Signal;
use serde_json::Value as Json;

use crate::support::cluster::{Cluster, Settings, WAITS};
use crate::support::dev_cluster::{DevCluster, KEYS};
use crate::support::project::{RunningCommand, TestProject, signal, until};

/// An address on which nothing listens yet.
fn free_address() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("there is a port");
    listener.local_addr().expect("it has an address").to_string()
}

#[test]
fn a_run_and_its_follower_outlive_the_leader() {
    let three = DevCluster::with(WAITS);
    let project = format!("room={}", three.project.path("").display());
    let (leader, _) = three.coordinator("coordinator-1");
    let before = three.dagmar(&["run", "--run-id", "before", "-p", &project, "--detach"], &leader);
    assert_eq!(before.code, Some(0), "{before:?}");
    let ran = || three.project.read("ran").lines().count();
    until("the second step runs", || (ran() == 1).then_some(()));
    three.project.write("go", "");
    until("the first run has ended", || {
        three.dagmar(&["show", "before"], &leader).out.contains("✓ done").then_some(())
    });
    three.project.remove("go");
    // The watching client knows only the leader, and discovers the others.
    let terminal = three.start(&["run", "--run-id", "r", "--logs", "-p", &project], &leader);
    until("the second step runs", || (ran() == 2).then_some(()));
    assert!(three.dev(&["kill", "leader"]).contains("coordinator-1 got KILL"));
    // A call that arrives before the next election waits for it.
    let (other, _) = three.coordinator("coordinator-2");
    let listed = three.dagmar(&["ls"], &other);
    assert_eq!(listed.code, Some(0), "{listed:?}");
    three.project.write("go", "");
    let said = terminal.end();
    assert_eq!(said.code, Some(0), "{said:?}");
    assert_eq!(said.out.matches("said by one").count(), 1, "{said:?}");
    assert_eq!(said.err.matches("a coordinator is gone; the run goes on").count(), 1, "{said:?}");
    assert_eq!(ran(), 2, "each step ran once");
    // A run that ended under the old leader is still there, with its output.
    let shown = three.dagmar(&["show", "before"], &other);
    assert!(shown.out.contains("✓ done"), "{shown:?}");
    assert_eq!(three.dagmar(&["logs", "before/one"], &other).out, "said by one\n");
    three.dev(&["start", "coordinator-1"]);
    three.until_all_voters(&leader);
}

#[test]
fn a_wiped_coordinator_comes_back_as_a_new_member() {
    let three = DevCluster::with("steps: {one: {command: echo said}}");
    let (first, _) = three.coordinator("coordinator-1");
    let (third, _) = three.coordinator("coordinator-3");
    assert_eq!(three.dagmar(&["run", "--run-id", "a"], &third).code, Some(0));
    three.until_all_voters(&first);
    let id = |address: &str| {
        let said = three.dagmar(&["cluster", "members", "-o", "json"], &first);
        let members: Vec<Json> = serde_json::from_str(&said.out).expect("it is JSON");
        let found = members.into_iter().find(|it| it["address"] == address);
        found.expect("it is there")["id"].clone()
    };
    let old = id(&third);
    let is_stored = || three.project.names("d/store/output/a").iter().any(|it| !it.contains('#'));
    until("the output is in the store", || is_stored().then_some(()));
    three.dev(&["kill", "worker-1"]);
    let user = rustix::process::geteuid().as_raw().to_string();
    let worker = ["worker", "--join", &first, "--data", "d/w", "--task-user", &user];
    let token = ["--token-file", "d/coordinator-1/token"];
    let worker = || three.project.start(&[&worker[..], &token].concat());
    let other = worker();
    until("another worker knows all", || three.project.read("d/w/coordinators").find(&third));
    other.signal(Signal::INT);
    other.end();
    // Without its log it must not vote, and ends.
    fs::remove_dir_all(three.project.path("d/coordinator-3/log")).expect("it is ours");
    three.wipe("coordinator-3");
    let log = three.project.read("d/coordinator-3.log");
    assert!(log.contains("was deleted while the coordinator ran"), "{log}");
    three.dev(&["start", "coordinator-3"]);
    until("a new member has the address", || (id(&third) != old).then_some(()));
    three.until_all_voters(&first);
    // With the first one gone, the new disk makes the majority.
    assert_eq!(three.dagmar(&["cluster", "transfer", &third], &first).code, Some(0));
    three.dev(&["kill", "coordinator-1"]);
    let other = worker();
    assert_eq!(three.dagmar(&["run", "--run-id", "b"], &third).code, Some(0));
    let listed = three.dagmar(&["ls"], &third).out;
    assert!(listed.contains("a ") && listed.contains("b "), "{listed}");
    assert_eq!(three.dagmar(&["logs", "a/one"], &third).out, "said\n");
    other.signal(Signal::INT);
    other.end();
    let join = "start there: coordinator join 127.0.0.1:";
    until("the first one is replaced", || {
        three.dagmar(&["cluster", "replace", &first], &third).out.find(join)
    });
}

#[test]
fn a_disk_that_is_lost_while_all_coordinators_restart_is_replaced_too() {
    let three = DevCluster::with("steps: {one: {command: echo said}}");
    let (first, _) = three.coordinator("coordinator-1");
    three.until_all_voters(&first);
    assert_eq!(three.dagmar(&["run", "--run-id", "a"], &first).code, Some(0));
    let all = ["coordinator-1", "coordinator-2", "coordinator-3"];
    all.iter().for_each(|name| signal(three.coordinator(name).1, Signal::KILL));
    three.wipe("coordinator-3");
    all.iter().for_each(|name| _ = three.dev(&["start", name]));
    three.until_all_voters(&first);
    assert!(three.dagmar(&["show", "a"], &first).out.contains("✓ done"));
}

#[test]
fn leadership_transfers_on_request_and_when_the_leader_stops() {
    let three = DevCluster::with("steps: {one: {command: echo said}}");
    let names = ["coordinator-1", "coordinator-2", "coordinator-3"];
    let [first, second, third] = names.map(|name| three.coordinator(name).0);
    three.until_all_voters(&first);
    let leads = |on: &str, address: &str| {
        let said = three.dagmar(&["cluster", "status"], on);
        said.out.contains(&format!("{address} leads; ")).then_some(())
    };
    let said = three.dagmar(&["cluster", "transfer", &second], &third);
    assert_eq!(said.out, format!("{second} leads now\n"), "{said:?}");
    until("all know the new leader", || leads(&first, &second).and(leads(&third, &second)));
    assert!(three.dev(&["kill", "leader", "--signal", "TERM"]).contains("coordinator-2 got TERM"));
    let log = || three.project.read("d/coordinator-2.log");
    until("it has handed over", || log().contains("hands the leadership over").then_some(()));
    assert_eq!(three.dagmar(&["run", "--run-id", "a"], &first).code, Some(0));
    let fourth = free_address();
    let replace = ["cluster", "replace", &second, "--by", &fourth];
    let members = format!("{first},{third},{fourth}");
    let start = format!("coordinator --members {members}");
    until("it is missed, and the command says how to start the new one", || {
        three.dagmar(&replace, &first).err.contains(&start).then_some(())
    });
    three.set_up("d/new");
    // A separate directory simulates a mount that only this host loses.
    fs::create_dir(three.project.path("d/mount")).expect("there is room");
    let store = format!("file://{}", three.project.path("d/mount").display());
    let place = ["join", &first, "--data", "d/new", "--listen", &fourth, "--store", &store];
    // Clients reach it under another name.
    let public = fourth.replace("127.0.0.1", "localhost");
    let advertise = ["--advertise", &public];
    let _new = three.project.start(&[&["coordinator"], &place[..], &advertise].concat());
    let expected = format!("{public} has replaced {second}\n");
    until("it is replaced", || (three.dagmar(&replace, &first).out == expected).then_some(()));
    let said = three.dagmar(&["cluster", "add", &fourth], &first);
    assert_eq!(said.out, format!("{public} is one of 3 coordinators\n"), "{said:?}");
    assert_eq!(three.dagmar(&["cluster", "transfer", &public], &first).code, Some(0));
    three.project.remove("d/mount/dagmar-store");
    until("another one leads", || leads(&first, &first).or(leads(&first, &third)));
    let lacks_store = || three.dagmar(&["cluster", "members"], &first).out.contains("! no store");
    until("the others know why", || lacks_store().then_some(()));
    three.project.write("d/mount/dagmar-store", "");
    until("the store is back", || (!lacks_store()).then_some(()));
    let said = three.dagmar(&["cluster", "add", "10.0.0.9"], &first);
    assert!(said.err.contains(",10.0.0.9 …    on 10.0.0.9"), "{said:?}");
    three.dev(&["kill", "coordinator-3"]);
    until("the others miss the third one", || {
        let said = three.dagmar(&["cluster", "members", "-o", "json"], &first);
        let members: Vec<Json> = serde_json::from_str(&said.out).ok()?;
        members.iter().any(|it| it["reachable"] == false).then_some(())
    });
    let said = three.dagmar(&["cluster", "remove", &public], &first);
    assert!(said.err.contains("1 of 2 coordinators would be left"), "{said:?}");
    three.dev(&["start", "coordinator-3"]);
    // A leader hands over before it is removed.
    let said = three.dagmar(&["cluster", "transfer", &public], &first);
    assert_eq!(said.out, format!("{public} leads now\n"), "{said:?}");
    let removed = format!("{public} is removed\n");
    until("the others have heard of the third one", || {
        (three.dagmar(&["cluster", "remove", &public], &first).out == removed).then_some(())
    });
    until("two are left", || {
        let said = three.dagmar(&["cluster", "members"], &third);
        (said.out.lines().count() == 3 && !said.out.contains(&second)).then_some(())
    });
}

#[test]
fn one_coordinator_grows_to_three_and_its_runs_continue() {
    let project = TestProject::with("steps: {one: {command: cat data}}");
    project.write("data", "from the project\n");
    let (address, settings) = ("127.0.0.1:0".to_owned(), Settings::default());
    let mut cluster = Cluster { project, address, coordinator: None, worker: None, settings };
    cluster.start_coordinator();
    // Without a worker, the only copies of its files are those of the coordinator.
    let said = cluster.dagmar(&["run", "--run-id", "a", "--detach"]);
    assert_eq!(said.code, Some(0), "{said:?}");
    let mut alone = cluster.coordinator.take().expect("it runs");
    alone.signal(Signal::TERM);
    until("it has ended", || alone.has_ended().then_some(()));
    let listen = [cluster.address.clone(), free_address(), free_address()];
    let (members, homes) = (listen.join(","), ["c", "c2", "c3"]);
    let store = format!("file://{}", cluster.project.path("store").display());
    fs::create_dir(cluster.project.path("store")).expect("there is room");
    let start = |(home, listen): (&str, &String)| {
        fs::create_dir_all(cluster.project.path(home)).expect("there is room");
        for name in KEYS[..2].iter().filter(|_| home != "c") {
            let (from, to) = (format!("c/{name}"), format!("{home}/{name}"));
            fs::copy(cluster.project.path(&from), cluster.project.path(&to)).expect("it is there");
        }
        let place = ["coordinator", "--data", home, "--listen", listen];
        cluster.project.start(&[&place[..], &["--members", &members, "--store", &store]].concat())
    };
    let _three: Vec<_> = homes.into_iter().zip(&listen).map(start).collect();
    until("three coordinators have a vote", || {
        let said = cluster.dagmar(&["cluster", "members"]);
        (said.out.matches("✓ ready").count() == 3 && !said.out.contains("learner")).then_some(())
    });
    let _worker = cluster.worker(&["--data", "w"]);
    let said = cluster.dagmar(&["wait", "a"]);
    assert_eq!(said.code, Some(0), "{said:?}");
    assert_eq!(cluster.dagmar(&["logs", "a/one"]).out, "from the project\n");
    assert!(cluster.dagmar(&["cluster", "members"]).out.contains("00000001"));
    // The worker's token is valid only at the first coordinator.
    assert_eq!(cluster.dagmar(&["cluster", "transfer", &listen[1]]).code, Some(0));
    let pipeline = "steps: {one: {command: cat data}, two: {type: approval}}";
    cluster.project.write("live.yaml", pipeline);
    assert_eq!(cluster.dagmar(&["run", "live.yaml", "--run-id", "b", "--detach"]).code, Some(0));
    until("the leader has the output", || cluster.dagmar(&["logs", "b/one"]).out.find("project"));
}

/// `DAGMAR_LEVEL` makes a coordinator behave like the next release.
#[test]
fn coordinators_support_a_rolling_upgrade() {
    let three = DevCluster { project: TestProject::with("steps: {one: {command: echo said}}") };
    let new = format!("steps: {{one: {{command: echo said, mutex: {TEST_LEVEL_MUTEX}}}}}");
    three.project.write("new.yaml", &new);
    let started = three.project.dagmar(&["dev", "--nodes", "3", "--detach", "--data", "d"]);
    assert_eq!(started.code, Some(0), "{started:?}");
    let names = ["coordinator-1", "coordinator-2", "coordinator-3"];
    let (first, _) = three.coordinator(names[0]);
    three.until_all_voters(&first);
    for name in names {
        let refused = three.dagmar(&["run", "new.yaml"], &first);
        assert!(refused.err.contains("older version, which does not know"), "{refused:?}");
        three.dev(&["kill", name, "--signal", "TERM"]);
        until("it starts again", || {
            let mut start = three.project.command(&["dev", "start", name, "--data", "d"]);
            start.env("DAGMAR_LEVEL", TEST_LEVEL.to_string());
            (RunningCommand::start(start).end().code == Some(0)).then_some(())
        });
        three.until_all_voters(&first);
        let run = three.dagmar(&["run", "--run-id", name], &first);
        assert_eq!(run.code, Some(0), "{run:?}");
    }
    until("the new version leads with its rules", || {
        (three.dagmar(&["run", "new.yaml"], &first).code == Some(0)).then_some(())
    });
}
