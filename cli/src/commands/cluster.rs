//! `dagmar cluster`: the coordinators of a cluster.
//!
//! The coordinators form a Raft group. A new one joins by itself as a learner, which only receives
//! the log, and becomes a voter once it has caught up. So `add` changes nothing: it waits for that
//! promotion, or explains how to start the coordinator.

mod maintenance;

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use dagmar_api::client::Client;
use dagmar_proto::v1::{self, Coordinator};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::formatting::format_count;
use maintenance::MaintenanceArguments;
use serde_json::{Value as Json, json};

use super::audit::{self, AuditArguments};
use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::OutputFormat;
use crate::render::coordinators::{self, id_text, role};
use crate::run_reference::find_by_name_or_id;
use crate::session::{BaseSession, print_json, print_line, print_lines};

/// How long a command waits for a new coordinator to become a voter.
const VOTER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, Args)]
pub struct ClusterArguments {
    #[command(subcommand)]
    pub(crate) action: ClusterAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ClusterAction {
    /// Show the leader and the number of workers, runs and steps
    Status,
    /// List the coordinators
    #[command(visible_alias = "ls")]
    Members {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
        output: OutputFormat,
    },
    /// Transfer leadership to another coordinator
    Transfer {
        /// Address or ID prefix of the coordinator
        to: String,
    },
    /// Wait for a new coordinator to become a voter, or print how to start it
    Add {
        /// Address of the new coordinator (HOST:PORT)
        new: String,
    },
    /// Permanently remove a coordinator
    #[command(visible_alias = "rm")]
    Remove {
        /// Address or ID prefix of the coordinator
        member: String,
    },
    /// Replace a coordinator whose host is permanently lost
    Replace {
        /// Address or ID prefix of the old coordinator
        old: String,
        /// Address of the new coordinator, which must have joined already
        #[arg(long, value_name = "ADDRESS")]
        by: Option<String>,
    },
    /// Stop accepting runs, and wait for the open ones to end
    Maintenance(MaintenanceArguments),
    /// Show who changed what, and who was refused
    Audit(AuditArguments),
    /// Back up all live runs to a file for `coordinator restore`
    Backup {
        /// Backup file to create
        file: PathBuf,
    },
}

pub fn execute(session: &BaseSession, action: &ClusterAction) -> CommandResult {
    let (_, client) = session.connect_or_local()?;
    // A single coordinator without replication lists no members, not even itself.
    let members = client.members()?;

    match action {
        ClusterAction::Status => print_lines(status_lines(&client, &members)?)?,
        ClusterAction::Members { output } => print_members(session, &members, *output)?,
        ClusterAction::Transfer { to } => {
            let member = find_member(&members, to)?;
            let replica_id = member.replica_id;
            client.call(v1::TransferLeadershipRequest { replica_id })?;
            print_line(format!("{} is now the leader", member.address))?;
        }
        ClusterAction::Add { new } => print_line(add(&client, &members, new)?)?,
        ClusterAction::Remove { member } => print_line(remove(&client, &members, member)?)?,
        ClusterAction::Replace { old, by } => {
            print_line(replace(&client, &members, old, by.as_deref())?)?;
        }
        ClusterAction::Maintenance(arguments) => {
            return maintenance::execute(session, &client, arguments);
        }
        ClusterAction::Audit(arguments) => return audit::execute(session, &client, arguments),
        ClusterAction::Backup { file } => {
            back_up(&client, file)?;
            print_line(format!("backed up all live runs to {}", file.display()))?;
        }
    }

    Ok(Exit::Success)
}

fn print_members(
    session: &BaseSession,
    members: &[Coordinator],
    output: OutputFormat,
) -> Result<(), Failure> {
    match output {
        OutputFormat::Json => print_json(&members.iter().map(to_json).collect())?,
        OutputFormat::Table if members.is_empty() => session.hint(
            "this cluster has a single coordinator; to add more, see `dagmar help \
             high-availability`",
        ),
        OutputFormat::Table => print_lines(coordinators::table(members, &session.out))?,
    }
    Ok(())
}

/// Waits until the new coordinator is a voter, and returns the text to print.
fn add(client: &Client, members: &[Coordinator], new: &str) -> Result<String, Error> {
    let new = find_new_member(members, new)?;
    let new = wait_until_voter(client, new)?
        .ok_or_else(|| not_a_voter_error(format!("{} has joined", new.address)))?;
    Ok(format!(
        "{} is now one of {} coordinators",
        new.address,
        members.len()
    ))
}

/// Removes a coordinator, and returns the text to print. A leader first hands over to a voter.
fn remove(client: &Client, members: &[Coordinator], query: &str) -> Result<String, Error> {
    let member = find_member(members, query)?;
    let successor = members
        .iter()
        .find(|other| other.is_voter && other.is_reachable && !other.is_leader);
    if member.is_leader
        && let Some(next) = successor
    {
        let replica_id = next.replica_id;
        client.call(v1::TransferLeadershipRequest { replica_id })?;
    }
    let replica_id = member.replica_id;
    client.call(v1::RemoveCoordinatorRequest { replica_id })?;

    // A coordinator that never answered has no address.
    let name = if member.address.is_empty() {
        query
    } else {
        member.address.as_str()
    };
    Ok(format!("removed {name}"))
}

fn back_up(client: &Client, file: &Path) -> Result<(), Error> {
    let write_error = |error| Error::storage("write", file, &error);
    // Only the owner may read the file, because the parameters of runs may be secret.
    let mut backup = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file)
        .map_err(write_error)?;

