//! Turns the report of a tracer into the inputs and writes of a step (decision 0059).
//!
//! The worker calls this after the step has ended, and compares what the tracer first found at each
//! path with what is there now. A *doubt* is a reason not to trust the result for caching, such as
//! an input that somebody else changed while the step ran.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_common::time::WallTime;
use dagmar_storage::hash_memo::FileStamp;
use dagmar_storage::trace::{
    BYTECODE_DIR, Doubt, EntryName, FileHashes, FileState, Input, Listing, Observation, TracedPath,
    Write, list_directory,
};
use dagmar_storage::{BlobSource, Charge};

use crate::report::{Access, Found, Report, Seen};

/// The starts of names that runtimes use for their own bookkeeping: Java's, in /tmp.
const RUNTIME_FILES: [&str; 2] = ["hsperfdata_", ".java_pid"];

/// The directories around a step. All paths are canonical.
#[derive(Clone, Debug, Default)]
pub struct Layout {
    /// The project, or the step's copy of it.
    pub project: PathBuf,
    /// Dagmar's own files, directories and sockets for the attempt. Nothing in them is an input, a
    /// write or network use, unless `project` lies inside one.
    pub private: Vec<PathBuf>,
    /// The state directory, if it is in the project. Only the files that a step reads there count,
    /// so that a search of the project does not depend on earlier runs.
    pub state: Option<PathBuf>,
    /// A directory around the project that is not private either, although it lies in one that is.
    pub fresh_directory: Option<PathBuf>,
    /// The private directory with the homes of runs, where other steps may have left files.
    pub homes: Option<PathBuf>,
}

#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Sorted by path. Credential files are not salted yet.
    pub inputs: Vec<Input>,
    /// Sorted by path.
    pub writes: Vec<Write>,
    pub connections: Vec<String>,
    pub doubts: Vec<Doubt>,
    /// The parameters that the step has announced.
    pub values: BTreeSet<String>,
    pub saw_all_values: bool,
    /// The patterns of artifacts that it has announced.
    pub artifacts: BTreeSet<String>,
    /// The tasks and pipelines that it has called.
    pub called: BTreeSet<String>,
    /// When its process started, which may have served other attempts before.
    pub started_at: Option<WallTime>,
    /// The private files that the step has opened for reading, such as `$DAGMAR_PARAMETERS`.
    pub private_reads: Vec<PathBuf>,
    /// The memory of the report from which this was made.
    pub charge: Charge,
}

/// Hashes the files of a report. Call it with the step's rights, before anything else changes its
/// directory. A missing or damaged report becomes [`Doubt::NotTraced`], and so does one for which
/// `source` has no memory.
pub fn observe(
    report: &Path,
    layout: &Layout,
    hashes: &FileHashes,
    source: &dyn BlobSource,
) -> Observed {
    let report = Report::read(report, source).unwrap_or_else(|error| Report {
        gap: Some(format!("cannot read the tracer's report: {error}")),
        ..Report::default()
    });
    let sockets = report
        .sockets
        .iter()
        .filter(|path| !layout.is_private(path.as_path()));
    let mut observed = Observed {
        connections: report
            .connections
            .into_iter()
            .chain(sockets.map(|socket| socket.to_string()))
            .collect(),
        doubts: report.gap.into_iter().map(Doubt::NotTraced).collect(),
        values: report.values,
        saw_all_values: report.saw_all_values,
        artifacts: report.artifacts,
        called: report.called,
        started_at: report.started_at,
        charge: report.charge,
        ..Observed::default()
    };
    // Select the paths that can be inputs or outputs.
    let mut accesses = BTreeMap::new();
    for (path, mut access) in report.accesses {
        // A module outside the project counts as an ordinary file that the step has read.
        if !path.as_path().starts_with(&layout.project) && access.module.take().is_some() {
            access.seen = Seen::Content;
        }
        if layout
            .homes
            .as_ref()
            .is_some_and(|homes| path.as_path().starts_with(homes))
        {
            if access.seen == Seen::Content && matches!(access.before, Found::File { .. }) {
                let reason = format!("it read {path}, which another step left in HOME or TMPDIR");
                observed.doubts.push(Doubt::NotTraced(reason));
            }
        } else if layout.is_private(path.as_path()) {
            if access.seen == Seen::Content {
                observed.private_reads.push(path.as_path().into());
            }
        } else if layout.counts(path.as_path(), &access) {
            accesses.insert(path, access);
        }
    }

    // Compare each with its current state.
    let mut observer = Observer {
        layout,
        accesses: &accesses,
        fresh: BTreeSet::new(),
        observed,
    };
    for (path, access) in &accesses {
        if is_sqlite_index(path, &accesses) {
            continue;
        }
        match hashes.state(path.as_path()) {
            Ok((state, metadata)) => observer.add(path, access, Current { state, metadata }),
            Err(_) => observer.doubt(Doubt::ChangedWhileRunning, path),
        }
    }

    let mut observed = observer.observed;
    observed.inputs.sort();
    observed.writes.sort_by(|a, b| a.path.cmp(&b.path));
    observed
}

