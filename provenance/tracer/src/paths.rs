//! The state of every path that a step has named, and the effect of each operation on it.
//!
//! An operation is recorded before the kernel performs it, so it may still fail. Comparing the path
//! before and after the step reveals that.
//!
//! The aim is to tell inputs from outputs. Once a step has replaced or removed a path, later reads
//! of it are no longer inputs: `echo x > f; cat f` does not depend on the old `f`.

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use dagmar_storage::trace::{ListingFilter, TracedPath, list_directory};
use dagmar_storage::tree::LINKS_MAX;
use dagmar_storage::{hash, regular_file};
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Digest;
use libc::c_int;

use crate::content_use::{have_same_content, version_at};
use crate::other_writers::OtherWriters;
use crate::report::{Access, ContentChange, ContentUse, Found, Seen, now};
use crate::startup_files::StartupFiles;
use crate::tracee::Tracee;

/// A larger file is not hashed before the step may change it, since even a query opens its database
/// for writing. Its earlier content is then known only if the worker remembers the hash.
pub const HASHED_BEFORE_BYTES_MAX: u64 = 256 << 20;
/// As in Linux.
const SHEBANG_BYTES_MAX: u64 = 256;
const INTERPRETERS_MAX: usize = 4;

#[derive(Default)]
pub struct Paths {
    /// By absolute path without links.
    accesses: HashMap<OsString, Access>,
    /// By absolute path without links.
    assumed_reads: HashMap<OsString, AssumedRead>,
    /// The missing file that a thread is opening without truncation, until the call returns.
    creations: HashMap<Tracee, Creation>,
    startup_files: StartupFiles,
    /// See [`Paths::note_unfinished_files`].
    unfinished_files: HashSet<OsString>,
    other_writers: OtherWriters,
}

struct Creation {
    path: PathBuf,
    is_for_writing: bool,
}

/// A file that was opened for reading and writing. `read` is not traced, so the file counts as
/// read. That is taken back if the thread discards the content before its process has read another
/// byte or has mapped the file.
struct AssumedRead {
    thread: Tracee,
    /// The value of [`Tracee::bytes_read`] when the file was opened.
    bytes_read: u64,
    seen_before: Seen,
}

/// What to do with a symbolic link at the end of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LastLink {
    Follow,
    Keep,
}

/// Where a walk along a path has stopped.
enum Walked {
    ToEnd(PathBuf),
    /// At a link in `directory`. `rest` is its target, followed by the remaining components.
    ToLink {
        directory: PathBuf,
        rest: PathBuf,
    },
}

struct Move {
    from: PathBuf,
    to: PathBuf,
}

impl Paths {
    /// Resolves `path` as the kernel will, and records the links on the way as read. A relative
    /// path starts at `base`, which must not contain links.
    ///
    /// Returns None if the caller has nothing to record: the call will fail on the way, or the path
    /// leads to /proc, /sys, a device or an anonymous pipe.
    pub fn resolve(
        &mut self,
        thread: Tracee,
        base: &Path,
        path: &Path,
        last_link: LastLink,
    ) -> Option<PathBuf> {
        // A trailing slash makes the kernel follow a final link, even for `lstat`.
        let last_link = if path.as_os_str().as_bytes().ends_with(b"/") {
            LastLink::Follow
        } else {
            last_link
        };

        let (start, unresolved) = self.split_at_known_directory(path).unwrap_or((base, path));
        let mut start = start.to_owned();
        let mut unresolved = unresolved.to_owned();
        for _ in 0..=LINKS_MAX {
            match self.walk(thread, start, &unresolved, last_link)? {
                Walked::ToEnd(resolved) => return (!is_virtual(&resolved)).then_some(resolved),
                Walked::ToLink { directory, rest } => {
                    start = directory;
                    unresolved = rest;
                }
            }
        }
        None
    }

    /// Resolves a path that starts at the root, and follows a link at its end.
    pub fn resolve_absolute(&mut self, thread: Tracee, path: &Path) -> Option<PathBuf> {
        self.resolve(thread, "/".as_ref(), path, LastLink::Follow)
    }

