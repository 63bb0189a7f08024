//! `dagmar coordinator restore --upgrade-from`: a restore onto copies of the old cluster's data
//! directory and store. The originals are only read, so 0.1.0 can start on them again (decision 0165).

use std::fs::{self, File};
use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use dagmar_client::connection::Address;
use dagmar_common::error::{Code, Error};
use dagmar_storage::{SharedStore, files};
use rustix::process::geteuid;

use super::arguments::RestoreArguments;
use super::data_dir::prepare_data_dir;
use super::recovery;
use super::restore_report::print_summary;
use super::{ADDRESS_FILE, CoordinatorArguments, STORE_FILE, leaked_runtime};
use crate::auth::authority::CertificateAuthority;
use crate::raft::backup;
use crate::restore::{self, BlobLocation, RestoredCluster};

/// The entries of the old data directory that are left behind. `output` holds duplicates of step
/// logs, which this version would neither read nor erase.
const NOT_COPIED: [&str; 5] = ["log", "output", "lost+found", ADDRESS_FILE, STORE_FILE];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

struct Stores {
    old: SharedStore,
    new: SharedStore,
}

/// Copies `old_dir` to `--data` and the old store to `--store`, and creates a new Raft log from the
/// backup file.
pub fn upgrade(
    old_dir: &Path,
    options: &RestoreArguments,
    arguments: &CoordinatorArguments,
) -> Result<(), Error> {
    check_directories(old_dir, &arguments.data)?;
    let _old_lock = recovery::exclude_daemons(old_dir)?;
    let stores = open_stores(old_dir, arguments)?;
    require_stopped(&arguments.members)?;

    // Restore in memory first, so that a refusal leaves nothing behind.
    let runtime = leaked_runtime()?.handle();
    let location = match &stores {
        Some(stores) => {
            // An empty mount point must not pass for a store without objects.
            runtime.block_on(stores.old.check())?;
            BlobLocation::Store(&stores.old)
        }
        None => BlobLocation::DataDir(old_dir),
    };
    let file = Path::new(&options.from);
    let state = backup::load_file(file)?;
    let evidence = recovery::evidence_in(location, &state, runtime)?;
    let mut restored = RestoredCluster::new(state, restore::new_cluster_id()?, evidence)?;
    recovery::refuse_open_runs(&restored.summary.dropped, options)?;

    let new_store = stores.as_ref().map(|stores| &stores.new);
    if let Some(stores) = &stores {
        runtime.block_on(stores.old.copy_to(&stores.new))?;
    }

    // While the restore is pending and has no log, no daemon starts on an incomplete copy.
    let data_dir = prepare_data_dir(&arguments.data)?;
    let _new_lock = recovery::exclude_daemons(&data_dir)?;
    recovery::set_pending(&data_dir, file)?;
    if let Some(store) = new_store {
        recovery::allow_takeover_of(&data_dir, store)?;
    }
    copy_directory(old_dir, &data_dir, &NOT_COPIED)?;
    restored.create_log(&data_dir.join("log"))?;

    let location = new_store.map_or(BlobLocation::DataDir(&data_dir), BlobLocation::Store);
    let mut notes = recovery::missing_files(&mut restored, location, runtime);
    notes.extend(next_steps(old_dir, stores.as_ref()));
    print_summary(&restored.summary, recovery::LOST_AFTER_BACKUP, &notes)
}

/// Tells the operator what is left to do after the upgrade.
fn next_steps(old_dir: &Path, stores: Option<&Stores>) -> Vec<String> {
    let mut notes = Vec::new();
    let mut originals = old_dir.display().to_string();
    if let Some(stores) = stores {
        originals = format!("{originals} and {}", stores.old.url());
        notes.push(format!(
            "every coordinator now needs --store {}",
            stores.new.url()
        ));
    }
    notes.push(format!(
        "the old cluster is unchanged; once the new one works, delete {originals}"
    ));
    notes
}

