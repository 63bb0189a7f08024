//! The state of every path that a step has named, and the effect of each operation on it.
//!
//! An operation is recorded before the kernel performs it, so it may still fail. Comparing the path
//! before and after the step reveals that.
//!
//! The aim is to tell inputs from outputs. Once a step has replaced or removed a path, it *owns*
//! the path, and later reads are no longer inputs: `echo x > f; cat f` does not depend on the old
//! `f`.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use dagmar_common::ids::Digest;
use dagmar_storage::trace::{ListingFilter, TracedPath, list_directory};
use dagmar_storage::tree::LINKS_MAX;
use dagmar_storage::{hash, regular_file};
use libc::c_int;

use crate::report::{Access, Found, Seen};
use crate::tracee::Tracee;

/// A larger file is not hashed before the step changes it. Its metadata then decides whether it has
/// changed.
const HASHED_BEFORE_BYTES_MAX: u64 = 8 << 20;
/// As in Linux.
const SHEBANG_BYTES_MAX: u64 = 256;
const INTERPRETERS_MAX: usize = 4;

#[derive(Default)]
pub struct Paths {
    /// By absolute path without links.
    accesses: HashMap<OsString, Access>,
    /// Files that were opened for reading and writing, and may be truncated before they are read.
    unread: HashMap<OsString, Unread>,
    probes: HashMap<Tracee, Probe>,
}

/// The lookups of one path that a thread has made since its last other call.
struct Probe {
    path: PathBuf,
    is_first_sight: bool,
}

struct Unread {
    thread: Tracee,
    bytes_read: u64,
    seen: Seen,
}

