//! Turns the report of a tracer into the inputs and writes of a step.
//!
//! The worker calls this after the step has ended, and compares what the tracer first found at each
//! path with what is there now. It also notes reasons to doubt the result for caching, such as an
//! input that somebody else changed while the step ran.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::mem::take;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_storage::BlobSource;
use dagmar_storage::hash_memo::FileStamp;
use dagmar_storage::trace::{
    Doubt, EntryName, FileHashes, FileState, FileUse, Input, Listing, ListingFilter, Observation,
    PackageQuery, Precondition, Prior, TracedPath, UseTiming, Write, list_directory,
};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::time::WallTime;

use crate::content_use::file_use;
use crate::paths::{HASHED_BEFORE_BYTES_MAX, Paths};
use crate::preconditions::ChangedPath;
use crate::report::{Access, Found, Report, Seen};
use crate::runtime_files::{is_java_process_file, is_kernel_cache, is_sqlite_index};
use crate::side_files::{IgnoreRules, SideFiles};
use crate::tracee::Tracee;
use crate::{bytecode, hard_links};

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
    /// For a reproduced run: the directory that holds the project, and the inputs from outside it.
    /// Like the project it is not private, although it lies in a private directory.
    pub fresh_directory: Option<PathBuf>,
    /// The private directory with the homes of runs, where other steps may have left files.
    pub homes: Option<PathBuf>,
    /// When the run started, if its steps share the project instead of having a copy each.
    pub in_place_since: Option<WallTime>,
    pub ignore: IgnoreRules,
    /// The files and directories that the worker will read, because the step has returned their
    /// paths. They are absolute, but need not be canonical.
    pub returned: Vec<PathBuf>,
}

#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Sorted by path. The caller still has to salt the hashes of credential files.
    pub inputs: Vec<Input>,
    /// The project files among the inputs of which the step has only learned that they are files.
    pub tested_files: SortedSet<TracedPath>,
    /// Sorted by path.
    pub writes: Vec<Write>,
    /// Sorted by path.
    pub preconditions: Vec<Precondition>,
    /// The caller still has to salt their hashes, and to mark artifacts.
    pub uses: Vec<(FileUse, UseTiming)>,
    pub connections: Vec<String>,
    pub doubts: Vec<Doubt>,
    /// What the step has announced, and when its process started, which may have served other
    /// attempts before. The accesses, the connections and the gap have been taken out.
    pub report: Report,
    /// The private files that the step has opened for reading, such as `$DAGMAR_PARAMETERS`.
    pub private_reads: Vec<PathBuf>,
    pub side_files: SideFiles,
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
    let mut report = Report::read(report, source).unwrap_or_else(|error| Report {
        gap: Some(format!("cannot read the tracer's report: {error}")),
        ..Report::default()
    });
    add_returned(&mut report.accesses, layout);
    let lifetime = report.lifetime();
    let sockets = report
        .sockets
        .iter()
        .filter(|path| !layout.is_private(path.as_path()));
    let sockets = sockets.map(|socket| socket.to_string());
    let mut observed = Observed {
        connections: take(&mut report.connections)
            .into_iter()
            .chain(sockets)
            .collect(),
        doubts: Vec::from_iter(report.gap.take().map(Doubt::NotTraced)),
        side_files: SideFiles::extract(&mut report.accesses, layout),
        ..Observed::default()
    };
    let mut accesses = observed.select_accesses(take(&mut report.accesses), layout);
    bytecode::remove_derived(&mut accesses, &layout.project);
    hard_links::add_earlier_hashes(&mut accesses, hashes);

    let mut observer = Observer {
        layout,
        accesses: &accesses,
        packages: &report.packages,
        must_start_empty: SortedSet::new(),
        observed,
    };
    for (path, access) in &accesses {
        if is_sqlite_index(path, &accesses) {
            continue;
        }
        let state = hashes.state(path.as_path());
        let hash = state.as_ref().ok().and_then(|(state, _)| state.hash());
        let used = file_use(&layout.project, path.as_path(), access, hash, &lifetime);
        observer.observed.uses.extend(used);
        match state {
            Ok((state, metadata)) => observer.add(path, access, Current { state, metadata }),
            Err(_) => observer.add_doubt(Doubt::ChangedWhileRunning, path),
        }
    }

    let mut observed = observer.observed;
    observed.report = report;
    observed.inputs.sort();
    observed.writes.sort_by(|a, b| a.path.cmp(&b.path));
    observed.preconditions.sort_by(|a, b| a.path.cmp(&b.path));
    observed
}

