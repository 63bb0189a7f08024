//! Decodes the system calls of stopped threads, and records their effects.
//!
//! The ptrace loop in `tracer` calls this before the kernel runs each traced call. It also receives
//! the messages that a step disguises as path lookups (see the crate documentation), and notes why
//! the report may have gaps.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dagmar_storage::trace::{ListingFilter, PackageQuery, TracedPath};
use dagmar_types::ids::Digest;
use libc::c_int;

use crate::concurrent_items::ConcurrentItems;
use crate::network::{Address, Network, is_system_socket};
use crate::paths::{LastLink, Paths, real_target};
use crate::report::{Access, Found, Report, Seen, now};
use crate::sockets::Socket;
use crate::syscalls::{self, Call, Follow, OpenFlags, PathArgument};
use crate::tracee::Tracee;
use crate::{mkdir, seccomp_filter};

const ANNOUNCEMENT_PREFIX: &[u8] = b"/dev/null/dagmar/";
const SHA256_HEX_DIGITS: usize = 64;

pub struct Recorder<'a> {
    /// None while a resident process is between two items.
    report_path: Option<PathBuf>,
    /// The files and directories that belong to the current item alone.
    item_paths: Vec<PathBuf>,
    concurrent_items: ConcurrentItems,
    paths: Paths,
    network: Network,
    hints: HashMap<Tracee, Hint>,
    /// The path of which each thread has announced that it will only test the type.
    type_tests: HashMap<Tracee, PathBuf>,
    report: Report,
    has_seen_call: bool,
    server_phase: ServerPhase,
    translate: &'a dyn Fn(&mut Report),
}

/// What a fork server has announced last. Any other process is always observed.
#[derive(PartialEq, Eq)]
pub enum ServerPhase {
    Observed,
    Paused,
    Ready { copy: Option<PathBuf> },
}

/// What a thread has announced about a later call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hint {
    IgnoreNextCall,
    FilterNextListing(ListingFilter),
}

/// A thread that is about to make a call.
#[derive(Clone, Copy)]
struct Stop {
    thread: Tracee,
    arguments: [u64; 6],
}

impl<'a> Recorder<'a> {
    pub fn new(report_path: PathBuf, translate: &'a dyn Fn(&mut Report)) -> Self {
        let report = Report {
            started_at: Some(now()),
            ..Report::default()
        };
        Recorder {
            report_path: Some(report_path),
            item_paths: Vec::new(),
            concurrent_items: ConcurrentItems::default(),
            paths: Paths::default(),
            network: Network::default(),
            hints: HashMap::new(),
            type_tests: HashMap::new(),
            report,
            has_seen_call: false,
            server_phase: ServerPhase::Observed,
            translate,
        }
    }

    /// Starts the report with the packages that the fork server has asked for.
    pub fn inherit_packages(&mut self, packages: PackageQuery) {
        self.report.packages = packages;
    }

    /// Starts the report with an input of the fork server.
    pub fn inherit(&mut self, path: PathBuf, access: Access) {
        self.paths.inherit(path, access);
    }

    pub fn server_phase(&self) -> &ServerPhase {
        &self.server_phase
    }

    pub fn on_call(&mut self, thread: Tracee) {
        self.has_seen_call = true;
        // An earlier thread with this id may have been killed in the middle of a call.
        self.network.abandon_call(thread);
        self.paths.abandon_call(thread);
        if let Err(error) = self.record_current_call(thread) {
            self.note_error(&error);
        }
    }

    fn record_current_call(&mut self, thread: Tracee) -> io::Result<()> {
        let call = thread.system_call()?;
        let arguments = call.arguments;
        match syscalls::by_number(call.number) {
            Some(known) if call.architecture == seccomp_filter::ARCHITECTURE => {
                self.record(known, Stop { thread, arguments })
            }
            _ => Err(io::Error::other("it was built for another architecture")),
        }
    }

    /// Whether the effect of the thread's current call depends on its result.
    pub fn awaits_return(&self, thread: Tracee) -> bool {
        self.network.awaits_return(thread) || self.paths.awaits_return(thread)
    }

    pub fn on_return(&mut self, thread: Tracee) {
        match thread.return_value() {
            Ok(result) => {
                self.network.on_return(thread, result);
                self.paths.end_call(thread, result);
            }
            Err(error) => self.note_error(&error),
        }
    }