impl Paths {
    /// Resolves `path` as the kernel will, and records the links on the way. `base` has none.
    /// Returns None for what is not a file of the step's world: /proc, /sys, devices and pipes.
    pub fn resolve(
        &mut self,
        thread: Tracee,
        base: &Path,
        path: &Path,
        follow: bool,
    ) -> Option<PathBuf> {
        // A trailing slash makes the kernel follow a final link, even for `lstat`.
        let follow = follow || path.as_os_str().as_bytes().ends_with(b"/");
        let mut resolved = base.to_owned();
        let mut rest = path.to_owned();
        let mut links = 0;
        'links: loop {
            let mut components = rest.components();
            while let Some(component) = components.next() {
                let name = match component {
                    Component::Normal(name) => name,
                    Component::RootDir => {
                        resolved = "/".into();
                        continue;
                    }
                    Component::ParentDir => {
                        resolved.pop();
                        continue;
                    }
                    Component::CurDir | Component::Prefix(_) => continue,
                };

                // Read by the tracer, `/proc/self` would name the tracer instead of the step.
                let is_self =
                    resolved == Path::new("/proc") && (name == "self" || name == "thread-self");
                resolved.push(if is_self {
                    thread.0.to_string().into()
                } else {
                    name.to_owned()
                });
                let is_last = components.as_path().as_os_str().is_empty();
                if is_last && !follow {
                    break;
                }

                let target = if is_virtual(&resolved) {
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
                        _ => return self.fail_below(resolved, components.as_path()),
                    }
                };

                links += 1;
                if links > LINKS_MAX {
                    return None;
                }
                resolved.pop();
                rest = target.join(components.as_path());
                continue 'links;
            }
            return (!is_virtual(&resolved)).then_some(resolved);
        }
    }

    /// Records a call that fails because `parent` is not a directory. The whole path is recorded as
    /// absent, since other content may appear in `parent` without affecting the step.
    fn fail_below(&mut self, mut parent: PathBuf, rest: &Path) -> Option<PathBuf> {
        if rest
            .components()
            .all(|component| matches!(component, Component::Normal(_)))
        {
            parent.extend(rest);
        }
        self.see(&parent, Seen::Metadata);
        None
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

    pub fn access(&mut self, path: &Path) -> &mut Access {
        self.accesses
            .entry(path.into())
            .or_insert_with(|| Access::new(Found::at(path)))
    }

    pub fn see(&mut self, path: &Path, seen: Seen) {
        if seen == Seen::Content {
            self.unread.remove(path.as_os_str());
        }
        let access = self.access(path);
        if access.is_owned() {
            access.is_read_back |= seen == Seen::Content;
        } else {
            access.seen = access.seen.max(seen);
        }
    }

    pub fn import(&mut self, path: &Path, source: Option<Digest>) {
        let access = self.access(path);
        if access.is_owned() {
            access.is_read_back = true;
        } else if access.module.is_some() && access.module != source {
            // No one hash describes two versions. As a plain read, the file is found to have changed.
            access.seen = Seen::Content;
        } else {
            access.module = source;
        }
    }

    pub fn look_up(&mut self, thread: Tracee, path: PathBuf) {
        let is_first_sight = self.access(&path).seen == Seen::Nothing;
        self.see(&path, Seen::Metadata);
        if self
            .probes
            .get(&thread)
            .is_none_or(|probe| probe.path != path)
        {
            self.probes.insert(
                thread,
                Probe {
                    path,
                    is_first_sight,
                },
            );
        }
    }

    pub fn end_probe(&mut self, thread: Tracee) {
        self.probes.remove(&thread);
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
            Found::Absent => self.update(path),
            _ if has(libc::O_CREAT) && has(libc::O_EXCL) => self.see(path, Seen::Metadata),
            Found::File { .. } if has(libc::O_TRUNC) => self.replace(thread, path),
            Found::File { .. } => {
                self.update(path);
                // Reads are not traced, so assume that the file is read. `discard` takes that back
                // if the thread truncates the file without having read a byte.
                if mode != libc::O_WRONLY {
                    let seen = self.access(path).seen;
                    self.see(path, Seen::Content);
                    if let Some(bytes_read) = thread.bytes_read() {
                        let unread = Unread {
                            thread,
                            bytes_read,
                            seen,
                        };
                        self.unread.insert(path.into(), unread);
                    }
                }
            }
            _ => self.see(path, Seen::Content),
        }
    }

    /// Records a program, and the interpreters that its `#!` line leads to.
    pub fn execute(&mut self, thread: Tracee, program: &Path) {
        let mut program = program.to_owned();
        for _ in 0..=INTERPRETERS_MAX {
            self.see(&program, Seen::Content);
            let next = interpreter_of(&program).and_then(|interpreter| {
                self.resolve(
                    thread,
                    &thread.descriptor(libc::AT_FDCWD).ok()?,
                    &interpreter,
                    true,
                )
            });
            let Some(next) = next else { return };
            program = next;
        }
    }

    pub fn list(&mut self, path: &Path, filter: ListingFilter) {
        match &mut self.access(path).listing {
            Some((recorded, _)) => *recorded = filter.min(*recorded),
            listing => *listing = list_directory(path).ok().map(|names| (filter, names)),
        }
    }

    /// Records a change that keeps the content, or some of it.
    pub fn update(&mut self, path: &Path) {
        let access = self.access(path);
        if !access.is_owned() {
            hash_before(path, access);
            access.is_updated = true;
        }
    }

    /// The same for a call that fails if the path is missing.
    pub fn update_existing(&mut self, path: &Path) {
        match self.found(path) {
            Found::File { .. } => self.update(path),
            _ => self.see(path, Seen::Metadata),
        }
    }

    pub fn replace(&mut self, thread: Tracee, path: &Path) {
        self.discard(thread, path).is_replaced = true;
    }

    /// The same for a call that fails if the path exists.
    pub fn create(&mut self, thread: Tracee, path: &Path) {
        match self.found(path) {
            Found::Absent => self.replace(thread, path),
            _ => self.see(path, Seen::Metadata),
        }
    }

    /// The step gets its directory whether or not that exists already.
    pub fn make_directory(&mut self, thread: Tracee, path: &Path) {
        match self.found(path) {
            Found::Absent | Found::Directory => self.replace(thread, path),
            _ => self.see(path, Seen::Metadata),
        }
    }

    /// A lookup directly before the removal is a part of it, as in `rm -f`. After any other, the
    /// step may have acted on what it found.
    pub fn remove(&mut self, thread: Tracee, path: &Path) {
        let probe = self
            .probes
            .remove(&thread)
            .filter(|probe| probe.is_first_sight && probe.path == path);
        let access = self.access(path);
        if access.seen == Seen::Metadata && !access.is_owned() {
            match probe {
                Some(_) => access.seen = Seen::Nothing,
                None => hash_before(path, access),
            }
        }
        self.discard(thread, path).is_removed = true;
    }

    /// Moves `from` to `to`, with everything below it. An exchange also moves `to` to `from`.
    pub fn rename(&mut self, thread: Tracee, [from, to]: [&Path; 2], is_exchange: bool) {
        let mut moves = self.moves(from, to);
        if is_exchange {
            moves.extend(self.moves(to, from));
        }
        for (from, to) in moves {
            self.remove(thread, &from);
            self.replace(thread, &to);
        }
    }

    /// Reads everything at and below `from`, and pairs each path with its new one.
    fn moves(&mut self, from: &Path, to: &Path) -> Vec<(PathBuf, PathBuf)> {
        let mut pending = vec![(from.to_owned(), to.to_owned())];
        let mut moves = Vec::new();
        while let Some((from, to)) = pending.pop() {
            self.see(&from, Seen::Content);
            match self.found(&from) {
                Found::Absent => continue,
                Found::Directory => {
                    self.list(&from, ListingFilter::All);
                    for entry in list_directory(&from).unwrap_or_default() {
                        let name = entry.as_os_str();
                        pending.push((from.join(name), to.join(name)));
                    }
                }
                _ => {}
            }
            moves.push((from, to));
        }
        moves
    }

    /// Prepares for the loss of what is at a path.
    fn discard(&mut self, thread: Tracee, path: &Path) -> &mut Access {
        let unread = self.unread.remove(path.as_os_str()).filter(|unread| {
            unread.thread == thread && thread.bytes_read() == Some(unread.bytes_read)
        });
        let access = self.access(path);
        if let Some(unread) = unread {
            access.seen = unread.seen;
        }
        if !access.is_owned() && access.seen == Seen::Content {
            hash_before(path, access);
        }
        access
    }

    pub fn accesses(&self) -> BTreeMap<TracedPath, Access> {
        let used = self.accesses.iter().filter(|(_, access)| access.is_used());
        let complete = |(path, access): (&OsString, &Access)| {
            let after = access.is_mutated().then(|| Found::at(path.as_ref()));
            (
                TracedPath::new(path),
                Access {
                    after,
                    ..access.clone()
                },
            )
        };
        used.map(complete).collect()
    }

    /// Keeps what can affect the later items of a resident process, and forgets the rest, so that
    /// reports do not grow with the number of items. `own` belongs to the item that has ended.
    pub fn end_item(&mut self, thread: Tracee, own: &[PathBuf]) {
        self.unread.clear();
        self.probes.clear();
        let resolved: Vec<PathBuf> = own
            .iter()
            .filter_map(|path| self.resolve(thread, "/".as_ref(), path, true))
            .collect();
        let above: HashSet<&OsStr> = resolved
            .iter()
            .flat_map(|path| path.ancestors())
            .map(Path::as_os_str)
            .collect();
        let own: HashSet<&OsStr> = resolved.iter().map(|path| path.as_os_str()).collect();
        let written = LazyCell::new(|| thread.files_open_for_writing());
        self.accesses.retain(|path, access| {
            let is_own = Path::new(path)
                .ancestors()
                .any(|ancestor| own.contains(ancestor.as_os_str()));
            let only_leads_to_own = above.contains(&**path) && access.listing.is_none();
            if is_own || only_leads_to_own || !access.is_used() {
                return false;
            }
            if access.is_mutated() {
                let path = Path::new(path);
                *access = inherit(access, Found::at(path), || written.contains(path));
            }
            access.is_used()
        });
    }
}