fn check_directories(old_dir: &Path, new_dir: &Path) -> Result<(), Error> {
    if !CertificateAuthority::exists_in(old_dir) {
        let message = format!(
            "{} is not a coordinator's data directory",
            old_dir.display()
        );
        return Err(Error::new(Code::Usage, message)
            .with_help("--upgrade-from DIR    with the --data of the old coordinator"));
    }

    let is_nested =
        is_inside(new_dir, old_dir).map_err(|error| Error::storage("resolve", new_dir, &error))?;
    let mut entries = fs::read_dir(new_dir).into_iter().flatten().flatten();
    if is_nested || entries.any(|entry| entry.file_name() != "lost+found") {
        let message = "an upgrade needs an empty data directory, outside the old one";
        return Err(Error::new(Code::Usage, message)
            .at(new_dir.display().to_string())
            .with_help("choose another with --data, or empty it after an interrupted upgrade"));
    }
    Ok(())
}

/// Whether `path`, which need not exist yet, is within `directory` once links are resolved.
fn is_inside(path: &Path, directory: &Path) -> io::Result<bool> {
    let directory = directory.canonicalize()?;
    let path = std::path::absolute(path)?;
    let existing = path.ancestors().find_map(|part| part.canonicalize().ok());
    Ok(existing.is_some_and(|existing| existing.starts_with(directory)))
}

/// None for a cluster that keeps everything in its data directory.
fn open_stores(old_dir: &Path, arguments: &CoordinatorArguments) -> Result<Option<Stores>, Error> {
    match (recovery::last_store(old_dir)?, arguments.store.as_deref()) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(
            Error::new(Code::Usage, "the old coordinator has no store to copy")
                .with_help("restore without --store; you can then start the coordinator with one"),
        ),
        (Some(old), Some(new)) if recovery::is_url(new) && !arguments.members.is_empty() => {
            Ok(Some(Stores {
                old: SharedStore::open(&old)?,
                new: SharedStore::open(new)?,
            }))
        }
        (Some(old), _) => {
            let message = "upgrading a cluster with a store needs --store and --members";
            Err(Error::new(Code::Usage, message)
                .with_help(format!(
                    "--store URL    an empty location, for a copy of {old}"
                ))
                .with_help("--members HOST:PORT,…    all coordinators, which must have stopped"))
        }
    }
}

/// Fails if an old coordinator still accepts connections. Version 0.1.0 cannot notice that it has
/// been replaced, so both clusters would otherwise run the same schedules.
fn require_stopped(members: &[Address]) -> Result<(), Error> {
    for member in members {
        // The name of a stopped container does not resolve.
        let mut sockets = member.to_string().to_socket_addrs().into_iter().flatten();
        if sockets.any(|socket| TcpStream::connect_timeout(&socket, CONNECT_TIMEOUT).is_ok()) {
            let message = format!("the coordinator at {member} is still running");
            return Err(Error::new(Code::Usage, message)
                .with_help("stop all coordinators, and run the command again"));
        }
    }
    Ok(())
}

/// Follows symbolic links, so that the copy shares nothing with the original.
fn copy_directory(from: &Path, to: &Path, skipped: &[&str]) -> Result<(), Error> {
    let read_error = |error| Error::storage("read", from, &error);
    files::create_dir_all(to)?;
    let mut written = vec![to.to_owned()];
    for entry in fs::read_dir(from).map_err(read_error)? {
        let name = entry.map_err(read_error)?.file_name();
        if skipped.iter().any(|skipped| name == *skipped) {
            continue;
        }
        let source = from.join(&name);
        let target = to.join(&name);
        // The copy goes to the service's user, who could have linked to any of root's files.
        if source.is_symlink() && geteuid().is_root() {
            return Err(
                Error::new(Code::Usage, "root does not copy through a symbolic link")
                    .at(source.display().to_string())
                    .with_help("empty --data, and run the command as the coordinator's user"),
            );
        }
        if source.is_dir() {
            copy_directory(&source, &target, &[])?;
            copy_permissions(&source, &target)
                .map_err(|error| Error::storage("copy", &source, &error))?;
        } else {
            copy_file(&source, &target).map_err(|error| Error::storage("copy", &source, &error))?;
            written.push(target);
        }
    }
    files::sync_all(&written)
}

fn copy_permissions(source: &Path, target: &Path) -> io::Result<()> {
    fs::set_permissions(target, fs::metadata(source)?.permissions())
}

/// Keeps the modification time, by which garbage collection tells the age of a blob.
fn copy_file(source: &Path, target: &Path) -> io::Result<()> {
    fs::copy(source, target)?;
    File::open(target)?.set_modified(fs::metadata(source)?.modified()?)
}