    /// Splits a path into its directory and its last name, if the directory needs no resolving.
    /// Recorded paths are absolute and have no links, and most calls are in a recorded directory.
    fn split_at_known_directory<'p>(&self, path: &'p Path) -> Option<(&'p Path, &'p Path)> {
        let bytes = path.as_os_str().as_bytes();
        let slash = bytes.iter().rposition(|byte| *byte == b'/')?;
        let directory = OsStr::from_bytes(&bytes[..slash]);
        let name = OsStr::from_bytes(&bytes[slash + 1..]);

        let access = self.accesses.get(directory)?;
        let is_known = access.before == Found::Directory && !access.is_mutated();
        is_known.then(|| (Path::new(directory), Path::new(name)))
    }

    /// Walks along `path` until it ends or a link has to be followed. None if it leads to no file.
    fn walk(
        &mut self,
        thread: Tracee,
        start: PathBuf,
        path: &Path,
        last_link: LastLink,
    ) -> Option<Walked> {
        let mut resolved = start;
        let mut components = path.components();
        while let Some(component) = components.next() {
            match component {
                Component::Normal(name) => push_name(&mut resolved, name, thread),
                Component::RootDir => {
                    resolved = "/".into();
                    continue;
                }
                Component::ParentDir => {
                    resolved.pop();
                    continue;
                }
                Component::CurDir | Component::Prefix(_) => continue,
            }
            let rest = components.as_path();
            let is_last = rest.as_os_str().is_empty();
            if is_last && last_link == LastLink::Keep {
                break;
            }

            let target: PathBuf = if is_virtual(&resolved) {
                // Nothing is recorded here, but a link such as `/dev/stdin` may lead to a real
                // file.
                match fs::read_link(&resolved) {
                    Ok(target) if resolved.starts_with("/proc") => real_target(target)?,
                    Ok(target) => target,
                    Err(_) => continue,
                }
            } else {
                match self.found(&resolved) {
                    Found::Link(target) => {
                        self.see(&resolved, Seen::Content);
                        OsStr::from_bytes(&target).into()
                    }
                    Found::Directory => continue,
                    _ if is_last => break,
                    _ => {
                        self.see_absent_below(resolved, rest);
                        return None;
                    }
                }
            };
            resolved.pop();
            return Some(Walked::ToLink {
                directory: resolved,
                rest: target.join(rest),
            });
        }
        Some(Walked::ToEnd(resolved))
    }

    /// Records a call that fails because `parent` is not a directory. The whole path is recorded as
    /// absent, since other content may appear in `parent` without affecting the step. If `rest`
    /// contains `..`, the whole path has no normal form, and `parent` is recorded instead.
    fn see_absent_below(&mut self, mut parent: PathBuf, rest: &Path) {
        if is_plain(rest) {
            parent.extend(rest);
        }
        self.see(&parent, Seen::Metadata);
    }

    /// What is at a path now. Directories and links are looked at once, unless the step changes
    /// them.
    pub fn found(&mut self, path: &Path) -> Found {
        let Some(access) = self.accesses.get(path.as_os_str()) else {
            return self.access(path).before.clone();
        };
        match &access.before {
            found @ (Found::Directory | Found::Link(_)) if !access.is_mutated() => found.clone(),
            _ => Found::at(path),
        }
    }

    /// Whether the step has found a file or a directory at a path, and has left it alone.
    pub fn is_known_to_exist(&self, path: &Path) -> bool {
        self.accesses.get(path.as_os_str()).is_some_and(|access| {
            matches!(access.before, Found::File { .. } | Found::Directory) && !access.is_mutated()
        })
    }

    /// The record of a path. The first call for a path notes what is there.
    pub fn access(&mut self, path: &Path) -> &mut Access {
        self.accesses
            .entry(path.into())
            .or_insert_with(|| Access::new(Found::at(path)))
    }

    /// Records what the process has done with a path before it was forked.
    pub fn inherit(&mut self, path: PathBuf, mut access: Access) {
        access.content_use = None;
        self.accesses.insert(path.into_os_string(), access);
    }

    /// Records that the step has learned this much about what is at a path.
    pub fn see(&mut self, path: &Path, seen: Seen) {
        if seen == Seen::Content {
            // This read must not be taken back together with an earlier, assumed one.
            self.assumed_reads.remove(path.as_os_str());
            self.note_read(path);
        }
        let access = self.access(path);
        if access.is_owned() {
            access.is_read_back |= seen == Seen::Content;
        } else {
            access.seen = access.seen.max(seen);
        }
    }

    fn note_read(&mut self, path: &Path) {
        if let Some(version) = version_at(path) {
            ContentUse::of(self.access(path)).note_read(version);
        }
    }

    fn note_change(&mut self, path: &Path, change: ContentChange) {
        ContentUse::of(self.access(path)).note_change(change);
    }

    pub fn import(&mut self, path: &Path, source: Option<Digest>) {
        self.note_read(path);
        let access = self.access(path);
        if access.is_owned() {
            access.is_read_back = true;
        } else if access.module.is_some() && access.module != source {
            // The step has imported two versions, and `module` can hold only one. Count the file as
            // read, so that the comparison after the step notices the change.
            access.seen = Seen::Content;
        } else {
            access.module = source;
        }
    }

    pub fn open(&mut self, thread: Tracee, path: &Path, flags: c_int) {
        let has = |flag| flags & flag != 0;
        let mode = flags & libc::O_ACCMODE;
        // O_TMPFILE includes O_DIRECTORY.
        if has(libc::O_PATH | libc::O_DIRECTORY) {
            return self.see(path, Seen::Metadata);
        }
        if mode == libc::O_RDONLY && !has(libc::O_CREAT | libc::O_TRUNC) {
            return self.see(path, Seen::Content);
        }

        match self.found(path) {
            Found::Absent if !has(libc::O_CREAT) => self.see(path, Seen::Metadata),
            // Had the file existed, the call would have failed.
            Found::Absent if has(libc::O_EXCL) => {
                self.see(path, Seen::Metadata);
                self.replace(thread, path);
            }
            Found::Absent if has(libc::O_TRUNC) => self.replace(thread, path),
            // The step has removed the file itself, so it starts empty whatever was there before.
            Found::Absent if self.access(path).is_removed => self.replace(thread, path),
            Found::Absent => {
                self.update(path);
                self.note_change(path, ContentChange::InPlace);
                let creation = Creation {
                    path: path.to_owned(),
                    is_for_writing: mode != libc::O_RDONLY,
                };
                // The file can be watched for other writers only once it exists.
                self.creations.insert(thread, creation);
                return;
            }
            _ if has(libc::O_CREAT) && has(libc::O_EXCL) => self.see(path, Seen::Metadata),
            Found::File { .. } if has(libc::O_TRUNC) => {
                // Without O_CREAT, the call also tells the step that the file exists.
                if !has(libc::O_CREAT) {
                    self.see(path, Seen::Metadata);
                }
                self.replace(thread, path);
            }
            found @ Found::File { .. } => {
                // A file that has changed since the step first saw it is its own, or shared already.
                if self.access(path).before == found {
                    self.other_writers.watch(path);
                }
                self.update(path);
                self.note_change(path, ContentChange::InPlace);
                if mode != libc::O_WRONLY {
                    self.assume_read(thread, path);
                }
            }
            _ => self.see(path, Seen::Content),
        }
        if mode != libc::O_RDONLY {
            self.other_writers.note_own_open(path);
        }
    }

    /// Whether [`Self::end_call`] needs the result of the thread's current call.
    pub fn awaits_return(&self, thread: Tracee) -> bool {
        self.creations.contains_key(&thread)
    }

    pub fn abandon_call(&mut self, thread: Tracee) {
        self.creations.remove(&thread);
    }

    /// Starts to watch the file that a thread has just created, if any.
    pub fn end_call(&mut self, thread: Tracee, result: i64) {
        if let Some(creation) = self.creations.remove(&thread)
            && result >= 0
        {
            self.other_writers.watch_created(&creation.path);
            if creation.is_for_writing {
                self.other_writers.note_own_open(&creation.path);
            }
        }
    }

    /// Call it when a file is mapped: reading it from memory leaves no sign in any counter.
    pub fn confirm_read(&mut self, path: &Path) {
        self.assumed_reads.remove(path.as_os_str());
    }

    fn assume_read(&mut self, thread: Tracee, path: &Path) {
        let seen_before = self.access(path).seen;
        self.see(path, Seen::Content);
        if let Some(bytes_read) = thread.bytes_read() {
            let assumed = AssumedRead {
                thread,
                bytes_read,
                seen_before,
            };
            self.assumed_reads.insert(path.into(), assumed);
        }
    }

    /// Records a program, and the interpreters that its `#!` line leads to.
    pub fn execute(&mut self, thread: Tracee, program: &Path) {
        let mut program = program.to_owned();
        for _ in 0..=INTERPRETERS_MAX {
            self.see(&program, Seen::Content);
            let next = interpreter_of(&program).and_then(|interpreter| {
                let directory = thread.descriptor(libc::AT_FDCWD).ok()?;
                self.resolve(thread, &directory, &interpreter, LastLink::Follow)
            });
            let Some(next) = next else { return };
            program = next;
        }
    }

    pub fn list(&mut self, path: &Path, filter: ListingFilter) {
        match &mut self.access(path).listing {
            // The lesser filter selects more entries.
            Some((recorded, _)) => *recorded = filter.min(*recorded),
            listing => *listing = list_directory(path).ok().map(|names| (filter, names)),
        }
    }

    /// Records a change that keeps the content, or some of it.
    pub fn update(&mut self, path: &Path) {
        self.startup_files.note_change(path);
        let access = self.access(path);
        if !access.is_owned() {
            record_hash_before(path, access);
            access.is_updated = true;
        }
    }

    /// Like [`Self::update`], for a call that fails if the path is missing.
    pub fn update_existing(&mut self, path: &Path) {
        match self.found(path) {
            Found::File { .. } => self.update(path),
            _ => self.see(path, Seen::Metadata),
        }
    }

    /// Records that a file gets another name, through which it can be read and changed.
    pub fn link_to(&mut self, path: &Path) {
        self.see(path, Seen::Content);
        self.update_existing(path);
        // The link changes the file's metadata, so only a hash can show that the content is the
        // same.
        record_hash_before_up_to(u64::MAX, path, self.access(path));
    }

    /// Records a change that keeps nothing of the old content.
    pub fn replace(&mut self, thread: Tracee, path: &Path) {
        self.discard(thread, path).is_replaced = true;
        self.note_change(path, ContentChange::InPlace);
    }

    /// Like [`Self::replace`], for a call that fails if the path exists.
    pub fn create(&mut self, thread: Tracee, path: &Path) {
        self.see(path, Seen::Metadata);
        if self.found(path) == Found::Absent {
            self.replace(thread, path);
        }
    }

    /// An existing directory counts as created too: the step ends up with a directory either way.
    /// `preconditions` decides whether its earlier existence matters.
    pub fn make_directory(&mut self, thread: Tracee, path: &Path) {
        match self.found(path) {
            Found::Absent | Found::Directory if self.access(path).is_ensured => {}
            Found::Absent | Found::Directory => self.replace(thread, path),
            _ => self.see(path, Seen::Metadata),
        }
    }

    /// Records that a thread is about to make the absolute `path` and its missing parents, and will
    /// not act on which of them exist. The step owns them from now on, so the calls that follow tell
    /// it nothing.
    pub fn ensure_directory(&mut self, thread: Tracee, path: &Path) {
        let mut directory = PathBuf::from("/");
        let mut components = path.components();
        while let Some(component) = components.next() {
            let name = Path::new(component.as_os_str());
            let Some(next) = self.resolve(thread, &directory, name, LastLink::Follow) else {
                return;
            };
            directory = next;
            match self.found(&directory) {
                Found::Directory => {}
                Found::Absent if is_plain(components.as_path()) => break,
                _ => return,
            }
        }

        self.mark_ensured(thread, &directory);
        for missing in components {
            directory.push(missing);
            self.mark_ensured(thread, &directory);
        }
    }

    fn mark_ensured(&mut self, thread: Tracee, directory: &Path) {
        if !self.access(directory).is_mutated() {
            self.replace(thread, directory);
            self.access(directory).is_ensured = true;
        }
    }

    pub fn remove(&mut self, thread: Tracee, path: &Path) {
        self.discard(thread, path).is_removed = true;
        if version_at(path).is_some() {
            self.note_change(path, ContentChange::Removed(now()));
        }
    }

    /// Records that `from` moves to `to`, with everything below it.
    pub fn rename(&mut self, thread: Tracee, from: &Path, to: &Path) {
        let moves = self.read_moved_tree(from, to);
        self.record_moves(thread, moves);
    }

    /// Records that two paths swap places. Both trees are read before the step owns either.
    pub fn exchange(&mut self, thread: Tracee, first: &Path, second: &Path) {
        let mut moves = self.read_moved_tree(first, second);
        moves.extend(self.read_moved_tree(second, first));
        self.record_moves(thread, moves);
    }

    fn record_moves(&mut self, thread: Tracee, moves: Vec<Move>) {
        for Move { from, to } in moves {
            let is_first_change = !self.access(&to).is_mutated();
            let replaced = if is_first_change {
                version_at(&to)
            } else {
                None
            };
            // Steps that fill a shared cache in this way do not disturb each other.
            let keeps_content = replaced.is_some() && have_same_content(&from, &to);
            self.remove(thread, &from);
            self.discard(thread, &to).is_replaced = true;
            if !keeps_content {
                let at = now();
                self.note_change(&to, ContentChange::Renamed { at, replaced });
            }
        }
    }

    /// Records everything at and below a path as read.
    pub fn read_tree(&mut self, root: &Path) {
        self.read_moved_tree(root, root);
    }

    /// Records everything at and below `from` as read, since it becomes the content of `to`, and
    /// pairs each path with its new one.
    fn read_moved_tree(&mut self, from: &Path, to: &Path) -> Vec<Move> {
        let mut pending = vec![Move {
            from: from.to_owned(),
            to: to.to_owned(),
        }];
        let mut moves = Vec::new();
        while let Some(Move { from, to }) = pending.pop() {
            self.see(&from, Seen::Content);
            match self.found(&from) {
                Found::Absent => continue,
                Found::Directory => {
                    self.list(&from, ListingFilter::All);
                    for entry in list_directory(&from).unwrap_or_default() {
                        let name = entry.as_os_str();
                        pending.push(Move {
                            from: from.join(name),
                            to: to.join(name),
                        });
                    }
                }
                _ => {}
            }
            moves.push(Move { from, to });
        }
        moves
    }

    /// Called before the step replaces or removes a path. If it has looked at the file, this is
    /// the last chance to hash it.
    fn discard(&mut self, thread: Tracee, path: &Path) -> &mut Access {
        self.startup_files.note_change(path);
        if let Some(assumed) = self.assumed_reads.remove(path.as_os_str())
            && assumed.thread == thread
            && thread.bytes_read() == Some(assumed.bytes_read)
        {
            self.access(path).seen = assumed.seen_before;
        }

        let access = self.access(path);
        if !access.is_mutated() {
            ContentUse::of(access).note_discard(path);
        }
        if !access.is_owned() && access.seen > Seen::Nothing {
            record_hash_before(path, access);
        }
        access.is_ensured = false;
        access
    }

    /// The accesses for a report, with the current state of each path that may have changed.
    pub fn accesses(&mut self) -> SortedMap<TracedPath, Access> {
        let unshared = self.other_writers.take_unshared_files();
        let used = self.accesses.iter().filter(|(_, access)| access.is_used());
        let complete = |(path, access): (&OsString, &Access)| {
            let mut after = access.is_mutated().then(|| Found::at(path.as_ref()));
            if self.unfinished_files.contains(path) {
                after = Some(Found::UnfinishedFile);
            } else if let Some(left) = &after
                && may_have_other_writer(access, left, unshared.contains(Path::new(path)))
            {
                after = Some(Found::SharedFile);
            }
            let mut access = access.clone();
            access.after = after;
            (TracedPath::new(path), access)
        };
        used.map(complete).collect()
    }

    /// Call it when a resident process has imported and constructed its function.
    pub fn end_startup(&mut self) {
        self.startup_files = StartupFiles::of(&self.accesses);
    }

    /// At the end of an item, finds the files that its process has created and still has open. The
    /// item's data may be in a buffer, and another process would start the file anew, so a cache hit
    /// for any of the items would lose a part of it. The same holds for its [`StartupFiles`].
    pub fn note_unfinished_files(&mut self, thread: Tracee) {
        let open_files = LazyCell::new(|| thread.files_open_for_writing());
        let earlier = std::mem::take(&mut self.unfinished_files);
        for (path, access) in &self.accesses {
            if !access.is_mutated() {
                continue;
            }
            let is_created =
                access.is_replaced || access.before == Found::Absent || earlier.contains(path);
            if is_created && open_files.contains(Path::new(path)) {
                self.unfinished_files.insert(path.clone());
            }
        }
        self.unfinished_files
            .extend(self.startup_files.take_changed());
    }

    /// Keeps what can affect the later items of a resident process, and forgets the rest, so that
    /// reports do not grow with the number of items. `item_paths` are the files and directories
    /// that belonged only to the item that has ended.
    pub fn end_item(&mut self, thread: Tracee, item_paths: &[PathBuf]) {
        self.assumed_reads.clear();
        self.forget_trees(thread, item_paths);

        let open_files = LazyCell::new(|| thread.files_open_for_writing());
        for (path, access) in &mut self.accesses {
            access.content_use = None;
            if access.is_mutated() {
                let path = Path::new(path);
                *access = inherit(access, Found::at(path), || open_files.contains(path));
            }
        }
        self.accesses.retain(|_, access| access.is_used());
    }

    /// Forgets everything at and below `roots`, and the directories above them that were not
    /// listed.
    fn forget_trees(&mut self, thread: Tracee, roots: &[PathBuf]) {
        let mut resolved: Vec<PathBuf> = Vec::new();
        for root in roots {
            resolved.extend(self.resolve_absolute(thread, root));
        }
        let roots: HashSet<&OsStr> = resolved.iter().map(|root| root.as_os_str()).collect();
        let above_roots: HashSet<&OsStr> = resolved
            .iter()
            .flat_map(|root| root.ancestors())
            .map(Path::as_os_str)
            .collect();

        self.accesses.retain(|path, access| {
            let is_in_tree = Path::new(path)
                .ancestors()
                .any(|ancestor| roots.contains(ancestor.as_os_str()));
            let only_leads_to_tree =
                above_roots.contains(path.as_os_str()) && access.listing.is_none();
            !is_in_tree && !only_leads_to_tree
        });
    }
}