/// What later items inherit from one that may have changed a path, and has left it as `now`.
fn inherit(access: &Access, now: Found, is_still_open: impl FnOnce() -> bool) -> Access {
    let is_file = matches!(now, Found::File { .. });
    let was_absent = access.before == Found::Absent;
    let was_read = access.seen == Seen::Content || access.module.is_some();
    let is_read_input = was_read && !was_absent;
    let is_listed_directory = access.listing.is_some() && now == Found::Directory;
    if is_read_input || is_listed_directory {
        // If the path has changed, the process holds something that no later run will find there.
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
        // The tracer does not see writes to a descriptor.
        Access {
            is_updated: true,
            ..Access::new(now)
        }
    } else if is_file && access.is_read_back && access.seen > Seen::Nothing {
        // Such as a download: the process would have used any file that it had found there.
        Access {
            seen: Seen::Content,
            ..Access::new(now)
        }
    } else {
        Access::new(now)
    }
}

fn is_virtual(path: &Path) -> bool {
    let is_device = path.starts_with("/dev") && !path.starts_with("/dev/shm");
    is_device || path.starts_with("/proc") || path.starts_with("/sys")
}

/// The target of a link in /proc, unless it is a pipe, a socket or a deleted file.
pub fn real_target(target: PathBuf) -> Option<PathBuf> {
    (target.is_absolute() && !target.as_os_str().as_bytes().ends_with(b" (deleted)"))
        .then_some(target)
}

fn hash_before(path: &Path, access: &mut Access) {
    if let Found::File { stamp, .. } = access.before
        && access.hash_before.is_none()
        && stamp.size <= HASHED_BEFORE_BYTES_MAX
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