    pub fn on_exec(&mut self, thread: Tracee) {
        self.forget_hints(thread);
        // The kernel maps the program and its dynamic loader without an `open` that we could see.
        match thread.mapped_files() {
            Ok(files) => {
                for path in files.into_iter().filter_map(real_target) {
                    self.paths.see(&path, Seen::Content);
                }
            }
            Err(error) => self.note_error(&error),
        }
        // After an error, the calls of `mkdir` count as tests.
        for directory in mkdir::ensured_directories(thread).unwrap_or_default() {
            self.paths.ensure_directory(thread, &directory);
        }
    }

    pub fn on_exit(&mut self, thread: Tracee) {
        self.forget_hints(thread);
    }

    fn forget_hints(&mut self, thread: Tracee) {
        self.hints.remove(&thread);
        self.type_tests.remove(&thread);
    }

    pub fn note_gap(&mut self, reason: String) {
        self.report.gap.get_or_insert(reason);
    }

    /// What has been recorded so far.
    pub fn report(&mut self) -> Report {
        Report {
            accesses: self.paths.accesses(),
            ended_at: now(),
            connections: self.network.connections(),
            ..self.report.clone()
        }
    }

    /// Writes the report of the command, or of its current item. The tracer runs as the step's user,
    /// so a path from the step leads nowhere that the step could not write itself.
    pub fn write_report(&mut self) {
        let Some(path) = self.report_path.take() else {
            return;
        };
        // With a working filter, at least the command's own `execve` would have been seen.
        if !self.has_seen_call {
            self.note_gap("this system does not allow seccomp filters".to_owned());
        }

        let mut report = self.report();
        self.concurrent_items.leave(&path, &mut report.accesses);
        (self.translate)(&mut report);
        // The step's result is still valid. Without a report it is only not cached.
        if let Err(error) = report.write(&path) {
            eprintln!("dagmar: cannot write the step's trace: {error}");
        }
    }

    fn note_error(&mut self, error: &io::Error) {
        // With these errors the thread is gone, or the kernel refuses the call too.
        let harmless = [
            libc::ESRCH,
            libc::ENOENT,
            libc::EFAULT,
            libc::ENAMETOOLONG,
            libc::ENOTSOCK,
        ];
        if !error
            .raw_os_error()
            .is_some_and(|errno| harmless.contains(&errno))
        {
            self.note_gap(format!("cannot observe one of its programs: {error}"));
        }
    }

    fn record(&mut self, call: Call, stop: Stop) -> io::Result<()> {
        let Stop { thread, arguments } = stop;
        if self.server_phase == ServerPhase::Paused {
            return self.look_for_resume(call, stop);
        }
        if self.take_hint(thread, Hint::IgnoreNextCall) {
            return Ok(());
        }

        match call {
            Call::Open(path, flags) => self.open(stop, path, flags)?,
            Call::LookUp(path) => self.look_up(stop, path)?,
            Call::Execute(path) => {
                self.on_path(stop, path, |paths, path| paths.execute(thread, path))?
            }
            Call::List(path) => self.list(stop, path)?,
            Call::Map { descriptor, .. } => {
                if let Ok(path) = thread.descriptor(arguments[descriptor] as i32) {
                    self.paths.confirm_read(&path);
                }
            }
            Call::SetMetadata(path) => self.on_path(stop, path, Paths::update_existing)?,
            Call::Truncate(argument) => self.on_path(stop, argument, |paths, path| {
                // Unlike `ftruncate`, `truncate` also tells the step whether the file exists.
                if argument.path.is_some() {
                    paths.see(path, Seen::Metadata);
                }
                let length = arguments[1];
                if length == 0 && matches!(paths.found(path), Found::File { .. }) {
                    paths.replace(thread, path);
                } else {
                    paths.update_existing(path);
                }
            })?,
            Call::Create(path) => {
                self.on_path(stop, path, |paths, path| paths.create(thread, path))?
            }
            Call::MakeDirectory(path) => {
                self.on_path(stop, path, |paths, path| paths.make_directory(thread, path))?;
            }
            Call::Remove(path) => {
                self.on_path(stop, path, |paths, path| paths.remove(thread, path))?
            }
            Call::Rename(from, to, flags) => {
                let flags = flags.map_or(0, |index| arguments[index] as u32);
                self.rename(stop, from, to, flags)?;
            }
            Call::HardLink(from, to) => {
                self.on_path(stop, from, Paths::link_to)?;
                self.on_path(stop, to, |paths, path| paths.create(thread, path))?;
            }
            Call::Bind => self.bind(stop, stop.address(arguments[1], arguments[2])?)?,
            Call::Listen => self.network.listen(stop.socket()?),
            Call::Accept => self.network.accept(stop.socket()?),
            Call::Connect { address, length } => {
                self.connect(stop, stop.address(arguments[address], arguments[length])?)?;
            }
            Call::SendMessage => self.send_message(stop, arguments[1])?,
            Call::SendMessages => self.send_messages(stop)?,
            Call::Escape(name) => self.note_gap(format!("it has called `{name}`")),
        }
        Ok(())
    }

