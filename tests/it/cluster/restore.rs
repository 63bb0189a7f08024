//! Disaster recovery: a new cluster from a backup, or from the disk of a surviving coordinator.

use rustix::process::Signal;

use crate::support::dev_cluster::DevCluster;
use crate::support::project::{signal, until};

/// Each step leaves a mark with the name of its run. The second one waits.
const MARKS: &str = "
steps:
  one: {command: echo $name one >> $room/ran}
  two:
    needs: [one]
    command: 'echo $name two >> $room/ran; until [ -e $room/go ]; do sleep 0.01; done'
";

/// An at-most-once step, in a run that ends after two approvals.
const PAYS: &str = "
steps:
  before: {type: approval}
  pay: {needs: [before], idempotent: false, command: echo $DAGMAR_RUN >> $room/ran}
  after: {needs: [pay], type: approval}
";

#[test]
fn a_backup_file_restores_a_cluster_with_the_same_certificate_authority() {
    let three = DevCluster::with(PAYS);
    let project = format!("room={}", three.project.path("").display());
    let (first, _) = three.coordinator("coordinator-1");
    let dagmar = |arguments: &[&str]| three.dagmar(arguments, &first);
    let done = |line: &[&str]| until(line[0], || (dagmar(line).code == Some(0)).then_some(()));
    let run = |id| ["run", "--run-id", id, "-p", &project, "--detach"];
    done(&run("ends"));
    done(&run("stays"));
    done(&["worker", "drain", "worker-1"]);
    let said = dagmar(&["cluster", "backup", "file"]);
    assert_eq!(said.out, "all live runs are in file\n", "{said:?}");
    // The backup knows nothing of this.
    done(&["worker", "drain", "worker-1", "--undo"]);
    done(&run("later"));
    done(&["cancel", "later"]);
    for step in ["stays/before", "ends/before", "ends/after"] {
        done(&["approve", step]);
    }
    let ended = |run| three.project.names("d/store/ended").into_iter().find(|it| it.ends_with(run));
    until("two runs are in the store", || ended("-ends").and(ended("-later")));
    ["coordinator-1", "coordinator-2", "coordinator-3"].iter().for_each(|it| three.destroy(it));
    let restore = |data| three.project.dagmar(&["coordinator", "restore", "file", "--data", data]);
    let refused = restore("d/new");
    assert!(refused.err.contains("copy your authority.pem"), "{refused:?}");
    let said = restore("d/coordinator-1");
    assert!(said.out.contains("with 2 live runs\n"), "{said:?}");
    assert!(said.out.contains("stays is paused: pay may have run"), "{said:?}");
    let refused = restore("d/coordinator-1");
    assert!(refused.err.contains("has a log already"), "{refused:?}");
    three.dev(&["start", "coordinator-1"]);
    until("the worker is back, and gets no steps", || {
        let is_back = dagmar(&["cluster", "status"]).out.contains("1 worker ready\n");
        (is_back && dagmar(&["worker", "ls"]).out.contains("draining")).then_some(())
    });
    let said = dagmar(&["cluster", "status"]);
    assert!(said.out.contains("1 run live"), "{said:?}");
    assert_eq!(dagmar(&["wait", "ends"]).code, Some(0));
    assert_ne!(dagmar(&run("later")).code, Some(0), "the name is taken");
    let said = dagmar(&["show", "stays"]);
    assert!(said.out.contains("paused by a restore"), "{said:?}");
}

