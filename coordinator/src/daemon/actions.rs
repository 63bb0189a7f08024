//! Offline commands on a coordinator's data: restore and recover.

use std::io::Write as _;
use std::path::Path;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::words::format_count;
use dagmar_common::time::WallTime;
use dagmar_storage::SharedStore;
use tokio::runtime::Runtime;

use super::no_thread;
use crate::auth::authority::Authority;
use crate::background::mirror::Mirror;
use crate::raft::backup;
use crate::raft::restore::{self, Finished, Restored};
use crate::raft::store::LocalStore;
use dagmar_daemon::clock;
use dagmar_runs::History;
use dagmar_storage::files;

/// The temporary name of a downloaded backup in the data directory.
const FETCHED: &str = "backup";
/// Marks a new log that has not been compared with the ended runs of a store yet.
const UNCOMPARED: &str = "restored";

/// Refuses to create a new CA for an old state: nobody could authenticate any more.
pub fn need_authority(data: &Path) -> Result<(), Error> {
    if Authority::is_in(data) {
        return Ok(());
    }
    let shown = data.display();
    Err(Error::new(Code::Usage, format!("there is no authority in {shown}"))
        .with_detail("workers and people have certificates of the old one")
        .with_help(format!("copy your authority.pem and authority.key into {shown}"))
        .with_help("coordinator init --data DIR    makes a new one; then all have to join again"))
}

/// Creates a new cluster from a backup in a file or a store.
pub fn restore(from: &str, data: &Path) -> Result<(), Error> {
    let log = data.join("log");
    if !LocalStore::never_began(&log) {
        return Err(Error::new(Code::Usage, "this coordinator has a log already")
            .at(data.display().to_string())
            .with_help("--data with another, empty directory"));
    }
    let (restored, made) = match from.contains("://") {
        true => {
            let file = data.join(FETCHED);
            let runtime = Runtime::new().map_err(|error| no_thread(&error))?;
            let store = SharedStore::open(from)?;
            let made = runtime.block_on(async {
                backup::check_format(&store).await?;
                let (name, made) = backup::newest(&store).await?.ok_or_else(|| no_backup(from))?;
                store.get_file(&name, &file).await.map(|()| made)
            })?;
            let restored = restore::from_backup(&file, &log, &finished(&store, data, &runtime)?)?;
            // The contents are in the log now.
            let _ = std::fs::remove_file(&file);
            (restored, Some(made))
        }
        false => {
            let restored = restore::from_backup(Path::new(from), &log, &Finished::default())?;
            compare_later(data)?;
            (restored, None)
        }
    };
    let since = made.map_or("after the backup was made".to_owned(), since);
    say(&restored, &format!("lost is only what happened {since}"))
}

/// Fetches the ended runs of a store.
fn finished(store: &SharedStore, data: &Path, runtime: &Runtime) -> Result<Finished, Error> {
    let history = History::at(data);
    let mirror = Mirror::new(store.clone(), history.clone(), (runtime.handle().clone(), None));
    mirror.bring()?;
    let archived = history.list(|name| Some(RunId::new(name)))?.runs;
    Ok(Finished { archived, removed: mirror.removals()? })
}

/// Defers the comparison to the first start, which has the store's URL and credentials.
fn compare_later(data: &Path) -> Result<(), Error> {
    files::replace_durably(&data.join(UNCOMPARED), b"")
}

/// At the first start of a log that was made without its store, ends the runs that the store knows
/// to have ended.
pub fn compare(store: Option<&SharedStore>, data: &Path, runtime: &Runtime) -> Result<(), Error> {
    let (mark, log) = (data.join(UNCOMPARED), data.join("log"));
    if !mark.exists() {
        return Ok(());
    }
    if let Some(store) = store.filter(|_| !LocalStore::never_began(&log)) {
        let aside = data.join(format!("log-uncompared-{}", clock::wall().0));
        let restored = restore::from_survivor(&log, &aside, &finished(store, data, runtime)?)?;
        tracing::info!(live_runs = restored.live_runs, "knows the runs that ended in the store");
        // The contents are in the log now.
        let _ = std::fs::remove_dir_all(aside);
    }
    std::fs::remove_file(&mark).map_err(|error| Error::storage("remove", &mark, &error))?;
    files::sync(data)
}

/// Refuses to start a single coordinator with an empty log while its store has something to
/// restore: its own backups would replace the old ones.
pub fn protect_backups(
    store: Option<&SharedStore>,
    data: &Path,
    runtime: &Runtime,
) -> Result<(), Error> {
    let store = store.filter(|_| LocalStore::never_began(&data.join("log")));
    let Some(store) = store else { return Ok(()) };
    let Some((_, made)) = runtime.block_on(backup::newest(store))? else { return Ok(()) };
    let (url, data) = (store.url(), data.display());
    let message = format!("{url} has a backup of another cluster, made at {}", made.rfc3339());
    Err(Error::new(Code::Usage, message)
        .with_detail(format!("{data} has no log, and a new cluster would overwrite that backup"))
        .with_help(format!("coordinator restore {url} --data {data}    with the old authority"))
        .with_help("--store with another place    for a new cluster"))
}

fn no_backup(store: &str) -> Error {
    Error::new(Code::NotFound, format!("there is no backup in {store}"))
        .with_detail("a coordinator with --store puts one there every few seconds")
}

/// Creates a new cluster from the log of a surviving coordinator.
pub fn recover(force: bool, data: &Path) -> Result<(), Error> {
    let log = data.join("log");
    if !force {
        return Err(Error::new(Code::Usage, "this gives up the other coordinators for good")
            .with_detail(
                "what they had acknowledged and this one had not received yet will be lost",
            )
            .with_detail("if they start again with their old --data, there are two clusters")
            .with_help("coordinator recover --force    when they are gone for good")
            .with_help("start them: two of three are enough, and nothing is lost"));
    }
    let aside = data.join(format!("log-until-{}", clock::now().wall.0 / 1_000_000));
    let restored = restore::from_survivor(&log, &aside, &Finished::default())?;
    compare_later(data)?;
    let until = restored.at.map_or("after its last entry".to_owned(), since);
    let lost = format!("what the others did {until} may be lost; the old log is in");
    say(&restored, &format!("{lost} {}", aside.display()))
}

fn since(time: WallTime) -> String {
    format!("after {}", time.rfc3339())
}

fn say(restored: &Restored, lost: &str) -> Result<(), Error> {
    let runs = format_count(restored.live_runs as u64, "live run");
    let paused = restored.paused.iter().map(|(run, steps)| {
        format!(
            "{run} is paused: {} may have run since, with `idempotent: false`; \
             if not, type: dagmar resume {run}\n",
            steps.join(", ")
        )
    });
    let paused = paused.collect::<Vec<_>>().concat();
    let mut out = std::io::stdout().lock();
    writeln!(out, "a new cluster begins at entry {}, with {runs}", restored.until)
        .and_then(|()| write!(out, "{lost}\n{paused}"))
        .and_then(|()| writeln!(out, "start this coordinator, then the others with empty --data"))
        .map_err(|error| Error::new(Code::Storage, error.to_string()))
}
