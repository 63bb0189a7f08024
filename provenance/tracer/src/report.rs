//! The report that the tracer process writes for its worker: each path that a step used, and how.
//!
//! `recorder` fills it in, and `observe` reads it after the step has ended. Files are identified by
//! their inode, size and times. Hashing is mostly left to the worker, which caches hashes across
//! steps.

use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use bincode::{Decode, Encode};
use dagmar_storage::hash_memo::FileStamp;
use dagmar_storage::metered::{self, MeteredRecord, RecordError};
use dagmar_storage::trace::{EntryName, ListingFilter, PackageQuery, TracedPath};
use dagmar_storage::{BlobSource, Charge, regular_file};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::envelope::EnvelopeKind;
use dagmar_types::ids::Digest;
use dagmar_types::time::WallTime;
use rustix::fs::{FileType, lstat};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Report {
    /// When the process started.
    pub started_at: Option<WallTime>,
    /// When the command or its item ended.
    pub ended_at: WallTime,
    /// With absolute paths.
    pub accesses: SortedMap<TracedPath, Access>,
    pub connections: SortedSet<String>,
    /// The Unix sockets of other programs to which the step has connected.
    pub sockets: SortedSet<TracedPath>,
    /// The parameters that the step has looked up. This and the next three fields come from its
    /// announcements (see the crate documentation).
    pub values: SortedSet<String>,
    pub saw_all_values: bool,
    pub artifacts: SortedSet<String>,
    pub called: SortedSet<String>,
    /// Which entries count in the listings that look for package metadata.
    pub packages: PackageQuery,
    /// Why some calls were not observed.
    pub gap: Option<String>,
    /// The memory that is reserved for a report that was read.
    pub charge: Charge,
}

/// Everything that a step did with one path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Access {
    /// What was there when the step first named the path.
    pub(crate) before: Found,
    /// The hash of that file, if it was needed and the step was about to change it.
    pub(crate) hash_before: Option<Digest>,
    /// How much the step has learned about `before`.
    pub(crate) seen: Seen,
    /// The step may have changed the file while keeping some of it.
    pub(crate) is_updated: bool,
    /// The step has created the path, or discarded its content.
    pub(crate) is_replaced: bool,
    pub(crate) is_removed: bool,
    /// Its only change was to make sure that a directory is there, as `mkdir -p` does.
    pub(crate) is_ensured: bool,
    /// The step has read what it had written itself.
    pub(crate) is_read_back: bool,
    /// What the step left, if it may have changed the path.
    pub(crate) after: Option<Found>,
    /// The entries at the time of the first listing.
    pub listing: Option<(ListingFilter, Vec<EntryName>)>,
    /// The hash of the source, if the step has imported the file as a Python module.
    pub(crate) module: Option<Digest>,
    /// Set once this step or item has read or changed the content of a file.
    pub(crate) content_use: Option<Box<ContentUse>>,
}

/// When a step has read and changed the content of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ContentUse {
    pub(crate) since: WallTime,
    /// The version that the step has last opened for reading.
    pub(crate) last_read: Option<FileStamp>,
    pub(crate) has_read_several_versions: bool,
    pub(crate) has_read_since_change: bool,
    /// The step has replaced the file after reading it, and somebody had changed it in between.
    pub(crate) has_lost_update: bool,
    pub(crate) last_change: Option<ContentChange>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ContentChange {
    /// The step has opened the file for writing, and may write until it ends.
    InPlace,
    Renamed {
        at: WallTime,
        /// The file that it has replaced, unless the step had changed that.
        replaced: Option<FileStamp>,
    },
    Removed(WallTime),
}

/// How much a step has learned about a path, in increasing order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Seen {
    #[default]
    Nothing,
    /// Whether it exists, and whether it is a file, a directory or a link.
    Type,
    /// This includes the size, for which the content stands.
    Metadata,
    Content,
}

/// The state of a path at one moment. A symbolic link is not followed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum Found {
    #[default]
    Absent,
    File {
        stamp: FileStamp,
        is_executable: bool,
    },
    Directory,
    Link(Vec<u8>),
    Special,
    Unreadable,
    /// Only in [`Access::after`]: a file that the step has updated, and perhaps another process too.
    SharedFile,
    /// Only in [`Access::after`]: a file that a resident process has created, and still has open for
    /// writing at the end of an item. Or one that the item has changed, and a new process may reset.
    UnfinishedFile,
}

impl MeteredRecord for Report {
    const KIND: EnvelopeKind = EnvelopeKind::TracerReport;
    const VERSION: u16 = 2;
    const FILE_BYTES_MAX: u64 = 256 << 20;
    const FIELD_BYTES: usize = 48;

    fn set_charge(&mut self, charge: Charge) {
        self.charge = charge;
    }
}

impl Report {
    pub fn lifetime(&self) -> Range<WallTime> {
        self.started_at.unwrap_or(self.ended_at)..self.ended_at
    }

