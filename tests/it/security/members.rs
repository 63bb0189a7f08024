//! Members have the names and the roles that admins give them.

use std::fs::File;

use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;
use serde_json::{Value as Json, json};

use crate::cluster::stalled_clients::{GrpcClient, with_token};
use crate::support::cluster::{Cluster, IDLE_PIPELINE};
use crate::support::project::{CommandOutput, RunningCommand, wait_until};

/// Runs a command with the local token.
pub fn as_owner(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.dagmar(&Vec::from_iter(line.split_whitespace()))
}

#[track_caller]
pub fn succeed(cluster: &Cluster, line: &str) -> String {
    stdout(as_owner(cluster, line))
}

#[track_caller]
fn stdout(output: CommandOutput) -> String {
    assert_eq!(output.code, Some(0), "{output:?}");
    output.out
}

#[track_caller]
pub fn assert_refused(output: CommandOutput, reason: &str) {
    assert!(
        output.code != Some(0) && output.err.contains(reason),
        "{output:?}"
    );
}

/// Runs a command as a user who has contexts, and who claims to be somebody else.
fn as_user(cluster: &Cluster, line: &str) -> CommandOutput {
    let mut command = cluster
        .project
        .command(&Vec::from_iter(line.split_whitespace()));
    command
        .env("XDG_CONFIG_HOME", cluster.project.path(".home"))
        .env("USER", "somebody");
    RunningCommand::start(command).wait()
}

fn redeem(cluster: &Cluster, context: &str) -> CommandOutput {
    as_user(
        cluster,
        &format!(
            "context add {context} {} --token-file .join",
            cluster.address
        ),
    )
}

/// Creates a member, and a context of the same name.
fn join(cluster: &Cluster, name: &str, role: &str) {
    let token = succeed(
        cluster,
        &format!("token create {role} --name {name} --quiet"),
    );
    cluster.project.write(".join", &token);
    assert!(stdout(redeem(cluster, name)).contains(&format!("as {name} (")));
}

fn parse(text: &str) -> Vec<Json> {
    serde_json::from_str(text).unwrap()
}

#[test]
fn actions_are_recorded_under_the_authenticated_name() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    join(&cluster, "anna", "submitter");
    for (on, name) in [
        ("anna", "anna"),
        (&cluster.address, dagmar_daemon::user::name()),
    ] {
        for (action, verb) in [
            ("pause", "paused"),
            ("cancel", "cancelled"),
            ("approve", "approved"),
        ] {
            let run = format!("{action}-{name}");
            succeed(&cluster, &format!("run --detach --run-id {run}"));
            stdout(as_user(&cluster, &format!("{action} {run} --on {on}")));
            wait_until(verb, || {
                as_owner(&cluster, &format!("show {run}"))
                    .out
                    .find(&format!("{verb} by {name}"))
            });
        }
    }
}

#[test]
fn roles_and_revocations_apply_to_existing_credentials_and_survive_a_restart() {
    let mut cluster = Cluster::with(IDLE_PIPELINE);
    join(&cluster, "anna", "viewer --uses 5");
    assert_refused(
        as_user(&cluster, "pool set db 1 --on anna"),
        "anna needs the role operator",
    );

    succeed(&cluster, "member set anna operator");
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    stdout(as_user(&cluster, "pool set db 1 --on anna"));
    succeed(&cluster, "token revoke anna");
    assert_refused(as_user(&cluster, "ls --on anna"), "you were removed");
    assert_refused(redeem(&cluster, "again"), "you were removed");

    let denied = parse(&succeed(&cluster, "cluster audit --outcome denied -o json"));
    assert!(
        denied.iter().any(|record| record["method"] == "Join"),
        "{denied:?}"
    );
    assert!(
        denied.iter().all(|record| record["caller"] == "anna"),
        "{denied:?}"
    );

    succeed(&cluster, "member rm anna");
    succeed(&cluster, "token create viewer --name anna");
    assert_refused(
        as_user(&cluster, "ls --on anna"),
        "no longer knows your credentials",
    );
}

