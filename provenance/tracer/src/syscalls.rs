//! The system calls that are traced, and what their arguments mean.
//!
//! `seccomp_filter` builds its filter from this table, and `recorder` decodes stopped calls with
//! it. Numbers are argument positions: for `openat(dirfd, path, flags)`, `at(0, ..)` means that
//! argument 0 is the directory and argument 1 the path.

use libc::c_long;

use self::Follow::{Always, ByDefault, Never, OnRequest};

/// The indices of the arguments that name a path.
#[derive(Clone, Copy, Debug)]
pub struct PathArgument {
    /// A file descriptor, to which a relative path refers. None: the working directory.
    pub(crate) directory: Option<usize>,
    /// None: the descriptor itself is meant.
    pub(crate) path: Option<usize>,
    pub(crate) follow: Follow,
}

/// Whether a call follows a symbolic link at the end of its path.
#[derive(Clone, Copy, Debug)]
pub enum Follow {
    Always,
    Never,
    /// Unless this argument has `AT_SYMLINK_NOFOLLOW`.
    ByDefault(usize),
    /// If this argument has `AT_SYMLINK_FOLLOW`.
    OnRequest(usize),
}

#[derive(Clone, Copy, Debug)]
pub enum OpenFlags {
    Argument(usize),
    /// The argument points to a `struct open_how`.
    Struct(usize),
    /// The fixed flags that `creat` implies.
    #[cfg(target_arch = "x86_64")]
    Create,
}

