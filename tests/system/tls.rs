//! Clusters across machines: who is admitted, who is rejected, and with which message.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use dagmar_access::auth::authority::CertificateAuthority;
use dagmar_api::client::connection::MemberCertificate;
use dagmar_daemon::clock;
use dagmar_state_machine::members::NewToken;
use dagmar_types::member::TokenId;
use dagmar_types::role::Role;
use dagmar_types::time::WallTime;

use crate::support::assertions::assert_fails_with;
use crate::support::project::{CommandOutput, RunningCommand, TestProject, poll_until, wait_until};
use crate::tools::hosts::{FIRST, Hosts};
use crate::tools::require;

const PIPELINE: &str = "steps:\n  greet: {command: 'echo hello from afar'}\n";

/// A coordinator on the first of two machines, in the directory `c` of the project.
struct Cluster {
    // Dropped before its network.
    project: TestProject,
    hosts: Hosts,
}

impl Cluster {
    fn start() -> Cluster {
        let hosts = Hosts::new();
        let cluster = Cluster {
            project: TestProject::with(PIPELINE),
            hosts,
        };
        cluster.start_coordinator();
        cluster
    }

    fn start_coordinator(&self) -> RunningCommand {
        let line = "dagmar coordinator --data c --listen 0.0.0.0:7420";
        let coordinator = self.hosts.start(&self.project, 0, line);
        wait_until("the coordinator answers", || {
            let output = self.on_coordinator_host("dagmar ls --on 127.0.0.1 --token-file c/token");
            (output.code == Some(0)).then_some(())
        });
        coordinator
    }

    /// Runs a line on the coordinator's machine.
    fn on_coordinator_host(&self, line: &str) -> CommandOutput {
        self.hosts.run(&self.project, 0, line)
    }

    /// Runs a line on the other machine.
    fn on_other_host(&self, line: &str) -> CommandOutput {
        self.hosts.run(&self.project, 1, line)
    }

    /// The command line that joins the cluster with this role.
    fn join_command(&self, role: &str) -> String {
        let name = if role == "worker" { "" } else { "--name anna" };
        let output = self.on_coordinator_host(&format!(
            "dagmar token create {role} {name} --token-file c/token"
        ));
        assert_eq!(output.code, Some(0), "{output:?}");
        assert!(
            output
                .err
                .contains("within the next hour; it can be used once"),
            "{output:?}"
        );
        output.out.trim().to_owned()
    }

    /// Starts a worker on the other machine, with the directory `w`.
    fn start_worker(&self) -> RunningCommand {
        let line = self.join_command("worker");
        self.hosts
            .start(&self.project, 1, &format!("{line} --data w"))
    }
}

#[test]
fn a_remote_worker_and_user_join_with_one_command_each() {
    let cluster = Cluster::start();
    let _worker = cluster.start_worker();
    let line = cluster.join_command("submitter");
    assert!(
        line.contains(&format!("dagmar context add cluster {FIRST}:7420")),
        "{line}"
    );

    let joined = cluster.on_other_host(&line);
    assert_eq!(joined.code, Some(0), "{joined:?}");
    assert!(joined.out.contains("submitter"), "{joined:?}");

    let result = cluster.on_other_host("dagmar run --on cluster --run-id r --logs");
    assert_eq!(result.code, Some(0), "{result:?}");
    assert!(result.out.contains("hello from afar"), "{result:?}");

    // The address is enough, too, and the certificate is found by it.
    assert!(
        cluster
            .on_other_host(&format!("dagmar ls --on {FIRST}"))
            .out
            .contains("✓ done")
    );
    assert!(
        cluster
            .on_other_host("dagmar context ls")
            .out
            .contains("cluster")
    );
    assert_fails_with(
        || cluster.on_other_host(&line),
        "the token has already been used",
        "dagmar token create",
    );
}

#[test]
fn clients_without_a_certificate_are_rejected() {
    let cluster = Cluster::start();
    let ls = format!("dagmar ls --on {FIRST}");
    assert_fails_with(
        || cluster.on_other_host(&ls),
        "no certificate found for 10.77.0.1:7420",
        "dagmar token create",
    );

    // The token of the coordinator's machine is of no use elsewhere.
    let stolen = format!("{ls} --token-file c/token");
    assert_fails_with(
        || cluster.on_other_host(&stolen),
        "no certificate found",
        "dagmar token create",
    );

    // A plaintext request gets only an error message.
    let plain = "exec 3<>/dev/tcp/10.77.0.1/7420; echo GET / >&3; cat <&3";
    let plain = cluster.on_other_host(&format!("bash -c '{plain}'"));
    assert!(plain.out.contains("This port requires TLS"), "{plain:?}");
}