/// Whether a file is the shared memory of SQLite's write-ahead log. Every reader changes it, and it
/// holds nothing that the log does not.
fn is_sqlite_index(path: &TracedPath, accesses: &BTreeMap<TracedPath, Access>) -> bool {
    let database = path.as_path().as_os_str().as_bytes().strip_suffix(b"-shm");
    database.is_some_and(|database| {
        accesses.contains_key(&TracedPath::new(OsStr::from_bytes(
            &[database, b"-wal"].concat(),
        )))
    })
}

impl Layout {
    fn is_private(&self, path: &Path) -> bool {
        let is_in_project =
            path.starts_with(self.fresh_directory.as_ref().unwrap_or(&self.project));
        let hides = |own: &PathBuf| !(is_in_project && self.project.starts_with(own));
        self.private
            .iter()
            .any(|own| path.starts_with(own) && hides(own))
    }

    fn counts(&self, path: &Path, access: &Access) -> bool {
        let inside = path.strip_prefix(&self.project).ok();
        let is_state = self.state.as_ref().is_some_and(|state| {
            path.starts_with(state) && !(inside.is_some() && self.project.starts_with(state))
        });

        let is_read = access.seen == Seen::Content && matches!(access.before, Found::File { .. });
        if is_state && !is_read {
            return false;
        }
        if inside.unwrap_or(path).iter().any(is_noise) {
            return false;
        }

        // The directories above the step's own differ between attempts and always exist, so they
        // count only if the step has listed them.
        let is_above_private =
            inside.is_none() && self.private.iter().any(|own| own.starts_with(path));
        let is_above_own = is_above_private || self.project.starts_with(path);
        !is_above_own || access.listing.is_some()
    }
}

/// Whether a name belongs to the bookkeeping of a runtime, such as Python's bytecode.
fn is_noise(name: &OsStr) -> bool {
    name == BYTECODE_DIR
        || RUNTIME_FILES
            .iter()
            .any(|prefix| name.as_bytes().starts_with(prefix.as_bytes()))
}

/// A path after the step has ended.
struct Current {
    state: FileState,
    metadata: Option<Metadata>,
}

impl Current {
    fn is(&self, found: &Found) -> bool {
        match (found, &self.state) {
            (Found::File { stamp, .. }, _) => {
                self.metadata.as_ref().map(FileStamp::of) == Some(*stamp)
            }
            (Found::Link(target), FileState::Link(current)) => target == current,
            (Found::Absent, FileState::Absent)
            | (Found::Directory, FileState::Directory)
            | (Found::Special, FileState::Special)
            | (Found::Unreadable, FileState::Unreadable) => true,
            _ => false,
        }
    }
}

struct Observer<'a> {
    layout: &'a Layout,
    /// By absolute path.
    accesses: &'a BTreeMap<TracedPath, Access>,
    /// Directories that the step may have wanted to start with no content.
    fresh: BTreeSet<&'a Path>,
    observed: Observed,
}

