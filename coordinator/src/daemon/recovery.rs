//! Offline commands on a coordinator's data: restore and recover.
//!
//! Both create a new cluster from a state that may be outdated: `restore` from a backup, and
//! `recover` from the log of the last surviving coordinator. Runs that are live in that state may
//! have finished since. To keep them from running again, the state is *reconciled* with the history
//! in the store, either at once or at the first start.

use std::fs::{File, TryLockError};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::HistoryPosition;
use dagmar_common::namespace::Namespace;
use dagmar_common::record::display::format_count;
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_storage::{SharedStore, files};
use tokio::runtime::Runtime;

use super::outdated_pipelines::Versions;
use crate::auth::authority::CertificateAuthority;
use crate::background::spawn_error;
use crate::history::store::SegmentStore;
use crate::raft::backup;
use crate::raft::store::LocalLogStore;
use crate::restore::{self, FinishedRuns, HistoryPositions, RestoreSummary};

/// The temporary name of a downloaded backup in the data directory.
const DOWNLOADED_BACKUP_FILE: &str = "backup";
/// Exists while a restored log has yet to be reconciled. It records how far the history of each
/// namespace had got in the restored state, as lines of `NAMESPACE POSITION`.
const RECONCILE_MARKER_FILE: &str = "restored";
const LOCK_ATTEMPTS_MAX: u32 = 100;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Refuses to create a new CA for an old state: nobody could authenticate any more.
pub fn require_authority(data_dir: &Path) -> Result<(), Error> {
    if CertificateAuthority::exists_in(data_dir) {
        return Ok(());
    }
    let display = data_dir.display();
    Err(Error::new(Code::Usage, format!("no certificate authority found in {display}"))
        .with_detail("workers and users hold certificates from the original certificate authority")
        .with_help(format!("copy your authority.pem and authority.key into {display}"))
        .with_help(
            "dagmar coordinator init --data DIR    creates a new one; all workers and users must rejoin",
        ))
}

/// Takes the lock that keeps `restore` out while a daemon runs. The log's own lock is not enough: a
/// daemon that still waits for its peers has no log.
pub fn exclude_restores(data_dir: &Path) -> Result<File, Error> {
    let to_error = |error| Error::storage("lock", data_dir, &error);
    let directory = File::open(data_dir).map_err(to_error)?;
    directory.lock_shared().map_err(to_error)?;
    Ok(directory)
}

fn exclude_daemons(data_dir: &Path) -> Result<File, Error> {
    let directory =
        File::open(data_dir).map_err(|error| Error::storage("lock", data_dir, &error))?;
    // A daemon that was killed a moment ago may not be gone yet.
    for _ in 0..LOCK_ATTEMPTS_MAX {
        match directory.try_lock() {
            Ok(()) => return Ok(directory),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY_DELAY),
            Err(TryLockError::Error(error)) => {
                return Err(Error::storage("lock", data_dir, &error));
            }
        }
    }

    Err(Error::new(
        Code::Usage,
        "a coordinator is running in this data directory",
    )
    .at(data_dir.display().to_string())
    .with_help("stop all coordinators, and run the command again"))
}

/// Creates a new cluster from a backup in a file or a store.
pub fn restore(source: &str, data_dir: &Path) -> Result<(), Error> {
    let log_dir = data_dir.join("log");
    if !LocalLogStore::is_uninitialized(&log_dir) {
        return Err(
            Error::new(Code::Usage, "this coordinator already has a log")
                .at(data_dir.display().to_string())
                .with_help("choose an empty directory with --data"),
        );
    }

    let _lock = exclude_daemons(data_dir)?;
    if source.contains("://") {
        restore_from_store(source, data_dir, &log_dir)
    } else {
        restore_from_file(Path::new(source), data_dir, &log_dir)
    }
}

