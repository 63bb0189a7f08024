//! Disaster recovery: a new cluster from a backup, or from the disk of a surviving coordinator.

use rustix::process::Signal;

use crate::support::dev_cluster::DevCluster;
use crate::support::monitoring::Endpoint;
use crate::support::project::{signal, wait_until};

/// Each step leaves a mark with the name of its run. The second one waits.
const MARKER_STEPS: &str = "
steps:
  one: {command: echo $name one >> $dir/ran}
  two:
    needs: [one]
    command: 'echo $name two >> $dir/ran; until [ -e $dir/go ]; do sleep 0.01; done'
";

/// An at-most-once step, in a run that ends after two approvals.
const AT_MOST_ONCE: &str = "
steps:
  before: {type: approval}
  pay: {needs: [before], idempotent: false, command: echo $DAGMAR_RUN >> $dir/ran}
  after: {needs: [pay], type: approval}
";

#[test]
fn a_backup_file_restores_a_cluster_with_the_same_certificate_authority() {
    let cluster = DevCluster::with(AT_MOST_ONCE);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let (first, _) = cluster.coordinator("coordinator-1");
    let dagmar = |arguments: &[&str]| cluster.dagmar(arguments, &first);
    let retry_until_ok =
        |line: &[&str]| wait_until(line[0], || (dagmar(line).code == Some(0)).then_some(()));
    let run = |id| ["run", "--run-id", id, "-p", &dir_param, "--detach"];
    retry_until_ok(&run("ends"));
    retry_until_ok(&run("stays"));
    retry_until_ok(&["worker", "drain", "worker-1"]);
    let output = dagmar(&["cluster", "backup", "file"]);
    assert_eq!(
        output.out, "backed up all live runs to file\n",
        "{output:?}"
    );

    // The backup knows nothing of this.
    retry_until_ok(&["worker", "drain", "worker-1", "--undo"]);
    retry_until_ok(&run("later"));
    retry_until_ok(&["cancel", "later"]);
    for step in ["stays/before", "ends/before", "ends/after"] {
        retry_until_ok(&["approve", step]);
    }

    let is_stored = |run| {
        cluster
            .project
            .contains("d/store/history", run)
            .then_some(())
    };

    wait_until("two runs are in the store", || {
        is_stored("ends").and(is_stored("later"))
    });
    for name in ["coordinator-1", "coordinator-2", "coordinator-3"].iter() {
        cluster.destroy(name);
    }

    let restore = |data| {
        cluster.project.dagmar(&[
            "coordinator",
            "restore",
            "--take-over",
            "file",
            "--data",
            data,
        ])
    };

    let refused = restore("d/new");
    assert!(
        refused.err.contains("copy your authority.pem"),
        "{refused:?}"
    );

    let output = restore("d/coordinator-1");
    assert!(output.out.contains("with 2 live runs\n"), "{output:?}");
    assert!(
        output
            .out
            .contains("stays is paused: pay has `idempotent: false`"),
        "{output:?}"
    );

    let refused = restore("d/coordinator-1");
    assert!(refused.err.contains("already has a log"), "{refused:?}");
    cluster.dev(&["start", "coordinator-1"]);
    wait_until("the worker is back, and gets no steps", || {
        let is_back = dagmar(&["cluster", "status"])
            .out
            .contains("1 worker ready\n");
        (is_back && dagmar(&["worker", "ls"]).out.contains("draining")).then_some(())
    });
    let output = dagmar(&["cluster", "status"]);
    assert!(output.out.contains("1 run live"), "{output:?}");
    assert_eq!(dagmar(&["wait", "ends"]).code, Some(0));
    assert_ne!(dagmar(&run("later")).code, Some(0), "the name is taken");

    let output = dagmar(&["show", "stays"]);
    assert!(output.out.contains("paused by a restore"), "{output:?}");
}