/// Whether another process may have changed a file whose earlier content the step has kept or used.
/// `is_unshared` says that only the step has opened the file for writing.
fn may_have_other_writer(access: &Access, after: &Found, is_unshared: bool) -> bool {
    if access.before == Found::Absent {
        let has_content = matches!(after, Found::File { stamp, .. } if stamp.size > 0);
        return has_content && !access.is_owned() && !is_unshared;
    }
    let Found::File { stamp: old, .. } = access.before else {
        return false;
    };
    let Found::File { stamp: new, .. } = *after else {
        return !access.is_owned();
    };
    let is_written_by_others = !is_unshared && !old.equals_except_ctime(new);
    if access.is_owned() {
        access.is_updated && access.was_read() && is_written_by_others
    } else {
        // Renaming another file to this path needs no opening.
        is_written_by_others || !old.is_same_file(new)
    }
}

/// Whether a path has nothing but names, and so no `..`.
fn is_plain(path: &Path) -> bool {
    path.components()
        .all(|component| matches!(component, Component::Normal(_)))
}

/// Appends `name` as `thread` means it: read by the tracer, `/proc/self` would name the tracer.
fn push_name(directory: &mut PathBuf, name: &OsStr, thread: Tracee) {
    if (name == "self" || name == "thread-self") && directory.as_path() == Path::new("/proc") {
        directory.push(thread.0.to_string());
    } else {
        directory.push(name);
    }
}

