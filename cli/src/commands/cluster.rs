//! `dagmar cluster`: the coordinators of a cluster.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use dagmar_common::error::{Code, Error, shown};
use dagmar_common::record::words::format_count;
use dagmar_proto::v1::Coordinator;
use serde_json::{Value as Json, json};

use crate::exit::Exit;
use crate::failure::Done;
use crate::options::OutputFormat;
use crate::render::coordinators::{self, id_text, role};
use dagmar_client::Client;

use crate::session::Session;
use crate::session::nearest;
use crate::session::stdout;
use clap::Args;
use clap::Subcommand;
use std::path::PathBuf;

/// How long a command waits for a new coordinator to become a voter.
const VOTER_TIMEOUT: Duration = Duration::from_secs(60);
const BETWEEN_LOOKS: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, Args)]
pub struct ClusterArguments {
    #[command(subcommand)]
    pub action: ClusterAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ClusterAction {
    /// Say who leads, and how much there is to do
    Status,
    /// List the coordinators
    #[command(visible_alias = "ls")]
    Members {
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
        output: OutputFormat,
    },
    /// Let another coordinator lead, before you stop the one that does
    Transfer {
        /// Address of the coordinator, or the beginning of its id
        to: String,
    },
    /// Wait for the vote of a new coordinator; if it has not joined yet, say how to start it
    Add {
        /// Address of the new coordinator, HOST:PORT
        new: String,
    },
    /// Remove a coordinator that will not come back
    #[command(visible_alias = "rm")]
    Remove {
        /// Address of the coordinator, or the beginning of its id
        member: String,
    },
    /// Replace a coordinator whose host is gone for good by another one
    Replace {
        /// Address of the old coordinator, or the beginning of its id
        old: String,
        /// Address of the new one; nothing changes until that one has joined
        #[arg(long, value_name = "ADDRESS")]
        by: Option<String>,
    },
    /// Write all live runs to a file, for `coordinator restore`
    Backup {
        /// The new file
        file: PathBuf,
    },
}

/// Uses the coordinator at `on`, or by default the one on this machine.
pub fn perform(
    session: &Session,
    on: Option<&str>,
    token_file: Option<&Path>,
    action: &ClusterAction,
) -> Done {
    let (_, client) = nearest(on, token_file)?;
    let known = client.members()?;
    let mut out = stdout();
    match action {
        ClusterAction::Status => status(&client, &known, &mut out)?,
        ClusterAction::Members { output: OutputFormat::Json } => {
            let all: Vec<Json> = known.iter().map(as_json).collect();
            serde_json::to_writer_pretty(&mut out, &all).map_err(std::io::Error::from)?;
            writeln!(out)?;
        }
        ClusterAction::Members { output: OutputFormat::Table } if known.is_empty() => {
            session.hint("this coordinator is alone: dagmar help coordinator, --members");
        }
        ClusterAction::Members { output: OutputFormat::Table } => {
            for line in coordinators::table(&known, &session.out) {
                writeln!(out, "{line}")?;
            }
        }
        ClusterAction::Transfer { to } => {
            let member = choose(&known, to)?;
            client.transfer(member.replica_id)?;
            writeln!(out, "{} leads now", member.address)?;
        }
        ClusterAction::Add { new } => {
            let new = newcomer(&known, known.iter().collect(), new)?;
            let new = wait_until_voter(&client, new)?
                .ok_or_else(|| no_vote_yet(format!("{} has joined", new.address)))?;
            writeln!(out, "{} is one of {} coordinators", new.address, known.len())?;
        }
        ClusterAction::Remove { member: named } => {
            let member = choose(&known, named)?;
            let may_lead = |it: &&Coordinator| it.is_voter && it.is_reachable && !it.is_leader;
            if let Some(next) = known.iter().find(may_lead).filter(|_| member.is_leader) {
                client.transfer(next.replica_id)?;
            }
            client.remove_coordinator(member.replica_id)?;
            // A coordinator that never answered has no address.
            let name = if member.address.is_empty() { named } else { &member.address };
            writeln!(out, "{name} is removed")?;
        }
        ClusterAction::Replace { old, by } => {
            writeln!(out, "{}", replace(&client, &known, old, by.as_deref())?)?;
        }
        ClusterAction::Backup { file } => {
            let written = |error| Error::storage("write", file, &error);
            // The parameters of runs may be secret.
            let options = OpenOptions::new().write(true).create_new(true).mode(0o600).clone();
            let mut new = options.open(file).map_err(written)?;
            // A failed backup must not leave a file that blocks the next one.
            let backup = client.backup(&mut |data| new.write_all(data));
            backup.inspect_err(|_| _ = std::fs::remove_file(file))?;
            new.sync_all().map_err(written)?;
            writeln!(out, "all live runs are in {}", file.display())?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// Removes the old coordinator, and reports the members once the new one is a voter.
fn replace(
    client: &Client,
    known: &[Coordinator],
    old: &str,
    by: Option<&str>,
) -> Result<String, Error> {
    let old = choose(known, old)?;
    if old.is_reachable {
        return Err(Error::new(Code::Busy, format!("{} still runs", old.address))
            .with_help("stop it, then the same again"));
    }
    let left: Vec<_> = known.iter().filter(|member| member.replica_id != old.replica_id).collect();
    let named = by.map(|by| newcomer(known, left.clone(), by)).transpose()?;
    client.remove_coordinator(old.replica_id)?;
    let removed = format!("{} is removed", old.address);
    let learner = left.iter().copied().find(|it| !it.is_voter && it.is_reachable);
    if let Some(new) = named.or(learner) {
        let new = wait_until_voter(client, new)?.ok_or_else(|| no_vote_yet(removed))?;
        return Ok(format!("{} has replaced {}", new.address, old.address));
    }
    let all: Vec<&str> = left.iter().map(|member| &*member.address).collect();
    let said = format!("{removed}; the coordinators are {}", all.join(", "));
    // With an odd number of members, the new one became a voter before this command.
    Ok(match left.iter().find(|it| it.is_reachable).filter(|_| left.len().is_multiple_of(2)) {
        Some(Coordinator { peer_address, .. }) => format!(
            "{said}\ncopy the authority to the new host, and start there: coordinator join \
             {peer_address} --data DIR --listen ADDRESS --store URL"
        ),
        None => said,
    })
}

/// The new coordinator if it has joined the members in `left`, otherwise how to start it.
fn newcomer<'a>(
    known: &'a [Coordinator],
    left: Vec<&Coordinator>,
    new: &str,
) -> Result<&'a Coordinator, Error> {
    choose(known, new).map_err(|error| {
        if error.code != Code::NotFound {
            return error;
        }
        if known.is_empty() {
            return Error::new(Code::Usage, "this coordinator is alone")
                .with_detail("it needs --members and --store for others beside it")
                .with_help("dagmar help cluster.md    says how one becomes three");
        }
        let members = left.iter().map(|member| &*member.peer_address).chain([new]);
        let members = members.collect::<Vec<_>>().join(",");
        Error::new(Code::NotFound, format!("{new} has not joined yet")).with_help(format!(
            "coordinator --members {members} …    on {new}, with an empty --data but for the \
             authority of the others"
        ))
    })
}

/// Waits for the new coordinator to become a voter; None on timeout.
fn wait_until_voter(client: &Client, new: &Coordinator) -> Result<Option<Coordinator>, Error> {
    let is_new = |member: &Coordinator| member.replica_id == new.replica_id;
    let has_vote = |it: &Coordinator| is_new(it) && it.is_voter && it.is_reachable;
    let began = Instant::now();
    loop {
        let voter = client.members()?.into_iter().find(has_vote);
        if voter.is_some() || began.elapsed() > VOTER_TIMEOUT {
            return Ok(voter);
        }
        std::thread::sleep(BETWEEN_LOOKS);
    }
}

fn no_vote_yet(done: String) -> Error {
    Error::new(Code::Busy, format!("{done}, and the new coordinator has no vote yet"))
        .with_detail("it gets one by itself when it has caught up")
        .with_help("dagmar cluster members")
}

fn status(client: &Client, known: &[Coordinator], out: &mut impl Write) -> Result<(), Error> {
    let status = client.status()?;
    let leader = known.iter().find(|member| member.is_leader);
    let reached = known.iter().filter(|member| member.is_reachable).count();
    let mut lines = vec![format!("cluster {} with dagmar {}", status.cluster_id, status.version)];
    if let Some(leader) = leader {
        lines.push(format!(
            "{} leads; {reached} of {} coordinators run",
            leader.address,
            known.len()
        ));
    }
    let away = match status.disconnected_worker_count {
        0 => String::new(),
        away => format!(", and {away} away"),
    };
    lines.push(format!("{} ready{away}", format_count(status.ready_worker_count.into(), "worker")));
    let (runs, steps) = (status.live_run_count, status.lease_count);
    lines.push(format!(
        "{} live, {} with workers",
        format_count(runs, "run"),
        format_count(steps, "step")
    ));
    let written = lines.iter().try_for_each(|line| writeln!(out, "{line}"));
    written.map_err(|error| Error::new(Code::Storage, error.to_string()))
}

/// Finds a coordinator by its address or an id prefix.
fn choose<'a>(known: &'a [Coordinator], wanted: &str) -> Result<&'a Coordinator, Error> {
    let is_it = |member: &&Coordinator| {
        let host = member.address.rsplit_once(':').map(|(host, _)| host);
        member.address == wanted || member.peer_address == wanted || host == Some(wanted)
    };
    let mut found: Vec<_> = known.iter().filter(is_it).collect();
    if found.is_empty() && wanted.len() >= 4 {
        found = known.iter().filter(|member| id_text(member).starts_with(wanted)).collect();
    }
    match found.as_slice() {
        [one] => Ok(one),
        [] => Err(Error::new(Code::NotFound, format!("there is no coordinator {}", shown(wanted)))
            .with_help("dagmar cluster members")),
        several => {
            let ids = several.iter().map(|member| id_text(member)[..8].to_owned());
            let message = format!("{} coordinators are at {}", several.len(), shown(wanted));
            Err(Error::new(Code::Ambiguous, message)
                .with_detail(format!("name one by its id: {}", ids.collect::<Vec<_>>().join(", "))))
        }
    }
}

fn as_json(member: &Coordinator) -> Json {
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
    fn a_coordinator_is_named_by_its_address_or_its_id() {
        let member = |address: &str, id: u64| Coordinator {
            address: address.to_owned(),
            replica_id: id << 48,
            ..Coordinator::default()
        };
        let known = [member("c1:7420", 1), member("c2:7420", 2), member("c2:7420", 3)];
        let found = |wanted| choose(&known, wanted).map(|member| member.replica_id >> 48);
        assert_eq!((found("c1"), found("c1:7420"), found("0003")), (Ok(1), Ok(1), Ok(3)));
        assert_eq!(found("c4").map_err(|error| error.code), Err(Code::NotFound));
        let several = found("c2").expect_err("there are two").report();
        assert!(several.contains("00020000, 00030000"), "{several}");
    }
}