    if let Err(error) = client.backup(&mut |data| backup.write_all(data)) {
        // A failed backup must not leave a file that blocks the next one.
        let _ = std::fs::remove_file(file);
        return Err(error);
    }
    backup.sync_all().map_err(write_error)
}

/// Removes the old coordinator, and waits until its replacement is a voter. The replacement is
/// `by`, or else any reachable learner. Returns the text to print.
fn replace(
    client: &Client,
    members: &[Coordinator],
    old: &str,
    by: Option<&str>,
) -> Result<String, Error> {
    let old = find_member(members, old)?;
    if old.is_reachable {
        return Err(
            Error::new(Code::Busy, format!("{} is still running", old.address))
                .with_help("stop that coordinator, then rerun the command"),
        );
    }

    let remaining = members_without(members, old);
    // Resolve `--by` before the removal, which cannot be undone.
    let named = by.map(|by| find_new_member(&remaining, by)).transpose()?;
    let replica_id = old.replica_id;
    client.call(v1::RemoveCoordinatorRequest { replica_id })?;
    let removed = format!("removed {}", old.address);
    let learner = remaining
        .iter()
        .find(|member| !member.is_voter && member.is_reachable);
    if let Some(new) = named.or(learner) {
        let new = wait_until_voter(client, new)?.ok_or_else(|| not_a_voter_error(removed))?;
        return Ok(format!("{} has replaced {}", new.address, old.address));
    }

    Ok(format!("{removed}; {}", describe_remaining(&remaining)))
}

/// Compares ids, because a replacement may have the address of `old`.
fn members_without(members: &[Coordinator], old: &Coordinator) -> Vec<Coordinator> {
    members
        .iter()
        .filter(|member| member.replica_id != old.replica_id)
        .cloned()
        .collect()
}

/// Lists the coordinators after a removal, and explains how to add one if one seems to be missing.
fn describe_remaining(remaining: &[Coordinator]) -> String {
    let addresses: Vec<&str> = remaining.iter().map(|member| &*member.address).collect();
    let message = format!("remaining coordinators: {}", addresses.join(", "));
    // A cluster normally has an odd number of coordinators. So an even number suggests that the
    // replacement has yet to join, and an odd one that it is a voter already.
    if remaining.len().is_multiple_of(2)
        && let Some(Coordinator { peer_address, .. }) =
            remaining.iter().find(|member| member.is_reachable)
    {
        return format!(
            "{message}\ncopy the certificate authority to the new host, then run there: \
             dagmar coordinator join {peer_address} --data DIR --listen ADDRESS --store URL"
        );
    }
    message
}

/// Finds the coordinator `new` among `members`. If it has not joined, the error explains how to
/// start it with them as its peers.
fn find_new_member<'a>(members: &'a [Coordinator], new: &str) -> Result<&'a Coordinator, Error> {
    match find_member(members, new) {
        Err(error) if error.code == Code::NotFound => {}
        found => return found,
    }
    if members.is_empty() {
        let message = "this coordinator is not configured for replication";
        return Err(Error::new(Code::Usage, message)
            .with_detail("start it with --members and --store to add more coordinators")
            .with_help("dagmar help high-availability"));
    }

    let mut peers: Vec<&str> = members.iter().map(|member| &*member.peer_address).collect();
    peers.push(new);
    let help = format!(
        "dagmar coordinator --members {} …    on {new}, with only the cluster's certificate \
         authority in --data",
        peers.join(",")
    );
    Err(Error::new(Code::NotFound, format!("{new} has not joined yet")).with_help(help))
}