#[test]
fn runs_are_restored_from_the_store_after_all_disks_are_lost() {
    let three = DevCluster::with(MARKS);
    let project = format!("room={}", three.project.path("").display());
    let (first, _) = three.coordinator("coordinator-1");
    let run = |id: &str| {
        let name = format!("name={id}");
        let said =
            three.dagmar(&["run", "--run-id", id, "-p", &project, "-p", &name, "--detach"], &first);
        assert_eq!(said.code, Some(0), "{said:?}");
    };
    let ran = || three.project.read("ran");
    let is_done = |run| three.dagmar(&["show", run], &first).out.contains("✓ done").then_some(());
    three.project.write("go", "");
    run("a");
    until("the first run has ended", || is_done("a"));
    three.project.remove("go");
    run("b");
    until("its second step runs", || ran().contains("b two").then_some(()));
    // A name with `#` is an incomplete file.
    let is_whole = |name: &String| !name.contains('#');
    let backups = || three.project.names("d/store/backups").into_iter().filter(is_whole).max();
    let before = backups();
    // Any change triggers another backup.
    run("c");
    until("there is a backup", || (backups() > before).then_some(()));
    let all = ["coordinator-1", "coordinator-2", "coordinator-3"];
    all.iter().for_each(|name| three.destroy(name));
    three.project.write("ran", "");
    // If started by mistake, they must not bootstrap an empty cluster, which would overwrite the
    // backups.
    all.iter().for_each(|name| _ = three.dev(&["start", name]));
    let log = || three.project.read("d/coordinator-1.log");
    until("they are warned", || log().contains("has a backup of another cluster").then_some(()));
    all.iter().for_each(|name| three.destroy(name));
    let store = format!("file://{}", three.project.path("d/store").display());
    let restore = ["coordinator", "restore", &store, "--data", "d/coordinator-1"];
    let said = three.project.dagmar(&restore);
    assert_eq!(said.code, Some(0), "{said:?}");
    assert!(said.out.contains("lost is only what happened after 20"), "{said:?}");
    all.iter().for_each(|name| _ = three.dev(&["start", name]));
    until("the second step runs again", || ran().contains("b two").then_some(()));
    three.project.write("go", "");
    until("the run has ended", || is_done("b"));
    assert!(!ran().contains("b one"), "a finished step ran again");
    is_done("a").expect("what had ended is still there");
    three.until_all_voters(&first);
}

#[test]
fn a_survivor_can_be_forced_to_continue_without_a_quorum() {
    let three = DevCluster::with(MARKS);
    let project = format!("room={}", three.project.path("").display());
    let (third, pid) = three.coordinator("coordinator-3");
    let run = ["run", "--run-id", "a", "-p", &project, "-p", "name=a", "--detach"];
    assert_eq!(three.dagmar(&run, &third).code, Some(0));
    until("its second step runs", || three.project.read("ran").contains("a two").then_some(()));
    three.until_all_voters(&third);
    let lost = ["coordinator-1", "coordinator-2"];
    assert_eq!(three.dagmar(&["cluster", "transfer", &third], &third).code, Some(0));
    lost.iter().for_each(|name| three.destroy(name));
    // A call that reaches a leader before it notices that the others are gone does not wait for
    // them.
    let said = three.dagmar(&["cluster", "status"], &third);
    assert!(said.err.contains("have no leader"), "{said:?}");
    signal(pid, Signal::KILL);
    until("it is gone", || std::net::TcpStream::connect(&third).is_err().then_some(()));
    let recover = ["coordinator", "recover", "--data", "d/coordinator-3"];
    let said = three.project.dagmar(&recover);
    assert!(said.err.contains("had acknowledged"), "{said:?}");
    assert_ne!(said.code, Some(0));
    let said = three.project.dagmar(&[&recover[..], &["--force"]].concat());
    assert!(said.out.contains("with 1 live run\n"), "{said:?}");
    three.project.write("go", "");
    three.dev(&["start", "coordinator-3"]);
    let is_done = || three.dagmar(&["show", "a"], &third).out.contains("✓ done").then_some(());
    until("the run has ended", is_done);
    assert_eq!(three.project.read("ran").matches("a one").count(), 1, "a finished step ran again");
    lost.iter().for_each(|name| _ = three.dev(&["start", name]));
    three.until_all_voters(&third);
}