/// Adds what the step has returned, as if it had read that before it ended.
fn add_returned(accesses: &mut SortedMap<TracedPath, Access>, layout: &Layout) {
    let worker = Tracee(std::process::id() as i32);
    let mut reads = Paths::default();
    for path in &layout.returned {
        if let Some(root) = reads.resolve_absolute(worker, path)
            && !layout.is_private(&root)
        {
            reads.read_tree(&root);
        }
    }

    for (path, read) in reads.accesses() {
        let access = accesses
            .entry(path)
            .or_insert_with(|| Access::new(read.before));
        if !access.is_mutated() {
            access.seen = access.seen.max(read.seen);
            access.content_use = access.content_use.take().or(read.content_use);
        }
        if !matches!(access.listing, Some((ListingFilter::All, _))) {
            access.listing = read.listing.or(access.listing.take());
        }
    }
}

/// Like [`observe`], but finds only [`Observed::uses`]. It hashes nothing, so it does not delay a
/// cancellation.
pub fn observe_uses(
    report: &Path,
    layout: &Layout,
    source: &dyn BlobSource,
) -> Vec<(FileUse, UseTiming)> {
    let mut report = Report::read(report, source).unwrap_or_default();
    let lifetime = report.lifetime();
    SideFiles::extract(&mut report.accesses, layout);
    let accesses = Observed::default().select_accesses(report.accesses, layout);
    let mut uses = Vec::new();
    for (path, access) in &accesses {
        let path = path.as_path();
        uses.extend(file_use(&layout.project, path, access, None, &lifetime));
    }
    uses
}

impl Observed {
    /// Returns the accesses that can be inputs or writes. Of the others, it notes the reads in
    /// private directories, and doubts those in homes.
    fn select_accesses(
        &mut self,
        accesses: SortedMap<TracedPath, Access>,
        layout: &Layout,
    ) -> SortedMap<TracedPath, Access> {
        let mut selected = SortedMap::new();
        for (path, mut access) in accesses {
            // A module outside the project counts as an ordinary file that the step has read.
            if access.module.is_some() && !path.as_path().starts_with(&layout.project) {
                access.module = None;
                access.seen = Seen::Content;
            }

            if layout.is_in_homes(path.as_path()) {
                if has_read_existing_file(&access) {
                    let reason =
                        format!("it read {path}, which another step left in HOME or TMPDIR");
                    self.doubts.push(Doubt::NotTraced(reason));
                }
            } else if layout.is_private(path.as_path()) {
                if access.seen == Seen::Content {
                    self.private_reads.push(path.as_path().into());
                }
            } else if layout.can_be_input_or_write(path.as_path(), &access) {
                selected.insert(path, access);
            }
        }
        selected
    }
}

fn has_read_existing_file(access: &Access) -> bool {
    access.seen == Seen::Content && matches!(access.before, Found::File { .. })
}

impl Layout {
    pub(crate) fn is_in_homes(&self, path: &Path) -> bool {
        self.homes
            .as_ref()
            .is_some_and(|homes| path.starts_with(homes))
    }

    pub(crate) fn is_private(&self, path: &Path) -> bool {
        let project_root = self.fresh_directory.as_ref().unwrap_or(&self.project);
        let is_in_project = path.starts_with(project_root);
        self.private
            .iter()
            .any(|directory| self.covers(directory, path, is_in_project))
    }

    /// Whether `path` belongs to one of Dagmar's directories. A copy of the project may lie inside
    /// that directory, and the files of the copy do not belong to it.
    fn covers(&self, directory: &Path, path: &Path, is_in_project: bool) -> bool {
        path.starts_with(directory) && !(is_in_project && self.project.starts_with(directory))
    }