/// Gives the user on the other machine a certificate as if it had been signed at `signed_at`.
fn reissue_certificate(cluster: &Cluster, signed_at: impl Fn(WallTime) -> WallTime) -> PathBuf {
    let path = cluster.project.path("home-1/dagmar/contexts/cluster.pem");
    let authority =
        CertificateAuthority::open(&cluster.project.path("c")).expect("the cluster has one");
    let current = MemberCertificate::read(&path).expect("the person has joined");
    let member = current.claims.member.clone().expect("a member");
    let request = current.signing_request().expect("the key is there");
    let signed = authority.sign(&request, &member, signed_at(clock::wall()));
    let signed = signed.expect("the authority signs");
    let addresses = current.addresses.clone().expect("the file has it");
    current
        .replace(&path, &addresses, &(signed + authority.pem()))
        .expect("the file is writable");
    path
}

#[test]
fn a_certificate_is_renewed_in_time_or_refused_with_a_message() {
    const DAY: i64 = 24 * 3_600 * 1_000_000;
    let cluster = Cluster::start();
    assert_eq!(
        cluster.on_other_host(&cluster.join_command("viewer")).code,
        Some(0)
    );

    let ls = || cluster.on_other_host("dagmar ls --on cluster");
    let path = reissue_certificate(&cluster, |now| WallTime(now.0 - 40 * DAY));
    let valid_from = || {
        MemberCertificate::read(&path)
            .expect("the file is whole")
            .claims
            .not_before
    };

    let before = valid_from();
    assert_eq!(ls().code, Some(0));
    assert!(
        valid_from().0 > before.0 + 39 * DAY,
        "renewed after a month"
    );

    reissue_certificate(&cluster, |now| WallTime(now.0 - 400 * DAY));
    assert_fails_with(ls, "the certificate expired at", "dagmar token create");
    reissue_certificate(&cluster, |now| WallTime(now.0 + DAY));

    // The clock of the coordinator was ahead when it signed, or has gone back since.
    assert_eq!(ls().code, Some(0));
}

#[test]
fn a_revoked_member_is_disconnected_and_can_rejoin() {
    let cluster = Cluster::start();
    let join = || cluster.on_other_host(&cluster.join_command("submitter"));
    assert_eq!(join().code, Some(0));

    // Without a worker the run waits for ever.
    let result = cluster.on_other_host("dagmar run --on cluster --run-id r --detach");
    assert_eq!(result.code, Some(0), "{result:?}");
    let mut follower = cluster
        .hosts
        .start(&cluster.project, 1, "dagmar logs -f r --on cluster");
    std::thread::sleep(Duration::from_millis(500));
    assert!(!follower.has_exited(), "{:?}", follower.wait());

    let removed = cluster.on_coordinator_host("dagmar token revoke anna --token-file c/token");
    assert_eq!(removed.code, Some(0), "{removed:?}");
    let revoked_at = Instant::now();
    follower.wait();
    assert!(
        revoked_at.elapsed() < Duration::from_secs(6),
        "{:?}",
        revoked_at.elapsed()
    );

    let ls = || cluster.on_other_host("dagmar ls --on cluster");
    assert_fails_with(
        ls,
        "you were removed from this cluster",
        "dagmar token create",
    );

    cluster.on_coordinator_host("dagmar member rm anna --token-file c/token");
    assert_eq!(join().code, Some(0));
    assert_eq!(ls().code, Some(0), "{:?}", ls());
}