impl<'a> Observer<'a> {
    fn add(&mut self, path: &'a TracedPath, access: &Access, current: Current) {
        if access.before == Found::Special && access.seen == Seen::Content && !access.is_owned() {
            self.doubt(Doubt::ReadSpecialFile, path);
        }
        self.add_listing(path, access, &current);
        match &access.after {
            None => self.add_unmodified(path, access, current),
            Some(after) if !current.is(after) => self.doubt(Doubt::ChangedWhileRunning, path),
            // The file is unchanged: the write failed, or the step only opened it for writing.
            Some(_)
                if matches!(access.before, Found::File { .. }) && current.is(&access.before) =>
            {
                self.input(path, Observation::State(current.state));
            }
            Some(_) => self.add_modified(path, access, current),
        }
    }

    fn add_unmodified(&mut self, path: &TracedPath, access: &Access, current: Current) {
        if let Some(module) = access.module {
            self.input(path, Observation::Module(module));
        }
        let is_only_imported = access.module.is_some() && access.seen < Seen::Content;
        if is_only_imported || access.listing.is_some() {
            return;
        }

        if current.is(&access.before) {
            self.input(path, Observation::State(current.state));
        } else {
            self.doubt(Doubt::ChangedWhileRunning, path);
        }
    }

    fn add_modified(&mut self, path: &TracedPath, access: &Access, current: Current) {
        let was_read = access.seen == Seen::Content || access.module.is_some();
        let was_edited_in_place = access.is_updated && !access.is_owned();
        let keeps_old_content = was_read || was_edited_in_place;
        // The step has looked for the path, and later only removed it: a flag, for example.
        let was_consumed = access.seen == Seen::Metadata
            && !access.is_replaced
            && !access.is_updated
            && current.state == FileState::Absent;
        match &access.before {
            Found::File {
                stamp,
                is_executable,
            } if keeps_old_content || was_consumed => {
                let old = access.hash_before.map(|hash| FileState::File {
                    hash,
                    size: stamp.size,
                    is_executable: *is_executable,
                });
                if let Some(old) = &old {
                    self.input(path, Observation::State(old.clone()));
                }

                // Rewritten with the same content, so there is no write to restore.
                if old.as_ref() == Some(&current.state) {
                    return;
                }
                let has_changed_input =
                    keeps_old_content && access.hash_before != current.state.hash();
                if old.is_none() || has_changed_input {
                    self.doubt(Doubt::ModifiedInput, path);
                }
            }
            // The step has followed or moved the link.
            Found::Link(target) if was_read => {
                self.input(path, Observation::State(FileState::Link(target.clone())));
            }
            Found::Absent if was_consumed => {
                self.input(path, Observation::State(FileState::Absent))
            }
            Found::Absent => {
                // After `>> log`, for example, earlier content would have become part of the
                // result.
                if access.is_updated {
                    self.input(path, Observation::AbsentOrEmpty);
                } else if access.seen > Seen::Nothing
                    && let Some(own) = current.state.hash()
                {
                    self.input(path, Observation::AbsentOrOwn(own));
                }
                let is_temporary = access.is_replaced || access.is_updated;
                if is_temporary && current.state == FileState::Absent {
                    return;
                }
            }
            _ => {}
        }

        self.record_write(path, current);
    }

    fn record_write(&mut self, path: &TracedPath, current: Current) {
        // A link into the attempt's private files would dangle when restored for another attempt.
        if let FileState::Link(target) = &current.state
            && self
                .layout
                .private
                .iter()
                .any(|own| Path::new(OsStr::from_bytes(target)).starts_with(own))
        {
            self.doubt(Doubt::UnrestorableWrite, path);
        }

        let mode = current
            .metadata
            .map_or(0, |metadata| metadata.mode() & 0o777) as u16;
        self.observed.writes.push(Write {
            path: self.relative(path),
            state: current.state,
            mode,
        });
    }