    pub fn write(&self, path: &Path) -> io::Result<()> {
        fs::write(path, metered::seal(self))
    }

    /// A step can forge its report, so it counts against the memory that `source` allows.
    pub fn read(path: &Path, source: &dyn BlobSource) -> Result<Report, RecordError> {
        metered::read(regular_file::open(path)?, source)
    }
}

pub(crate) fn now() -> WallTime {
    let elapsed = UNIX_EPOCH.elapsed().unwrap_or_default();
    WallTime(elapsed.as_micros().try_into().unwrap_or(i64::MAX))
}

impl Access {
    pub fn new(before: Found) -> Access {
        Access {
            before,
            ..Access::default()
        }
    }

    /// Whether nothing of `before` is left, so that the step now only sees its own work.
    pub fn is_owned(&self) -> bool {
        self.is_replaced || self.is_removed
    }

    pub fn is_mutated(&self) -> bool {
        self.is_owned() || self.is_updated
    }

    /// Whether the step has read or imported what was there before.
    pub fn was_read(&self) -> bool {
        self.seen == Seen::Content || self.module.is_some()
    }

    /// False for a directory that other paths only led through.
    pub fn is_used(&self) -> bool {
        self.seen != Seen::Nothing
            || self.is_mutated()
            || self.listing.is_some()
            || self.module.is_some()
    }
}

impl Found {
    /// Avoids the metadata functions of `std`. They also ask for the time of birth, a request that
    /// some FUSE servers never answer, such as the one that mounts an Apptainer image.
    pub fn at(path: &Path) -> Found {
        Found::try_at(path).unwrap_or_else(|error| match error.kind() {
            ErrorKind::PermissionDenied => Found::Unreadable,
            _ => Found::Absent,
        })
    }

    fn try_at(path: &Path) -> io::Result<Found> {
        let stat = lstat(path)?;
        Ok(match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => Found::File {
                stamp: FileStamp::of_stat(&stat),
                is_executable: stat.st_mode & 0o100 != 0,
            },
            FileType::Directory => Found::Directory,
            FileType::Symlink => Found::Link(fs::read_link(path)?.into_os_string().into_vec()),
            _ => Found::Special,
        })
    }
}

#[cfg(test)]
mod tests {
    use dagmar_storage::trace::EntryType;

    use super::*;

    /// A step that runs across an upgrade reports to a newer worker.
    #[test]
    fn a_report_matches_the_golden_file() {
        let mut stamp = FileStamp::default();
        stamp.size = 300;
        let listing = Some((
            ListingFilter::All,
            vec![EntryName::new("data".as_ref(), EntryType::Directory)],
        ));
        let accesses = [
            Access {
                is_replaced: true,
                after: Some(Found::Special),
                ..Access::new(Found::Absent)
            },
            Access {
                hash_before: Some(Digest([1; 32])),
                seen: Seen::Content,
                is_updated: true,
                module: Some(Digest([2; 32])),
                content_use: Some(Box::new(ContentUse {
                    since: WallTime(4),
                    last_read: Some(stamp),
                    has_read_several_versions: false,
                    has_read_since_change: false,
                    has_lost_update: true,
                    last_change: Some(ContentChange::Renamed {
                        at: WallTime(5),
                        replaced: None,
                    }),
                })),
                ..Access::new(Found::File {
                    stamp,
                    is_executable: true,
                })
            },
            Access {
                seen: Seen::Metadata,
                listing,
                ..Access::new(Found::Directory)
            },
            Access {
                is_removed: true,
                ..Access::new(Found::Link(b"target".to_vec()))
            },
            Access {
                is_read_back: true,
                ..Access::new(Found::Unreadable)
            },
        ];
        let report = Report {
            started_at: Some(WallTime(3)),
            ended_at: WallTime(6),
            accesses: ["a", "b", "c", "d", "in"]
                .map(TracedPath::new)
                .into_iter()
                .zip(accesses)
                .collect(),
            connections: ["192.0.2.1:443".to_owned()].into(),
            sockets: [TracedPath::new("/run/db")].into(),
            values: ["rate".to_owned()].into(),
            saw_all_values: true,
            artifacts: ["*.csv".to_owned()].into(),
            called: ["train".to_owned()].into(),
            packages: PackageQuery {
                groups: ["plugins".to_owned()].into(),
                ..PackageQuery::default()
            },
            gap: Some("no permission".to_owned()),
            charge: Charge::default(),
        };
        let golden =
            dagmar_support::golden::frozen("tracer-report-paths-v2.bin", &metered::seal(&report));
        assert_eq!(read(&golden), report);
    }

    fn read(bytes: &[u8]) -> Report {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, bytes).unwrap();
        Report::read(file.path(), &dagmar_storage::NoBlobs).unwrap()
    }
}