/// Restores the newest backup of a store, and reconciles it with that store's history at once.
fn restore_from_store(url: &str, data_dir: &Path, log_dir: &Path) -> Result<(), Error> {
    let file = data_dir.join(DOWNLOADED_BACKUP_FILE);
    let runtime = Runtime::new().map_err(|error| spawn_error(&error))?;
    let store = SharedStore::open(url)?;
    let created_at = runtime.block_on(download_newest_backup(&store, url, &file))?;
    // No positions are needed, because the state in the backup has its own.
    let finished = finished_runs(&store, &runtime, HistoryPositions::default());
    let restored = restore::from_backup(&file, log_dir, &finished)?;

    // The new log has the contents, so a leftover file only wastes space.
    let _ = std::fs::remove_file(&file);
    Versions::Store(&store, &runtime).warn_about_outdated(&restored.pipelines);
    let lost = format!("only changes made {} are lost", format_after(created_at));
    print_summary(&restored, &lost)
}

fn restore_from_file(file: &Path, data_dir: &Path, log_dir: &Path) -> Result<(), Error> {
    let restored = restore::from_backup(file, log_dir, &FinishedRuns::default())?;
    defer_reconciliation(data_dir, &restored)?;
    Versions::DataDir(data_dir).warn_about_outdated(&restored.pipelines);
    let lost = "only changes made after the backup was taken are lost";
    print_summary(&restored, lost)
}

/// Returns the time at which the backup was taken.
async fn download_newest_backup(
    store: &SharedStore,
    url: &str,
    file: &Path,
) -> Result<WallTime, Error> {
    backup::check_format(store).await?;
    let (name, created_at) = backup::newest(store)
        .await?
        .ok_or_else(|| no_backup_error(url))?;
    store.get_file(&name, file).await?;
    Ok(created_at)
}

fn finished_runs(store: &SharedStore, runtime: &Runtime, since: HistoryPositions) -> FinishedRuns {
    FinishedRuns {
        store: Some(SegmentStore::new(store.clone(), runtime.handle().clone())),
        since,
    }
}

/// Defers reconciliation to the first start, which has the store's URL and credentials.
fn defer_reconciliation(data_dir: &Path, restored: &RestoreSummary) -> Result<(), Error> {
    let mut positions = restored.history_positions.clone();
    // An earlier restore may still await reconciliation, so start from the older position.
    for (namespace, earlier) in deferred_positions(data_dir)?.unwrap_or_default() {
        positions
            .entry(namespace)
            .and_modify(|position| *position = earlier.min(*position));
    }
    let lines = positions
        .iter()
        .map(|(namespace, position)| format!("{namespace} {position}"));
    let text = Vec::from_iter(lines).join("\n");
    files::replace_durably(&data_dir.join(RECONCILE_MARKER_FILE), text.as_bytes())
}

/// `None` if no reconciliation is pending.
fn deferred_positions(data_dir: &Path) -> Result<Option<HistoryPositions>, Error> {
    let bytes = files::read_if_exists(&data_dir.join(RECONCILE_MARKER_FILE))?;
    Ok(bytes.map(|bytes| {
        String::from_utf8_lossy(&bytes)
            .lines()
            .filter_map(parse_position)
            .collect()
    }))
}

fn parse_position(line: &str) -> Option<(Namespace, HistoryPosition)> {
    let (namespace, position) = line.split_once(' ')?;
    Some((
        namespace.parse().ok()?,
        HistoryPosition(position.parse().unwrap_or_default()),
    ))
}