#[test]
fn runs_are_restored_from_the_store_after_all_disks_are_lost() {
    let cluster = DevCluster::with(MARKER_STEPS);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let (first, _) = cluster.coordinator("coordinator-1");
    let run = |id: &str| {
        let name = format!("name={id}");
        let output = cluster.dagmar(
            &[
                "run", "--run-id", id, "-p", &dir_param, "-p", &name, "--detach",
            ],
            &first,
        );
        assert_eq!(output.code, Some(0), "{output:?}");
    };

    let markers = || cluster.project.read("ran");
    let is_done = |run| {
        cluster
            .dagmar(&["show", run], &first)
            .out
            .contains("✓ done")
            .then_some(())
    };

    cluster.project.write("go", "");
    run("a");
    wait_until("the first run has ended", || is_done("a"));
    cluster.project.remove("go");
    run("b");
    wait_until("its second step runs", || {
        markers().contains("b two").then_some(())
    });

    // A name with `#` is an incomplete file.
    let is_complete = |name: &String| !name.contains('#');
    let backups = || {
        cluster
            .project
            .list("d/store/backups")
            .into_iter()
            .filter(is_complete)
            .max()
    };

    // A backup that is being written may be older than the second step; the one after it is not.
    let back_up = |change: &dyn Fn()| {
        let before = backups();
        change();
        wait_until("there is another backup", || {
            (backups() > before).then_some(())
        });
    };

    back_up(&|| run("c"));
    back_up(&|| assert_eq!(cluster.dagmar(&["pause", "c"], &first).code, Some(0)));
    let all = ["coordinator-1", "coordinator-2", "coordinator-3"];
    for name in all.iter() {
        cluster.destroy(name);
    }

    cluster.project.write("ran", "");
    // If started by mistake, they must not bootstrap an empty cluster, which would overwrite the
    // backups.
    for name in all.iter() {
        cluster.dev(&["start", name]);
    }

    let log = || cluster.project.read("d/coordinator-1.log");
    wait_until("they are warned", || {
        log()
            .contains("contains a backup of another cluster")
            .then_some(())
    });
    Endpoint::of_member(&cluster, "coordinator-1").wait_for(
        r#"dagmar_healthy{daemon="coordinator",check="restore"}"#,
        0.0,
    );
    let store = format!("file://{}", cluster.project.path("d/store").display());
    let restore = [
        "coordinator",
        "restore",
        "--take-over",
        &store,
        "--data",
        "d/coordinator-1",
    ];
    let refused = cluster.project.dagmar(&restore);
    assert!(
        refused
            .err
            .contains("a coordinator is running in this data directory"),
        "{refused:?}"
    );

    for name in all.iter() {
        cluster.destroy(name);
    }
    let output = cluster.project.dagmar(&restore);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        output.out.contains("only changes made after 20"),
        "{output:?}"
    );

    for name in all.iter() {
        cluster.dev(&["start", name]);
    }
    wait_until("the second step runs again", || {
        markers().contains("b two").then_some(())
    });
    cluster.project.write("go", "");
    wait_until("the run has ended", || is_done("b"));
    assert!(!markers().contains("b one"), "a finished step ran again");

    is_done("a").expect("what had ended is still there");
    cluster.wait_for_voters(&first);
}

#[test]
fn a_survivor_can_be_forced_to_continue_without_a_quorum() {
    let cluster = DevCluster::with(MARKER_STEPS);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let (third, pid) = cluster.coordinator("coordinator-3");
    let run = [
        "run", "--run-id", "a", "-p", &dir_param, "-p", "name=a", "--detach",
    ];
    assert_eq!(cluster.dagmar(&run, &third).code, Some(0));

    wait_until("its second step runs", || {
        cluster.project.read("ran").contains("a two").then_some(())
    });
    cluster.wait_for_voters(&third);
    let lost = ["coordinator-1", "coordinator-2"];
    assert_eq!(
        cluster
            .dagmar(&["cluster", "transfer", &third], &third)
            .code,
        Some(0)
    );

    for name in lost.iter() {
        cluster.destroy(name);
    }

    // A call that reaches a leader before it notices that the others are gone does not wait for
    // them.
    let output = cluster.dagmar(&["cluster", "status"], &third);
    assert!(output.err.contains("has no leader"), "{output:?}");
    signal(pid, Signal::KILL);
    wait_until("it is gone", || {
        std::net::TcpStream::connect(&third).is_err().then_some(())
    });
    let recover = ["coordinator", "recover", "--data", "d/coordinator-3"];
    let output = cluster.project.dagmar(&recover);
    assert!(output.err.contains("not yet replicated"), "{output:?}");
    assert_ne!(output.code, Some(0));

    let output = cluster
        .project
        .dagmar(&[&recover[..], &["--force", "--take-over"]].concat());
    assert!(output.out.contains("with 1 live run\n"), "{output:?}");

    cluster.project.write("go", "");
    cluster.dev(&["start", "coordinator-3"]);
    cluster.project.write(
        "locked.yaml",
        "steps: {write: {command: 'true', mutex: table}}",
    );
    let locked = ["run", "locked.yaml", "--run-id", "locked", "--detach"];
    wait_until("it leads", || {
        (cluster.dagmar(&locked, &third).code == Some(0)).then_some(())
    });
    let why = cluster.dagmar(&["why", "locked/write"], &third);
    assert!(
        why.out.contains("a process from before the restore"),
        "{why:?}"
    );

    let is_done = || {
        cluster
            .dagmar(&["show", "a"], &third)
            .out
            .contains("✓ done")
            .then_some(())
    };

    wait_until("the run has ended", is_done);
    assert_eq!(
        cluster.project.read("ran").matches("a one").count(),
        1,
        "a finished step ran again"
    );

    for name in lost.iter() {
        cluster.dev(&["start", name]);
    }
    cluster.wait_for_voters(&third);
}