/// Waits for the new coordinator to become a voter; None on timeout.
fn wait_until_voter(client: &Client, new: &Coordinator) -> Result<Option<Coordinator>, Error> {
    let started_at = Instant::now();
    loop {
        let voter = client.members()?.into_iter().find(|member| {
            member.replica_id == new.replica_id && member.is_voter && member.is_reachable
        });
        if voter.is_some() || started_at.elapsed() > VOTER_TIMEOUT {
            return Ok(voter);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn not_a_voter_error(progress: String) -> Error {
    Error::new(
        Code::Busy,
        format!("{progress}, but the new coordinator is not a voter yet"),
    )
    .with_detail("it becomes a voter automatically after catching up")
    .with_help("dagmar cluster members")
}

fn status_lines(client: &Client, members: &[Coordinator]) -> Result<Vec<String>, Error> {
    let status = client.call(v1::GetStatusRequest {})?;
    let leader = members.iter().find(|member| member.is_leader);
    let mut lines = vec![format!(
        "cluster {} (dagmar {})",
        status.cluster_id, status.version
    )];
    if let Some(leader) = leader {
        lines.push(format!(
            "{} is the leader; {}",
            leader.address,
            format_reachable(members)
        ));
    }

    let disconnected = match status.disconnected_worker_count {
        0 => String::new(),
        disconnected => format!(", {disconnected} disconnected"),
    };
    lines.push(format!(
        "{} ready{disconnected}",
        format_count(status.ready_worker_count.into(), "worker")
    ));
    let runs = status.live_run_count;
    let steps = status.lease_count;
    lines.push(format!(
        "{} live, {} assigned to workers",
        format_count(runs, "run"),
        format_count(steps, "step")
    ));
    if status.is_in_maintenance {
        lines.push(maintenance::IS_ON.to_owned());
    }
    Ok(lines)
}

/// Counts learners separately: until they vote, they do not help the cluster to survive a failure.
fn format_reachable(members: &[Coordinator]) -> String {
    let (voters, learners): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.is_voter);
    let reachable = voters.iter().filter(|member| member.is_reachable).count();
    let joining = match learners.len() {
        0 => String::new(),
        count => format!(", and {count} not voting yet"),
    };
    format!(
        "{reachable} of {} coordinators reachable{joining}",
        voters.len()
    )
}

/// Finds a coordinator by its address or an id prefix.
fn find_member<'a>(members: &'a [Coordinator], query: &str) -> Result<&'a Coordinator, Error> {
    let has_name = |member: &Coordinator| {
        let host = member.address.rsplit_once(':').map(|(host, _)| host);
        member.address == query || member.peer_address == query || host == Some(query)
    };
    find_by_name_or_id(members, query, has_name, id_text, "coordinators match")?.ok_or_else(|| {
        Error::new(
            Code::NotFound,
            format!("coordinator {} not found", sanitize(query)),
        )
        .with_help("dagmar cluster members")
    })
}

fn to_json(member: &Coordinator) -> Json {
    json!({
        "address": member.address,
        "peer_address": member.peer_address,
        "id": id_text(member),
        "role": role(member),
        "reachable": member.is_reachable,
        "store_fault": member.store_error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learner_does_not_count_as_a_reachable_coordinator() {
        let member = |is_voter, is_reachable| Coordinator {
            is_voter,
            is_reachable,
            ..Default::default()
        };

        let with_third = |third| format_reachable(&[member(true, true), member(true, true), third]);
        assert_eq!(
            with_third(member(true, false)),
            "2 of 3 coordinators reachable"
        );
        assert_eq!(
            with_third(member(false, true)),
            "2 of 2 coordinators reachable, and 1 not voting yet"
        );
    }

    #[test]
    fn a_coordinator_is_named_by_its_address_or_its_id() {
        let member = |address: &str, id: u64| Coordinator {
            address: address.to_owned(),
            replica_id: id << 48,
            ..Coordinator::default()
        };

        let members = [
            member("c1:7420", 1),
            member("c2:7420", 2),
            member("c2:7420", 3),
        ];
        let found = |query| find_member(&members, query).map(|member| member.replica_id >> 48);
        assert_eq!(
            (found("c1"), found("c1:7420"), found("0003")),
            (Ok(1), Ok(1), Ok(3))
        );
        assert_eq!(found("c4").map_err(|error| error.code), Err(Code::NotFound));

        let several = found("c2").expect_err("there are two").report();
        assert!(several.contains("00020000, 00030000"), "{several}");
    }

    #[test]
    fn a_coordinator_is_not_its_own_replacement() {
        let member = |address: &str, replica_id| Coordinator {
            address: address.to_owned(),
            replica_id,
            ..Coordinator::default()
        };
        let replacement = |members: &[Coordinator]| {
            let remaining = members_without(members, &members[0]);
            find_new_member(&remaining, "c1")
                .map(|new| new.replica_id)
                .map_err(|error| error.code)
        };

        let members = [
            member("c1:7420", 1),
            member("c2:7420", 2),
            member("c1:7420", 3),
        ];
        assert_eq!(replacement(&members[..2]), Err(Code::NotFound));
        assert_eq!(replacement(&members), Ok(3));
    }
}