#[derive(Clone, Copy, Debug)]
pub enum Call {
    Open(PathArgument, OpenFlags),
    LookUp(PathArgument),
    Execute(PathArgument),
    List(PathArgument),
    /// Maps a file into memory. Anonymous memory and the loader's libraries are not traced.
    Map {
        flags: usize,
        descriptor: usize,
    },
    /// Changes permissions, owner or times.
    SetMetadata(PathArgument),
    /// The length is the second argument.
    Truncate(PathArgument),
    /// Makes a directory, a link or a pipe, unless the path exists.
    Create(PathArgument),
    MakeDirectory(PathArgument),
    Remove(PathArgument),
    /// The old path, the new one, and the index of the flags.
    Rename(PathArgument, PathArgument, Option<usize>),
    /// The existing path, and the new one.
    HardLink(PathArgument, PathArgument),
    Bind,
    Listen,
    Accept,
    /// The indices of the address and its length. A call without an address is not traced.
    Connect {
        address: usize,
        length: usize,
    },
    /// The second argument points to a `struct msghdr`.
    SendMessage,
    /// The second argument points to an array of `struct mmsghdr`, and the third is its length.
    SendMessages,
    /// A call after which the tracer no longer knows what paths mean, or which calls are made.
    Escape(&'static str),
}

const fn path(path: usize, follow: Follow) -> PathArgument {
    PathArgument {
        directory: None,
        path: Some(path),
        follow,
    }
}

const fn at(directory: usize, follow: Follow) -> PathArgument {
    PathArgument {
        directory: Some(directory),
        path: Some(directory + 1),
        follow,
    }
}

/// For calls such as `fchmod`, whose first argument is an open file.
const DESCRIPTOR: PathArgument = PathArgument {
    directory: Some(0),
    path: None,
    follow: Never,
};

/// The same on all architectures, and missing from `libc` for some.
const SYS_FCHMODAT2: c_long = 452;

const COMMON: &[(c_long, Call)] = &[
    (
        libc::SYS_openat,
        Call::Open(at(0, Always), OpenFlags::Argument(2)),
    ),
    (
        libc::SYS_openat2,
        Call::Open(at(0, Always), OpenFlags::Struct(2)),
    ),
    (libc::SYS_newfstatat, Call::LookUp(at(0, ByDefault(3)))),
    (libc::SYS_statx, Call::LookUp(at(0, ByDefault(2)))),
    (libc::SYS_faccessat, Call::LookUp(at(0, Always))),
    (libc::SYS_faccessat2, Call::LookUp(at(0, ByDefault(3)))),
    (libc::SYS_readlinkat, Call::LookUp(at(0, Never))),
    (libc::SYS_chdir, Call::LookUp(path(0, Always))),
    (libc::SYS_execve, Call::Execute(path(0, Always))),
    (libc::SYS_execveat, Call::Execute(at(0, ByDefault(4)))),
    (libc::SYS_getdents64, Call::List(DESCRIPTOR)),
    (
        libc::SYS_mmap,
        Call::Map {
            flags: 3,
            descriptor: 4,
        },
    ),
    (libc::SYS_fchmod, Call::SetMetadata(DESCRIPTOR)),
    (libc::SYS_fchmodat, Call::SetMetadata(at(0, Always))),
    (SYS_FCHMODAT2, Call::SetMetadata(at(0, ByDefault(3)))),
    (libc::SYS_fchownat, Call::SetMetadata(at(0, ByDefault(4)))),
    (libc::SYS_utimensat, Call::SetMetadata(at(0, ByDefault(3)))),
    (libc::SYS_truncate, Call::Truncate(path(0, Always))),
    (libc::SYS_ftruncate, Call::Truncate(DESCRIPTOR)),
    (libc::SYS_mkdirat, Call::MakeDirectory(at(0, Never))),
    (libc::SYS_mknodat, Call::Create(at(0, Never))),
    (libc::SYS_symlinkat, Call::Create(at(1, Never))),
    (libc::SYS_unlinkat, Call::Remove(at(0, Never))),
    (
        libc::SYS_renameat2,
        Call::Rename(at(0, Never), at(2, Never), Some(4)),
    ),
    (SYS_RENAMEAT, Call::Rename(at(0, Never), at(2, Never), None)),
    (
        libc::SYS_linkat,
        Call::HardLink(at(0, OnRequest(4)), at(2, Never)),
    ),
    (libc::SYS_bind, Call::Bind),
    (libc::SYS_listen, Call::Listen),
    (libc::SYS_accept, Call::Accept),
    (libc::SYS_accept4, Call::Accept),
    (
        libc::SYS_connect,
        Call::Connect {
            address: 1,
            length: 2,
        },
    ),
    (
        libc::SYS_sendto,
        Call::Connect {
            address: 4,
            length: 5,
        },
    ),
    (libc::SYS_sendmsg, Call::SendMessage),
    (libc::SYS_sendmmsg, Call::SendMessages),
    (libc::SYS_chroot, Call::Escape("chroot")),
    (libc::SYS_pivot_root, Call::Escape("pivot_root")),
    (libc::SYS_mount, Call::Escape("mount")),
    (libc::SYS_move_mount, Call::Escape("move_mount")),
    (libc::SYS_setns, Call::Escape("setns")),
    (
        libc::SYS_open_by_handle_at,
        Call::Escape("open_by_handle_at"),
    ),
];

#[cfg(target_arch = "x86_64")]
const SYS_RENAMEAT: c_long = libc::SYS_renameat;
#[cfg(not(target_arch = "x86_64"))]
const SYS_RENAMEAT: c_long = 38;

/// Calls that newer architectures have only in their `*at` form.
#[cfg(target_arch = "x86_64")]
const LEGACY: &[(c_long, Call)] = &[
    (
        libc::SYS_open,
        Call::Open(path(0, Always), OpenFlags::Argument(1)),
    ),
    (
        libc::SYS_creat,
        Call::Open(path(0, Always), OpenFlags::Create),
    ),
    (libc::SYS_stat, Call::LookUp(path(0, Always))),
    (libc::SYS_lstat, Call::LookUp(path(0, Never))),
    (libc::SYS_access, Call::LookUp(path(0, Always))),
    (libc::SYS_readlink, Call::LookUp(path(0, Never))),
    (libc::SYS_getdents, Call::List(DESCRIPTOR)),
    (libc::SYS_chmod, Call::SetMetadata(path(0, Always))),
    (libc::SYS_chown, Call::SetMetadata(path(0, Always))),
    (libc::SYS_lchown, Call::SetMetadata(path(0, Never))),
    (libc::SYS_utime, Call::SetMetadata(path(0, Always))),
    (libc::SYS_utimes, Call::SetMetadata(path(0, Always))),
    (libc::SYS_mkdir, Call::MakeDirectory(path(0, Never))),
    (libc::SYS_mknod, Call::Create(path(0, Never))),
    (libc::SYS_symlink, Call::Create(path(1, Never))),
    (libc::SYS_unlink, Call::Remove(path(0, Never))),
    (libc::SYS_rmdir, Call::Remove(path(0, Never))),
    (
        libc::SYS_rename,
        Call::Rename(path(0, Never), path(1, Never), None),
    ),
    (
        libc::SYS_link,
        Call::HardLink(path(0, Never), path(1, Never)),
    ),
];
#[cfg(not(target_arch = "x86_64"))]
const LEGACY: &[(c_long, Call)] = &[];

pub fn all() -> impl Iterator<Item = (c_long, Call)> {
    COMMON.iter().chain(LEGACY).copied()
}

pub fn by_number(number: u64) -> Option<Call> {
    all()
        .find(|(other, _)| *other as u64 == number)
        .map(|(_, call)| call)
}

impl Follow {
    pub fn applies(self, arguments: &[u64; 6]) -> bool {
        match self {
            Always => true,
            Never => false,
            ByDefault(flags) => arguments[flags] & libc::AT_SYMLINK_NOFOLLOW as u64 == 0,
            OnRequest(flags) => arguments[flags] & libc::AT_SYMLINK_FOLLOW as u64 != 0,
        }
    }
}