    fn look_for_resume(&mut self, call: Call, stop: Stop) -> io::Result<()> {
        if let Call::LookUp(argument) = call {
            let path = stop.path(argument)?;
            let announcement = path
                .as_os_str()
                .as_bytes()
                .strip_prefix(ANNOUNCEMENT_PREFIX);
            if matches!(announcement, Some(b"resume")) {
                self.server_phase = ServerPhase::Observed;
            }
        }
        Ok(())
    }

    fn open(&mut self, stop: Stop, mut argument: PathArgument, flags: OpenFlags) -> io::Result<()> {
        let flags = open_flags(stop, flags)?;
        let is_exclusive = flags & libc::O_CREAT != 0 && flags & libc::O_EXCL != 0;
        if is_exclusive || flags & libc::O_NOFOLLOW != 0 {
            argument.follow = Follow::Never;
        }
        self.on_path(stop, argument, |paths, path| {
            paths.open(stop.thread, path, flags);
        })
    }

    fn look_up(&mut self, stop: Stop, argument: PathArgument) -> io::Result<()> {
        let path = stop.path(argument)?;
        let bytes = path.as_os_str().as_bytes();
        if let Some(announcement) = bytes.strip_prefix(ANNOUNCEMENT_PREFIX) {
            self.announce(stop.thread, announcement);
            return Ok(());
        }

        // `fstat`, of a file that was recorded when it was opened.
        if bytes.is_empty() {
            return Ok(());
        }
        let seen = match self.type_tests.remove(&stop.thread) {
            Some(tested) if tested == path => Seen::Type,
            _ => Seen::Metadata,
        };
        if let Some(path) = self.resolve(stop, argument, &path)? {
            self.paths.see(&path, seen);
        }
        Ok(())
    }

    fn bind(&mut self, stop: Stop, address: Address) -> io::Result<()> {
        if let Address::Path(path) = &address
            && let Some(path) = self.resolve_socket(stop.thread, path)?
        {
            self.paths.create(stop.thread, &path);
        }
        self.network.bind(stop.socket()?, address);
        Ok(())
    }

    fn take_hint(&mut self, thread: Tracee, hint: Hint) -> bool {
        let is_pending = self.hints.get(&thread) == Some(&hint);
        if is_pending {
            self.hints.remove(&thread);
        }
        is_pending
    }