    pub(crate) fn can_be_input_or_write(&self, path: &Path, access: &Access) -> bool {
        let is_in_project = path.starts_with(&self.project);
        let is_state = self
            .state
            .as_ref()
            .is_some_and(|state| self.covers(state, path, is_in_project));
        if is_state && !has_read_existing_file(access) {
            return false;
        }
        if !is_in_project && (is_java_process_file(path) || is_kernel_cache(path)) {
            return false;
        }

        // The directories above the step's own differ between attempts and always exist, so they
        // count only if the step has listed them.
        let is_above_private =
            !is_in_project && self.private.iter().any(|own| own.starts_with(path));
        let is_above_own = is_above_private || self.project.starts_with(path);
        !is_above_own || access.listing.is_some()
    }
}

/// A path after the step has ended.
struct Current {
    state: FileState,
    metadata: Option<Metadata>,
}

impl Current {
    fn is_only_relinked(&self, access: &Access) -> bool {
        let stamp = self.metadata.as_ref().map(FileStamp::of);
        stamp.is_some_and(|stamp| hard_links::is_only_relinked(access, &self.state, stamp))
    }

    fn matches(&self, found: &Found) -> bool {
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
    accesses: &'a SortedMap<TracedPath, Access>,
    packages: &'a PackageQuery,
    /// New directories that the step might have emptied, had they existed. Its result holds only
    /// while they contain nothing but its own files.
    must_start_empty: SortedSet<&'a Path>,
    observed: Observed,
}

impl<'a> Observer<'a> {
    fn add(&mut self, path: &'a TracedPath, access: &Access, current: Current) {
        if access.before == Found::Special && access.seen == Seen::Content && !access.is_owned() {
            self.add_doubt(Doubt::ReadSpecialFile, path);
        }
        self.add_listing(path, access, &current);
        // `after` is set if the step may have changed the path.
        match &access.after {
            None => self.add_unmodified(path, access, current),
            Some(Found::SharedFile) => self.add_modified(path, access, current),
            Some(Found::UnfinishedFile) => {
                self.add_doubt(Doubt::ModifiedInput, path);
                self.add_write(path, current);
            }
            Some(after) if !current.matches(after) => {
                self.add_doubt(Doubt::ChangedWhileRunning, path)
            }
            // The file is unchanged: the write failed, or the step only opened it for writing.
            Some(_)
                if matches!(access.before, Found::File { .. })
                    && current.matches(&access.before) =>
            {
                self.add_input(path, Observation::State(current.state));
            }
            Some(_) => self.add_modified(path, access, current),
        }
    }

    fn add_unmodified(&mut self, path: &TracedPath, access: &Access, current: Current) {
        if let Some(module) = access.module {
            self.add_input(path, Observation::Module(module));
        }
        let is_only_imported = access.module.is_some() && access.seen < Seen::Content;
        // The module or the listing has been recorded, and is all that the step depends on.
        if is_only_imported || access.listing.is_some() {
            return;
        }

        if current.matches(&access.before) || current.is_only_relinked(access) {
            let relative = self.relative(path);
            let is_project_file = relative.is_in_project() && current.state.hash().is_some();
            if is_project_file && access.seen == Seen::Type {
                self.observed.tested_files.insert(relative);
            }
            self.add_input(path, Observation::State(current.state));
        } else {
            self.add_doubt(Doubt::ChangedWhileRunning, path);
        }
    }