    fn add_listing(&mut self, path: &'a TracedPath, access: &Access, current: &Current) {
        let directory = path.as_path();
        let is_directory = current.state == FileState::Directory;
        let is_new = access.before == Found::Absent && access.is_replaced;

        // Had this directory existed, the step might have emptied it.
        let is_fresh = is_new
            && is_directory
            && (access.seen > Seen::Nothing
                || access.is_removed
                || directory
                    .parent()
                    .is_some_and(|parent| self.fresh.contains(parent)));
        if is_fresh {
            self.fresh.insert(directory);
        }
        let (filter, names) = match &access.listing {
            _ if is_new && !is_directory => return,
            Some((filter, names)) => (*filter, &names[..]),
            None if is_fresh => (Default::default(), &[][..]),
            None => return,
        };

        let now = list_directory(directory).unwrap_or_default();
        let is_recreated = self.is_recreated(directory);
        let may_be_absent = access.is_replaced || is_recreated;
        let mut listing = Listing {
            filter,
            may_be_absent,
            ..Listing::default()
        };
        let mut kept = Vec::new();
        let mut is_changed = false;
        for name in names.iter().chain(&now).collect::<BTreeSet<&EntryName>>() {
            if !listing.records(name) {
                continue;
            }
            let was_listed = names.binary_search(name).is_ok();
            let exists = now.binary_search(name).is_ok();
            if !listing.counts(name) {
                if was_listed {
                    kept.push(name.clone());
                }
                continue;
            }
            match self.role_of(&path.join(name), exists) {
                EntryRole::Own if exists => listing.ignored.push(name.clone()),
                EntryRole::Own => {}
                EntryRole::Deleted if is_recreated => listing.ignored.push(name.clone()),
                EntryRole::Deleted => kept.push(name.clone()),
                EntryRole::Foreign => {
                    is_changed |= was_listed != exists;
                    if was_listed {
                        kept.push(name.clone());
                    }
                }
            }
        }

        // Without a listing the step has not seen what others have added meanwhile.
        if is_changed && access.listing.is_some() {
            self.doubt(Doubt::ChangedWhileRunning, path);
        }
        self.input(
            path,
            Observation::Listing(Listing {
                names: kept,
                ..listing
            }),
        );
    }

    fn role_of(&self, entry: &TracedPath, exists: bool) -> EntryRole {
        let path = entry.as_path();
        if self.layout.is_private(path) || self.layout.state.as_deref() == Some(path) {
            return EntryRole::Own;
        }
        let mutated = self
            .accesses
            .get(entry)
            .filter(|access| access.is_mutated());
        match mutated {
            Some(access) if access.before == Found::Absent => EntryRole::Own,
            Some(access) if access.is_replaced && exists => EntryRole::Own,
            Some(access) if access.is_owned() && !exists => EntryRole::Deleted,
            _ => EntryRole::Foreign,
        }
    }

    /// Whether the step has removed this directory or one above it, and made it again.
    fn is_recreated(&self, directory: &Path) -> bool {
        let removed = directory
            .ancestors()
            .map_while(|ancestor| self.accesses.get(&TracedPath::new(ancestor)));
        removed
            .take_while(|access| access.is_removed)
            .any(|access| access.after == Some(Found::Directory))
    }

    fn input(&mut self, path: &TracedPath, observed: Observation) {
        self.observed.inputs.push(Input {
            path: self.relative(path),
            observed,
        });
    }

    fn doubt(&mut self, doubt: fn(TracedPath) -> Doubt, path: &TracedPath) {
        self.observed.doubts.push(doubt(self.relative(path)));
    }

    fn relative(&self, path: &TracedPath) -> TracedPath {
        TracedPath::within(&self.layout.project, path.as_path())
    }
}

/// What an entry of a listed directory is to the step.
enum EntryRole {
    /// An output, a temporary file, or one of Dagmar's.
    Own,
    Deleted,
    Foreign,
}