#[test]
fn a_removed_worker_rejoins_with_a_new_token() {
    let cluster = Cluster::start();
    let viewer_command = cluster.join_command("viewer");
    let token = viewer_command
        .split_whitespace()
        .find(|word| word.starts_with("dagmar1."));
    let token = token.expect("the line has a token").trim_matches('\'');
    let line = format!("echo {token} | dagmar worker --join {FIRST}:7420 --data w --token-file -");
    assert_fails_with(
        || cluster.on_other_host(&line),
        "the token is not a worker token",
        "dagmar token create worker",
    );

    let worker = cluster.start_worker();
    let assert_runs = |run: &str| {
        let line = format!("dagmar run --on 127.0.0.1 --token-file c/token --run-id {run}");
        assert_eq!(cluster.on_coordinator_host(&line).code, Some(0));
    };
    assert_runs("before");

    let workers = "dagmar worker ls -o json --on 127.0.0.1 --token-file c/token";
    let workers: serde_json::Value =
        serde_json::from_str(&cluster.on_coordinator_host(workers).out).expect("it is JSON");
    let id = workers[0]["id"].as_str().expect("there is one");
    let remove = format!("dagmar worker remove {id} --on 127.0.0.1 --token-file c/token");
    assert_eq!(cluster.on_coordinator_host(&remove).code, Some(0));

    worker.signal(rustix::process::Signal::INT);
    worker.wait();
    let _worker = cluster.start_worker();
    assert_runs("after");
}

#[test]
fn a_wrong_address_and_a_foreign_token_get_clear_errors() {
    let cluster = Cluster::start();
    let line = cluster.join_command("viewer");
    let unreachable = line.replace(FIRST, "10.77.0.99");
    assert_fails_with(
        || cluster.on_other_host(&unreachable),
        "cannot connect to a coordinator at 10.77.0.99:7420",
        "check the address",
    );

    let wrong = line.replace(":7420", ":7421");
    assert_fails_with(
        || cluster.on_other_host(&wrong),
        "cannot connect to a coordinator at 10.77.0.1:7421",
        "check the address",
    );

    let other = CertificateAuthority::open(&cluster.project.path("")).expect("another cluster");
    let until = WallTime(clock::wall().0 + 60_000_000);
    let token = other.issue_join_token(
        Role::Viewer,
        NewToken {
            id: TokenId(1),
            expires_at: until,
        },
    );
    let foreign = format!("echo {token} | dagmar context add other {FIRST} --token-file -");
    assert_fails_with(
        || cluster.on_other_host(&foreign),
        "belongs to another cluster",
        "dagmar token create",
    );
    assert_eq!(
        cluster.on_other_host(&line).code,
        Some(0),
        "the secret of the first token went nowhere"
    );
}

#[test]
fn a_flood_of_partial_requests_does_not_starve_others() {
    let cluster = Cluster::start();
    let flood = "python3 -c \"
import socket, time
flood = [socket.create_connection(('10.77.0.1', 7420)) for _ in range(600)]
for one in flood:
    try: one.send(b'\\x16\\x03\\x01')
    except OSError: pass
print('there', flush=True)
time.sleep(60)\"";
    let _flood = cluster.hosts.start(&cluster.project, 1, flood);
    for _ in 0..20 {
        let output = cluster.on_coordinator_host("dagmar ls --on 127.0.0.1 --token-file c/token");
        assert_eq!(output.code, Some(0), "{output:?}");
    }
}

/// Writes more than the link can carry, and runs for longer than it may without heartbeats.
const NOISY_EXCLUSIVE_STEP: &str = r#"
parameters: {marks: {type: text}}
steps:
  noisy:
    exclusive: true
    command: |
      echo start >> "$marks"
      head -c 4000000 /dev/urandom | base64
      sleep 35
      echo end >> "$marks"
"#;

#[test]
fn logs_on_a_slow_link_do_not_hold_up_heartbeats() {
    let cluster = Cluster::start();
    let project = &cluster.project;
    let throttled = cluster.on_coordinator_host(
        "ip link set lo mtu 1500 && \
         tc qdisc add dev lo root tbf rate 500kbit burst 16k latency 300ms",
    );
    require(throttled.code == Some(0), "a kernel with the tbf queue");
    let line = format!(
        "{} --data w --task-user root",
        cluster.join_command("worker")
    );
    let _worker = cluster.hosts.start(project, 0, &line);

    std::fs::create_dir(project.path("noisy")).expect("the directory is writable");
    project.write("noisy/pipeline.yaml", NOISY_EXCLUSIVE_STEP);
    let submitted = cluster.on_coordinator_host(
        "cd noisy && \
         dagmar run --detach --on 127.0.0.1 --token-file ../c/token -p marks=$PWD/../marks",
    );
    assert_eq!(submitted.code, Some(0), "{submitted:?}");

    let marks = poll_until(
        "the step ends or restarts",
        Duration::from_secs(120),
        || {
            let marks = project.read("marks");
            (marks.lines().count() > 1).then_some(marks)
        },
    );
    assert_eq!(marks, "start\nend\n");
}
