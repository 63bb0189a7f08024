//! A project directory and its state directory, `.dagmar`.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_environment::host::trial_records;
use dagmar_environment::local::path_locks::LockDirectories;
use dagmar_history::MANIFEST_FILE;
use dagmar_history::store::directory::ArchiveDirectory;
use dagmar_raft_io::store::LocalLogStore;
use dagmar_run_log::archive_format::MANIFEST_VERSION;
use dagmar_storage::older_formats::{self, FormatSample};
use dagmar_storage::{files, unsynced};
use dagmar_submission::ProjectDir;
use dagmar_types::envelope::EnvelopeKind;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::ids::RunId;
use walkdir::WalkDir;

use crate::stamp::Stamp;
use crate::{live_directory, private_files, state_directory};

/// Name of the catalog in the state directory.
pub(crate) const CATALOG: &str = "catalog";

/// Name of the directory of pools and mutexes in the state directory.
pub(crate) const MUTEXES: &str = "mutexes";

/// Name of the directory of the development cluster in the state directory.
pub(crate) const DEV: &str = "dev";

/// Name of the directory of path locks in the state directory.
const PATH_LOCKS: &str = "path-locks";

/// A directory with pipelines and its `.dagmar`, which has passed its checks.
///
/// Every path in the state directory comes from here, so nothing can use one that is unchecked.
#[derive(Clone, Debug)]
pub struct Project {
    dir: ProjectDir,
}

impl Project {
    /// Refuses a state directory that is unsafe to use, and removes other users' access to our own.
    /// The state directory need not exist.
    pub fn open(dir: ProjectDir) -> Result<Self, Error> {
        let project = Project { dir };
        state_directory::check(&project)?;
        older_formats::check_directory(project.state_dir(), project.format_samples())?;
        // This check changes permissions, so it comes last.
        private_files::check_owner(project.state_dir())?;
        Ok(project)
    }

    /// Opens `root`, with the default name for its state directory.
    pub fn at(root: impl AsRef<Path>) -> Result<Self, Error> {
        Project::open(ProjectDir::new(root.as_ref(), None))
    }

    pub fn dir(&self) -> &ProjectDir {
        &self.dir
    }

    pub fn root(&self) -> &Path {
        self.dir.root()
    }

    pub fn state_dir(&self) -> &Path {
        self.dir.state()
    }

    /// The disk space that the state directory takes, as far as it can be read.
    pub fn stored_bytes(&self) -> u64 {
        let entries = WalkDir::new(self.state_dir()).into_iter().flatten();
        let mut seen = HashSet::new();
        let mut bytes = 0;
        for metadata in entries.filter_map(|entry| entry.metadata().ok()) {
            if metadata.nlink() == 1 || seen.insert(metadata.ino()) {
                bytes += metadata.blocks() * 512;
            }
        }
        bytes
    }

    pub fn live(&self) -> PathBuf {
        self.state_dir().join("live")
    }

    pub fn live_dir(&self, run: &RunId) -> PathBuf {
        self.live().join(run.as_str())
    }

    /// The artifact catalog, shared by all runs of this directory.
    pub fn catalog(&self) -> PathBuf {
        self.state_dir().join(CATALOG)
    }

    /// The locks of the pools and mutexes that all runs of this directory share.
    pub fn mutexes(&self) -> PathBuf {
        self.state_dir().join(MUTEXES)
    }

    pub fn lock_directories(&self) -> LockDirectories {
        lock_directories(self.root(), self.state_dir())
    }

    /// Archives and index of ended runs.
    pub fn history(&self) -> ArchiveDirectory {
        ArchiveDirectory::at(self.state_dir())
    }

    /// Whether a run was submitted here. Runs that came with an import, or with a copy of the
    /// directory, were not.
    pub(crate) fn is_own(&self, run: &RunId) -> bool {
        // The order matters if the run is just ending: it is stamped in the history before its live
        // directory is removed, so one of the two checks finds the stamp.
        Stamp::Own.is_on(&self.live_dir(run))
            || self
                .history()
                .run_directory(run)
                .is_ok_and(|archives| Stamp::Own.is_on(&archives))
    }