    /// Records the write to a path, and the earlier state of the path if the step depended on it.
    fn add_modified(&mut self, path: &TracedPath, access: &Access, current: Current) {
        let was_edited_in_place = access.is_updated && !access.is_owned();
        let uses_old_content = access.was_read() || was_edited_in_place;
        let was_written = access.is_replaced || access.is_updated;
        let is_gone = current.state == FileState::Absent;
        // The step has looked for the path, and later only removed it: a flag file, for example.
        let was_looked_up = matches!(access.seen, Seen::Type | Seen::Metadata);
        let was_consumed = was_looked_up && !was_written && is_gone;

        let mut is_update = false;
        match &access.before {
            Found::File { .. } if uses_old_content || was_consumed => {
                let old = file_before(access);
                if let Some(old) = &old {
                    self.add_input(path, Observation::State(old.clone()));
                    if *old == current.state {
                        // Rewritten with the same content, so there is no write to restore.
                        return;
                    }
                }
                let is_same_content = old.is_some_and(|old| old.hash() == current.state.hash());
                is_update = uses_old_content && !is_same_content;
            }
            // The step has followed or moved the link.
            Found::Link(target) if access.was_read() => {
                self.add_input(path, Observation::State(FileState::Link(target.clone())));
            }
            Found::Absent if was_consumed => {
                self.add_input(path, Observation::State(FileState::Absent));
            }
            Found::Absent => {
                self.add_earlier_absence(path, access, &current);
                let has_content = matches!(current.state, FileState::File { size: 1.., .. });
                is_update = was_edited_in_place && has_content;
            }
            _ => {}
        }

        if is_update {
            self.add_update(path, access);
        } else if let Some(found) = self.prior(path, access, &current) {
            self.add_precondition(path, found);
        }
        let is_temporary = access.before == Found::Absent && was_written && is_gone;
        if !is_temporary {
            self.add_write(path, current);
        }
    }

    /// For a path that the step has created: records an input if an existing file would have made a
    /// difference.
    fn add_earlier_absence(&mut self, path: &TracedPath, access: &Access, current: &Current) {
        let written = current.state.hash();
        let is_rewritten = access.is_owned() && written.is_some();
        if access.is_updated && !is_rewritten {
            // After `>> log`, for example, earlier content would have become part of the result.
            self.add_input(path, Observation::AbsentOrEmpty);
        } else if let Some(written) = written
            && (access.is_updated || access.seen > Seen::Nothing)
        {
            // The step looked first, and might have used a file instead of writing its own.
            self.add_input(path, Observation::AbsentOrOwn(written));
        }
    }

    /// Records that the step has changed a file after reading it, or has appended to it.
    fn add_update(&mut self, path: &TracedPath, access: &Access) {
        if self.is_only_writer(access) {
            self.add_precondition(path, Prior::Content);
        } else {
            self.add_doubt(Doubt::ModifiedInput, path);
        }
    }

    fn is_only_writer(&self, access: &Access) -> bool {
        if access.after == Some(Found::SharedFile) {
            return false;
        }
        let Found::File { stamp, .. } = access.before else {
            return true;
        };
        // The hash is missing if the file is large, or if somebody changed it after the step read it.
        let is_hashed = access.hash_before.is_some();
        match self.layout.in_place_since {
            // The time reveals earlier steps of the run, even those without a trace.
            Some(run_start) if stamp.is_modified_since(run_start) => false,
            // In place, only the content after the update is ever compared.
            Some(_) => is_hashed || stamp.size > HASHED_BEFORE_BYTES_MAX,
            None => is_hashed,
        }
    }

    fn prior(&self, path: &TracedPath, access: &Access, current: &Current) -> Option<Prior> {
        let changed = ChangedPath {
            accesses: self.accesses,
            path,
            access,
            left: &current.state,
        };
        changed.prior()
    }

    fn add_precondition(&mut self, path: &TracedPath, found: Prior) {
        let path = self.relative(path);
        self.observed
            .preconditions
            .push(Precondition { path, found });
    }