    fn announce(&mut self, thread: Tracee, announcement: &[u8]) {
        let slash = announcement.iter().position(|byte| *byte == b'/');
        let (subject, rest) = announcement.split_at(slash.unwrap_or(announcement.len()));
        // The slash after the subject is also the first byte of an absolute path.
        let absolute_path = || PathBuf::from(OsStr::from_bytes(rest));
        let argument = rest.get(1..).unwrap_or_default();
        let text = || String::from_utf8_lossy(argument).into_owned();
        let mut hint = |hint| {
            self.hints.insert(thread, hint);
        };
        match subject {
            b"ignore" => hint(Hint::IgnoreNextCall),
            b"type" => {
                let path = OsStr::from_bytes(argument).into();
                self.type_tests.insert(thread, path);
            }
            b"directory" => self.paths.ensure_directory(thread, &absolute_path()),
            b"packages" => hint(Hint::FilterNextListing(ListingFilter::PackageMetadata)),
            b"package" => self.report.packages.add_name(&text()),
            b"entry-points" => {
                self.report.packages.groups.insert(text());
            }
            b"all-packages" => self.report.packages.has_all = true,
            b"path-files" => hint(Hint::FilterNextListing(ListingFilter::PathFiles)),
            b"value" => {
                self.report.values.insert(text());
            }
            b"values" => self.report.saw_all_values = true,
            b"called" => {
                self.report.called.insert(text());
            }
            b"artifacts" => {
                self.report.artifacts.insert(text());
            }
            b"search" => self.search(thread, argument),
            b"module" => self.import(thread, argument),
            b"begin" => self.report_path = Some(absolute_path()),
            b"join" => {
                // The process may outlive its first item, whose report must not be written at exit.
                self.report_path = None;
                self.concurrent_items.join(absolute_path());
            }
            b"loaded" => self.paths.end_startup(),
            b"pause" => self.server_phase = ServerPhase::Paused,
            b"ready" => {
                let copy = (!rest.is_empty()).then(absolute_path);
                self.server_phase = ServerPhase::Ready { copy };
            }
            b"own" => self.item_paths.push(absolute_path()),
            b"end" => {
                self.paths.note_unfinished_files(thread);
                self.write_report();
                self.concurrent_items.forget_trees(&self.item_paths);
                self.paths
                    .end_item(thread, &std::mem::take(&mut self.item_paths));
            }
            _ => {}
        }
    }

    /// Records the lookups that a thread has announced as `NAME/NAME//DIRECTORY`.
    fn search(&mut self, thread: Tracee, announcement: &[u8]) {
        let Some(end) = announcement.windows(2).position(|pair| pair == b"//") else {
            return;
        };
        let directory = Path::new(OsStr::from_bytes(&announcement[end + 1..]));
        for name in announcement[..end].split(|byte| *byte == b'/') {
            let path = directory.join(OsStr::from_bytes(name));
            let Some(path) = self.paths.resolve_absolute(thread, &path) else {
                continue;
            };
            self.paths.see(&path, Seen::Metadata);
            if self.paths.is_known_to_exist(&path) {
                break;
            }
        }
    }

    fn import(&mut self, thread: Tracee, hash_and_path: &[u8]) {
        let (hash, path) = hash_and_path.split_at(hash_and_path.len().min(SHA256_HEX_DIGITS));
        let path = Path::new(OsStr::from_bytes(path));
        if let Some(path) = self.paths.resolve_absolute(thread, path) {
            self.paths
                .import(&path, str::from_utf8(hash).ok().and_then(Digest::from_hex));
        }
    }

    fn on_path(
        &mut self,
        stop: Stop,
        argument: PathArgument,
        record: impl FnOnce(&mut Paths, &Path),
    ) -> io::Result<()> {
        if let Some(path) = self.resolve(stop, argument, &stop.path(argument)?)? {
            record(&mut self.paths, &path);
        }
        Ok(())
    }

    fn resolve(
        &mut self,
        stop: Stop,
        argument: PathArgument,
        path: &Path,
    ) -> io::Result<Option<PathBuf>> {
        let descriptor = argument
            .directory
            .map_or(libc::AT_FDCWD, |index| stop.arguments[index] as c_int);
        let base = if path.is_absolute() {
            "/".into()
        } else {
            stop.thread.descriptor(descriptor)?
        };
        let last_link = if argument.follow.applies(&stop.arguments) {
            LastLink::Follow
        } else {
            LastLink::Keep
        };
        Ok(real_target(base)
            .and_then(|base| self.paths.resolve(stop.thread, &base, path, last_link)))
    }

    fn resolve_socket(&mut self, thread: Tracee, path: &Path) -> io::Result<Option<PathBuf>> {
        let base = thread.descriptor(libc::AT_FDCWD)?;
        Ok(self.paths.resolve(thread, &base, path, LastLink::Follow))
    }

    /// A listing takes several `getdents` calls, and a hint covers only the first. So in a
    /// directory that was listed with a filter, a call without a hint counts as a full listing only
    /// if it starts at offset 0. Otherwise it continues the filtered one.
    fn list(&mut self, stop: Stop, argument: PathArgument) -> io::Result<()> {
        let hint = self.hints.remove(&stop.thread);
        let Some(path) = self.resolve(stop, argument, Path::new(""))? else {
            return Ok(());
        };
        let listing = self.paths.access(&path).listing.as_ref();
        let was_filtered = listing.is_some_and(|(filter, _)| *filter != ListingFilter::All);
        if let Some(Hint::FilterNextListing(filter)) = hint {
            self.paths.list(&path, filter);
        } else if !was_filtered || stop.thread.is_at_start(stop.arguments[0] as c_int)? {
            self.paths.list(&path, ListingFilter::All);
        }
        Ok(())
    }