/// Performs the reconciliation that `restore` or `recover` has deferred, if any: ends the runs that
/// the store's history shows to have ended.
pub fn reconcile_with_store(
    store: Option<&SharedStore>,
    data_dir: &Path,
    runtime: &Runtime,
) -> Result<(), Error> {
    let marker = data_dir.join(RECONCILE_MARKER_FILE);
    let log_dir = data_dir.join("log");
    restore::refuse_interrupted(&log_dir)?;
    let Some(since) = deferred_positions(data_dir)? else {
        return Ok(());
    };

    if let Some(store) = store
        && !LocalLogStore::is_uninitialized(&log_dir)
    {
        // Rewrite the log in the same way as `recover`, this time with the finished runs.
        let old_log = data_dir.join(format!("log-uncompared-{}", clock::wall().0));
        let restored =
            restore::from_survivor(&log_dir, &old_log, &finished_runs(store, runtime, since))?;
        tracing::info!(
            live_runs = restored.live_runs,
            "reconciled the backup with the archived runs in the store"
        );
        Versions::Store(store, runtime).warn_about_outdated(&restored.pipelines);
        // The new log has the contents, so a leftover directory only wastes space.
        let _ = std::fs::remove_dir_all(old_log);
    }
    std::fs::remove_file(&marker).map_err(|error| Error::storage("remove", &marker, &error))?;
    files::sync(data_dir)
}

/// Refuses to start a single coordinator with an empty log while its store has something to
/// restore: its own backups would replace the old ones.
pub fn protect_backups(
    store: Option<&SharedStore>,
    data_dir: &Path,
    runtime: &Runtime,
) -> Result<(), Error> {
    let Some(store) = store else { return Ok(()) };
    if !LocalLogStore::is_uninitialized(&data_dir.join("log")) {
        return Ok(());
    }

    match runtime.block_on(backup::unrestored(store))? {
        Some(error) => Err(error.at(data_dir.display().to_string())),
        None => Ok(()),
    }
}

fn no_backup_error(store: &str) -> Error {
    Error::new(Code::NotFound, format!("no backup found in {store}"))
        .with_detail("a coordinator started with --store writes a backup every few seconds")
}

/// Creates a new cluster from the log of a surviving coordinator.
pub fn recover(force: bool, data_dir: &Path) -> Result<(), Error> {
    let log_dir = data_dir.join("log");
    if !force {
        return Err(Error::new(
            Code::Usage,
            "recovery permanently abandons the other coordinators",
        )
        .with_detail("changes that were not yet replicated to this coordinator will be lost")
        .with_detail("if the others restart with their old --data, there will be two clusters")
        .with_help("dagmar coordinator recover --force    if the others are permanently lost")
        .with_help("restart the others if you can: two of three are enough, and nothing is lost"));
    }

    let old_log = data_dir.join(format!("log-until-{}", clock::wall().0 / 1_000_000));
    let restored = restore::from_survivor(&log_dir, &old_log, &FinishedRuns::default())?;
    defer_reconciliation(data_dir, &restored)?;
    let since = restored
        .last_time
        .map_or("after its last entry".to_owned(), format_after);
    let lost = format!(
        "changes made by the other coordinators {since} may be lost; the old log is in {}",
        old_log.display()
    );
    print_summary(&restored, &lost)
}

fn format_after(time: WallTime) -> String {
    format!("after {}", time.rfc3339())
}

fn print_summary(restored: &RestoreSummary, lost: &str) -> Result<(), Error> {
    write_summary(&mut std::io::stdout().lock(), restored, lost)
        .map_err(|error| Error::new(Code::Storage, error.to_string()))
}

fn write_summary(
    out: &mut impl Write,
    restored: &RestoreSummary,
    lost: &str,
) -> std::io::Result<()> {
    let runs = format_count(restored.live_runs as u64, "live run");
    writeln!(
        out,
        "created a new cluster at entry {}, with {runs}",
        restored.last_index
    )?;
    writeln!(out, "{lost}")?;
    for (namespace, run, steps) in &restored.paused {
        let flag = if namespace.is_default() {
            String::new()
        } else {
            format!(" --namespace {namespace}")
        };
        writeln!(
            out,
            "{run} is paused: {} has `idempotent: false` and may have run since. If it has not, \
             run: dagmar resume {run}{flag}",
            steps.join(", ")
        )?;
    }
    writeln!(out, "if access was revoked since then, revoke it again")?;
    writeln!(
        out,
        "start this coordinator, then start the others with an empty --data"
    )
}