/// The access with which later items start, for a path that the ended item may have changed and has
/// left as `now`. The write belongs to that item alone, but the process may remember what it read.
fn inherit(access: &Access, now: Found, is_still_open: impl FnOnce() -> bool) -> Access {
    let is_file = matches!(now, Found::File { .. });
    let was_absent = access.before == Found::Absent;
    let is_read_input = access.was_read() && !was_absent;
    let is_listed_directory = access.listing.is_some() && now == Found::Directory;
    if is_read_input || is_listed_directory {
        // Keep the file or the entries as the process saw them. If they have changed since, later
        // items depend on a state that no longer exists, and are not cached.
        let Access { seen, module, .. } = *access;
        let before = if access.listing.is_some() {
            now
        } else {
            access.before.clone()
        };

        Access {
            seen,
            module,
            listing: access.listing.clone(),
            ..Access::new(before)
        }
    } else if is_file && is_still_open() {
        // Later items can write to the open descriptor, which the tracer does not see.
        Access {
            is_updated: true,
            ..Access::new(now)
        }
    } else if is_file && access.is_read_back && access.seen > Seen::Nothing {
        // The item looked for the file, wrote it and read it, as with a cached download. It would
        // have used any file that it had found there, so the file is an input of later items.
        Access {
            seen: Seen::Content,
            ..Access::new(now)
        }
    } else {
        Access::new(now)
    }
}