    fn add_write(&mut self, path: &TracedPath, current: Current) {
        // A link into the attempt's private files would dangle when restored for another attempt.
        if let FileState::Link(target) = &current.state
            && self
                .layout
                .private
                .iter()
                .any(|own| Path::new(OsStr::from_bytes(target)).starts_with(own))
        {
            self.add_doubt(Doubt::UnrestorableWrite, path);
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

    /// Records the entries of a directory as an input, if the step depends on them.
    fn add_listing(&mut self, path: &'a TracedPath, access: &Access, current: &Current) {
        let is_new = access.before == Found::Absent && access.is_replaced;
        if is_new && current.state != FileState::Directory {
            return;
        }
        let must_start_empty = is_new && self.might_have_emptied(path.as_path(), access);
        if must_start_empty {
            self.must_start_empty.insert(path.as_path());
        }

        if let Some((filter, names)) = &access.listing {
            let (listing, is_changed_by_others) =
                self.compare_listing(path, access, *filter, names);
            if is_changed_by_others {
                self.add_doubt(Doubt::ChangedWhileRunning, path);
            }
            self.add_input(path, Observation::Listing(listing));
        } else if must_start_empty {
            // Without a listing the step has not seen what others have added, so there is no doubt.
            let (listing, _) = self.compare_listing(path, access, ListingFilter::All, &[]);
            self.add_input(path, Observation::Listing(listing));
        }
    }

    /// Whether the step might have emptied a directory that it created, had it existed already, as
    /// in `rm -rf out; mkdir out`. Paths are added in sorted order, so its parent is decided by
    /// now.
    fn might_have_emptied(&self, directory: &Path, access: &Access) -> bool {
        access.seen > Seen::Nothing
            || access.is_removed
            || directory
                .parent()
                .is_some_and(|parent| self.must_start_empty.contains(parent))
    }

    /// Compares the entries that the step has `listed`, which are sorted, with the present ones,
    /// and separates those that it depends on from its own. Also returns whether another process
    /// has added or removed an entry.
    fn compare_listing(
        &self,
        path: &TracedPath,
        access: &Access,
        filter: ListingFilter,
        listed: &[EntryName],
    ) -> (Listing, bool) {
        let present = list_directory(path.as_path()).unwrap_or_default();
        let mut listing = Listing {
            filter,
            may_be_absent: access.is_replaced,
            ..Listing::default()
        };
        if filter == ListingFilter::PackageMetadata {
            listing.packages = Some(Box::new(self.packages.clone()));
        }
        let mut is_changed_by_others = false;

        let all_names: SortedSet<&EntryName> = listed.iter().chain(&present).collect();
        for name in all_names {
            if self
                .layout
                .is_ignored(&path.join(name), name.is_directory())
            {
                continue;
            }
            let was_listed = listed.binary_search(name).is_ok();
            let exists = present.binary_search(name).is_ok();
            if !listing.counts(name) {
                // The entry cannot affect the step, but its name may tell the version of a package.
                if was_listed && listing.records(name) {
                    listing.names.push(name.clone());
                }
                continue;
            }
            match self.role_of(&path.join(name), exists) {
                EntryRole::Own if exists => listing.ignored.push(name.clone()),
                EntryRole::Own => {}
                EntryRole::Deleted => listing.names.push(name.clone()),
                EntryRole::Foreign => {
                    is_changed_by_others |= was_listed != exists;
                    if was_listed {
                        listing.names.push(name.clone());
                    }
                }
            }
        }
        (listing, is_changed_by_others)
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

    fn add_input(&mut self, path: &TracedPath, observed: Observation) {
        self.observed.inputs.push(Input {
            path: self.relative(path),
            observed,
        });
    }

    fn add_doubt(&mut self, doubt: fn(TracedPath) -> Doubt, path: &TracedPath) {
        self.observed.doubts.push(doubt(self.relative(path)));
    }

    fn relative(&self, path: &TracedPath) -> TracedPath {
        TracedPath::within(&self.layout.project, path.as_path())
    }
}

/// The file that the step first found at a path. None unless the tracer has hashed it in time.
pub fn file_before(access: &Access) -> Option<FileState> {
    let Found::File {
        stamp,
        is_executable,
    } = &access.before
    else {
        return None;
    };
    Some(FileState::File {
        hash: access.hash_before?,
        size: stamp.size,
        is_executable: *is_executable,
    })
}

/// What an entry of a listed directory is to the step.
enum EntryRole {
    /// An output, a temporary file, or one of Dagmar's.
    Own,
    /// It existed before, and the step has removed it.
    Deleted,
    /// The step has neither created nor removed it.
    Foreign,
}