#[test]
fn the_admin_of_a_namespace_sees_only_its_members_and_runs() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    succeed(&cluster, "namespace create ml");
    succeed(&cluster, "run --detach --run-id r");
    join(&cluster, "lead", "admin --namespace ml");
    let grpc = GrpcClient::new(&cluster.address);
    let live_runs = |member: &str| {
        let token = succeed(
            &cluster,
            &format!("token create viewer --quiet --for {member}"),
        );
        let mut service = ClusterServiceClient::new(with_token(&grpc.connect(), token.trim()));
        grpc.block_on(service.get_status(v1::GetStatusRequest {}))
            .unwrap()
            .get_ref()
            .live_run_count
    };

    assert_eq!(["stranger", "viewer --namespace ml"].map(live_runs), [1, 0]);
    succeed(
        &cluster,
        "token create submitter --for shared --namespace ml --namespace default",
    );
    let lead = |line: &str| as_user(&cluster, &format!("{line} --on lead"));
    assert_eq!(
        parse(&stdout(lead("ls -o json"))).len(),
        0,
        "the context is in ml"
    );

    let members = parse(&stdout(lead("member ls -o json")));
    assert_eq!(
        Json::from_iter(members.iter().map(|member| member["name"].clone())),
        json!(["lead", "shared", "viewer"])
    );
    assert_eq!(
        members[1]["roles"],
        json!([{"role": "submitter", "namespace": "ml"}])
    );
    assert!(!stdout(lead("token ls")).contains("shared"));
    assert_refused(
        lead("token create admin --name boss"),
        "admin in the whole cluster",
    );

    stdout(lead("token create admin --name deputy --namespace ml"));
    succeed(&cluster, "token revoke stranger");
    succeed(&cluster, "token revoke deputy");
    let revocations = parse(&stdout(lead("cluster audit --method Revoke -o json")));
    assert_eq!(
        Vec::from_iter(revocations.iter().map(|record| &record["details"]["name"])),
        ["deputy"]
    );
    assert_refused(
        as_owner(&cluster, "member set lead viewer --namespace typo"),
        "does not exist",
    );
}

#[test]
fn a_fleet_token_bounds_its_workers_and_ends_with_a_revoked_one() {
    let cluster = Cluster::with("steps: {a: {command: 'true', requires: {zone: a}}}");
    let token = succeed(
        &cluster,
        "token create worker --uses 9 --label zone=a --quiet",
    );
    cluster.project.write(".join", &token);
    let start = |name: &str, label: &str| {
        let address = &cluster.address;
        let user = rustix::process::geteuid().as_raw();
        let line = format!(
            "worker --join {address} --token-file .join --task-user {user} --data .{name} \
             --name {name} --label {label}"
        );
        let mut command = cluster
            .project
            .command(&Vec::from_iter(line.split_whitespace()));
        command.stderr(File::create(cluster.project.path(&format!("{name}.log"))).unwrap());
        RunningCommand::start(command)
    };

    let wait_for_log = |name: &str, text: &str| {
        wait_until(text, || {
            cluster.project.read(&format!("{name}.log")).find(text)
        });
    };

    let _liar = start("liar", "zone=b");
    wait_for_log("liar", "does not allow the label zone=b");
    assert!(
        !cluster.project.read("liar.log").contains("name=\"liar\""),
        "it claims to have joined"
    );
    assert!(succeed(&cluster, "cluster audit --method Lease -o json").contains("zone=b"));

    let _workers = ["stolen", "honest"].map(|name| {
        let worker = start(name, "zone=a");
        wait_until("it has joined", || {
            succeed(&cluster, "worker ls").find(name)
        });
        worker
    });
    wait_for_log("honest", "name=\"honest\"");
    succeed(&cluster, "token revoke --worker stolen");
    wait_for_log("stolen", "the worker was removed or revoked");
    start("fresh", "zone=a").wait();
    wait_for_log("fresh", "the token was revoked");
    succeed(&cluster, "run");
}