    /// Creates the directory of the development cluster. One that came from elsewhere is refused,
    /// since starting the cluster would execute its runs and schedules.
    pub fn dev_directory(&self) -> Result<PathBuf, Error> {
        self.prepare()?;
        let directory = self.state_dir().join(DEV);
        private_files::make_directory(&directory)?;
        if state_directory::is_empty(&directory) {
            Stamp::Local.put_on(&directory)?;
        }
        if Stamp::Local.is_on(&directory) {
            return Ok(directory);
        }

        let name = directory.strip_prefix(self.root()).unwrap_or(&directory);
        let name = shell_quote(&name.to_string_lossy());
        Err(Error::new(
            Code::Forbidden,
            format!("{name} was not created in this directory"),
        )
        .with_detail("a cluster executes the runs and the schedules in its data")
        .with_help(format!("rm -r {name}    then start an empty cluster"))
        .with_help(format!("dagmar dev --data {name}    if you trust it")))
    }

    /// Files whose format shows whether an older version has written the state directory: two of
    /// each live run, and one of any archive. A single archive is enough, since this build never
    /// adds its own archives to those of an older one.
    fn format_samples(&self) -> impl Iterator<Item = FormatSample> {
        let entries = |directory: PathBuf| {
            std::fs::read_dir(directory)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
        };

        let logs = entries(self.live())
            .map(|run| LocalLogStore::format_sample(&run.join(live_directory::LOG)));
        let records = entries(self.live()).map(|run| trial_records::format_sample(&run));
        let generations = entries(self.history().runs_dir()).flat_map(entries);
        let manifest = generations
            .map(|generation| generation.join(MANIFEST_FILE))
            .find(|file| file.is_file())
            .map(|file| FormatSample {
                file,
                kind: EnvelopeKind::Manifest,
                version: MANIFEST_VERSION,
            });
        logs.chain(records).chain(manifest)
    }

    /// Under `sudo`, makes the caller the owner of new files, if the caller owns the directory.
    pub fn act_as_sudo_caller(&self) {
        let directory = if self.state_dir().exists() {
            self.state_dir()
        } else {
            self.root()
        };
        private_files::act_as_sudo_caller(directory);
    }

    /// Creates the directories and excludes them from git.
    pub fn prepare(&self) -> Result<(), Error> {
        let is_new = !self.state_dir().exists();
        private_files::make_directory(self.state_dir())?;
        // Another user may have created it since the check.
        private_files::check_owner(self.state_dir())?;

        // The index comes first: it marks the directory as Dagmar's.
        let index = self.history().index_path();
        // Closing a descriptor of an existing index would release SQLite's locks on it.
        if !index.exists() {
            private_files::open(&index).map_err(|error| Error::storage("open", &index, &error))?;
        }

        private_files::make_directory(&self.live())?;
        private_files::make_directory(&self.history().runs_dir())?;
        let ignore = self.state_dir().join(".gitignore");
        // The file is blank if the power failed before the sync below.
        let needs_ignore =
            files::read_if_exists(&ignore)?.is_none_or(|content| unsynced::is_blank(&content));
        if needs_ignore {
            std::fs::write(&ignore, "*\n").map_err(|e| Error::storage("write", &ignore, &e))?;
        }
        if is_new || needs_ignore {
            // Otherwise a power failure could lose the first acknowledged run.
            files::sync_all(&[ignore, self.state_dir().to_owned(), self.root().to_owned()])?;
        }
        Ok(())
    }
}

pub(crate) fn lock_directories(project: &Path, state: &Path) -> LockDirectories {
    let claims = state.join(PATH_LOCKS);
    let mutexes = state.join(MUTEXES);
    LockDirectories {
        project: project.to_owned(),
        claims,
        mutexes,
    }
}