    fn rename(
        &mut self,
        stop: Stop,
        from: PathArgument,
        to: PathArgument,
        flags: u32,
    ) -> io::Result<()> {
        let [from, to] =
            [from, to].map(|argument| self.resolve(stop, argument, &stop.path(argument)?));
        let (Some(from), Some(to)) = (from?, to?) else {
            return Ok(());
        };
        if flags & libc::RENAME_NOREPLACE != 0 {
            // The call succeeds only if the target is missing, so it also tests that path.
            self.paths.see(&to, Seen::Metadata);
            if self.paths.found(&to) != Found::Absent {
                // The error still tells whether the source exists.
                self.paths.see(&from, Seen::Metadata);
                return Ok(());
            }
        }
        if flags & libc::RENAME_EXCHANGE != 0 {
            self.paths.exchange(stop.thread, &from, &to);
        } else {
            self.paths.rename(stop.thread, &from, &to);
        }
        Ok(())
    }

    /// `header` is the location of a `msghdr`, which starts with the pointer to the address and its
    /// length.
    fn send_message(&mut self, stop: Stop, header: u64) -> io::Result<()> {
        let address = stop.thread.read_word(header)?;
        let length = stop.thread.read_word(header.wrapping_add(8))?;
        self.connect(stop, stop.address(address, length)?)
    }

    fn send_messages(&mut self, stop: Stop) -> io::Result<()> {
        // The kernel sends no more than this in one call.
        let count = (stop.arguments[2] as u32).min(libc::UIO_MAXIOV as u32);
        for index in 0..u64::from(count) {
            let offset = index * size_of::<libc::mmsghdr>() as u64;
            self.send_message(stop, stop.arguments[1].wrapping_add(offset))?;
        }
        Ok(())
    }

    fn connect(&mut self, stop: Stop, address: Address) -> io::Result<()> {
        match address {
            Address::Local => {}
            Address::Path(path) => self.connect_to_path(stop.socket()?, &path)?,
            address => self.network.connect(stop.socket()?, address),
        }
        Ok(())
    }

    fn connect_to_path(&mut self, socket: Socket, path: &Path) -> io::Result<()> {
        if is_system_socket(path) {
            return Ok(());
        }
        let Some(path) = self.resolve_socket(socket.thread, path)? else {
            return Ok(());
        };

        if self.paths.found(&path) != Found::Special {
            // No socket is there, so the call fails and amounts to a lookup.
            self.paths.see(&path, Seen::Metadata);
        } else if self.paths.access(&path).is_owned() {
            self.network.connect_to_own_unix_socket(socket);
        } else if !is_system_socket(&path) {
            self.report.sockets.insert(TracedPath::new(path));
        }
        Ok(())
    }
}

impl Stop {
    /// The first argument of a call that works on a socket.
    fn socket(self) -> io::Result<Socket> {
        Socket::of(self.thread, self.arguments[0] as c_int)
    }

    /// Empty if the call refers to its descriptor.
    fn path(self, argument: PathArgument) -> io::Result<PathBuf> {
        match argument.path.map(|index| self.arguments[index]) {
            None | Some(0) => Ok(PathBuf::new()),
            Some(address) => self.thread.read_path(address),
        }
    }

    fn address(self, address: u64, length: u64) -> io::Result<Address> {
        if address == 0 {
            return Ok(Address::Local);
        }
        let mut bytes = vec![0; (length as u32 as usize).min(size_of::<libc::sockaddr_storage>())];
        self.thread.read_memory(address, &mut bytes)?;
        Ok(Address::parse(&bytes).unwrap_or(Address::Local))
    }
}

fn open_flags(stop: Stop, flags: OpenFlags) -> io::Result<c_int> {
    Ok(match flags {
        OpenFlags::Argument(index) => stop.arguments[index] as c_int,
        OpenFlags::Struct(index) => stop.thread.read_word(stop.arguments[index])? as c_int,
        #[cfg(target_arch = "x86_64")]
        OpenFlags::Create => libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC,
    })
}