/// Whether a resolved path describes the machine or a process, instead of holding data.
fn is_virtual(path: &Path) -> bool {
    // This runs for every component of every path, where `Path::starts_with` is too slow.
    let is_in = |directory: &[u8]| {
        let rest = path.as_os_str().as_bytes().strip_prefix(directory);
        matches!(rest, Some([] | [b'/', ..]))
    };
    let is_device = is_in(b"/dev") && !is_in(b"/dev/shm");
    is_device || is_in(b"/proc") || is_in(b"/sys")
}

/// The target of a link in /proc, unless it is a pipe, a socket or a deleted file.
pub fn real_target(target: PathBuf) -> Option<PathBuf> {
    (target.is_absolute() && !target.as_os_str().as_bytes().ends_with(b" (deleted)"))
        .then_some(target)
}

/// Hashes a file that the step is about to change, if it still is the one that the step first
/// found.
pub fn record_hash_before(path: &Path, access: &mut Access) {
    record_hash_before_up_to(HASHED_BEFORE_BYTES_MAX, path, access);
}

fn record_hash_before_up_to(bytes_max: u64, path: &Path, access: &mut Access) {
    if let Found::File { stamp, .. } = access.before
        && access.hash_before.is_none()
        && stamp.size <= bytes_max
        && Found::at(path) == access.before
        && let Ok(digest) = regular_file::open(path).and_then(hash)
        && Found::at(path) == access.before
    {
        access.hash_before = Some(digest);
    }
}

fn interpreter_of(script: &Path) -> Option<PathBuf> {
    let mut start = Vec::new();
    regular_file::open(script)
        .ok()?
        .take(SHEBANG_BYTES_MAX)
        .read_to_end(&mut start)
        .ok()?;
    let line = start
        .strip_prefix(b"#!")?
        .split(|byte| matches!(byte, b'\n' | 0))
        .next()?;
    let word = line
        .split(|byte| matches!(byte, b' ' | b'\t'))
        .find(|word| !word.is_empty())?;
    Some(OsStr::from_bytes(word).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_memory_holds_data_unlike_devices_and_processes() {
        for path in ["/dev/null", "/proc", "/sys/kernel"] {
            assert!(is_virtual(path.as_ref()), "{path}");
        }
        for path in ["/dev/shm/a", "/development", "/processed/a"] {
            assert!(!is_virtual(path.as_ref()), "{path}");
        }
    }
}
