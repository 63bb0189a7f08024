//! Lists the prefixes that pipelines watch for new objects, in buckets and in directories.
//!
//! The coordinator lists with its own rights, but a submitter chooses the prefix. So the prefix
//! must be below one that the operator allows, and symbolic links below that one are never
//! followed.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use dagmar_types::error::{Code, Error, describe_io_error};
use dagmar_types::time::{Span, WallTime};
use futures_util::StreamExt;
use object_store::ObjectStore;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, openat, statat};
use rustix::io::Errno;

use super::pin::head;
use super::{ObjectUrl, is_url, runtime, unquoted};
use crate::store_errors;

const FILE_SCHEME: &str = "file://";
/// The longest key in S3. It also bounds the depth of a walk.
const PATH_BYTES_MAX: usize = 1_024;
const DIRECTORY: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::CLOEXEC);

/// A prefix in normal form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchedPrefix {
    Bucket(ObjectUrl),
    Directory(PathBuf),
}

/// The prefixes that submissions may make a coordinator list with its own rights.
#[derive(Clone, Debug)]
pub enum AllowedPrefixes {
    Any,
    Below(Vec<WatchedPrefix>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedObject {
    /// Relative to the prefix, and never empty.
    pub path: String,
    /// Together with `modified`, this changes when the object is replaced.
    pub version: String,
    pub modified: WallTime,
}

impl WatchedPrefix {
    pub fn parse(text: &str) -> Result<Self, Error> {
        if text.len() > PATH_BYTES_MAX {
            return Err(Error::new(Code::Usage, "the prefix is too long")
                .with_help(format!("use at most {PATH_BYTES_MAX} bytes")));
        }
        if is_url(text) {
            return ObjectUrl::parse(text).map(WatchedPrefix::Bucket);
        }

        if let Some(path) = text.strip_prefix(FILE_SCHEME).map(Path::new)
            && path.is_absolute()
            && path.components().all(|part| part != Component::ParentDir)
        {
            return Ok(WatchedPrefix::Directory(path.components().collect()));
        }

        let message = format!("invalid prefix {}", text.escape_debug());
        Err(Error::new(Code::Usage, message).with_help(
            "use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, or \
             file:///DIRECTORY without `..`",
        ))
    }

    /// How long an object must be unchanged to be complete. Unlike an object in a bucket, a file is
    /// visible while it is written.
    pub fn settle_time(&self) -> Option<Span> {
        matches!(self, WatchedPrefix::Directory(_)).then_some(Span::from_secs(1))
    }

    /// Lists everything below the prefix, and returns what `select` makes of it. Blocks; call it
    /// outside an async runtime.
    pub fn list<T>(
        &self,
        allowed: &AllowedPrefixes,
        mut select: impl FnMut(ListedObject) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        let allowed_root = match allowed {
            AllowedPrefixes::Any => Some(self),
            AllowedPrefixes::Below(prefixes) => {
                prefixes.iter().find(|prefix| prefix.contains(self))
            }
        };
        match (allowed_root, self) {
            (Some(_), WatchedPrefix::Bucket(url)) => {
                runtime()?.block_on(list_bucket(&*url.open_bucket()?, url, select))
            }
            (Some(WatchedPrefix::Directory(root)), WatchedPrefix::Directory(path)) => {
                let mut selected = Vec::new();
                let mut visit = |object| selected.extend(select(object));
                let walked =
                    open_below(root, path).and_then(|directory| walk(&directory, "", &mut visit));
                walked.map_err(|errno| self.directory_error(errno))?;
                Ok(selected)
            }
            _ => Err(Error::new(
                Code::Forbidden,
                format!("the coordinator may not list {self}"),
            )
            .with_help(format!(
                "ask the operator to start the coordinators with `--allow-input {self}`"
            ))),
        }
    }

    fn contains(&self, other: &WatchedPrefix) -> bool {
        match (self, other) {
            (WatchedPrefix::Bucket(a), WatchedPrefix::Bucket(b)) => a.contains(b),
            (WatchedPrefix::Directory(a), WatchedPrefix::Directory(b)) => b.starts_with(a),
            _ => false,
        }
    }

    fn directory_error(&self, errno: Errno) -> Error {
        let (code, help) = if errno == Errno::NOENT {
            (
                Code::NotFound,
                "create the directory, where every coordinator can read it",
            )
        } else {
            (
                Code::Storage,
                "use a directory, not a symbolic link, that every coordinator can read",
            )
        };
        Error::new(code, format!("the coordinator cannot list {self}"))
            .with_detail(describe_io_error(&io::Error::from(errno)))
            .with_help(help)
    }
}

impl std::fmt::Display for WatchedPrefix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            WatchedPrefix::Bucket(url) => write!(f, "{url}"),
            WatchedPrefix::Directory(path) => write!(f, "{FILE_SCHEME}{}", path.display()),
        }
    }
}

async fn list_bucket<T>(
    store: &dyn ObjectStore,
    url: &ObjectUrl,
    mut select: impl FnMut(ListedObject) -> Option<T>,
) -> Result<Vec<T>, Error> {
    let mut objects = store.list(Some(&url.key));
    let mut selected = Vec::new();
    while let Some(object) = objects.next().await {
        let object =
            object.map_err(|error| store_errors::error(&url.to_string(), "listing", &error))?;
        let names: Vec<_> = object
            .location
            .prefix_match(&url.key)
            .into_iter()
            .flatten()
            .collect();
        let path = names
            .iter()
            .map(AsRef::as_ref)
            .collect::<Vec<&str>>()
            .join("/");
        // Skip directory markers: that of the prefix itself, and Hadoop's `DIR_$folder$`.
        if path.is_empty() || path.ends_with("_$folder$") {
            continue;
        }

        let tag = object
            .e_tag
            .as_deref()
            .map(unquoted)
            .or(object.version.as_deref());
        let modified = WallTime(object.last_modified.timestamp_micros());
        let version = format!("{} {}", tag.unwrap_or_default(), modified.0);
        let Some(item) = select(ListedObject {
            path,
            version,
            modified,
        }) else {
            continue;
        };

        // The marker `DIR/` is listed like an empty object `DIR`, but a HEAD request does not find
        // it. This check comes after `select`, so that only selected objects cost a request.
        if object.size > 0 || head(store, url, &object.location).await?.is_some() {
            selected.push(item);
        }
    }
    Ok(selected)
}

/// Opens `path`, which must start with `root`. Symbolic links below `root` are not followed,
/// because a submitter may have made them.
fn open_below(root: &Path, path: &Path) -> Result<OwnedFd, Errno> {
    let mut directory = openat(CWD, root, DIRECTORY, Mode::empty())?;
    for name in path.iter().skip(root.iter().count()) {
        directory = openat(
            &directory,
            name,
            DIRECTORY | OFlags::NOFOLLOW,
            Mode::empty(),
        )?;
    }
    Ok(directory)
}

/// Visits the regular files, except hidden ones, which tools such as rsync are still writing.
fn walk(
    directory: &OwnedFd,
    prefix: &str,
    visit: &mut dyn FnMut(ListedObject),
) -> Result<(), Errno> {
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().to_str() else {
            continue;
        };
        let path = format!("{prefix}{name}");
        if name.starts_with('.') || name.contains(char::is_control) || path.len() > PATH_BYTES_MAX {
            continue;
        }

        let stat = match statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            // The file was removed after the directory was read.
            Err(Errno::NOENT) => continue,
            stat => stat?,
        };
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => {
                let version = format!("{} {}", stat.st_size, stat.st_mtime_nsec);
                let micros = (stat.st_mtime_nsec / 1_000) as i64;
                let modified = stat
                    .st_mtime
                    .saturating_mul(1_000_000)
                    .saturating_add(micros);
                visit(ListedObject {
                    path,
                    version,
                    modified: WallTime(modified),
                });
            }
            FileType::Directory => {
                match openat(directory, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty()) {
                    // It has been replaced meanwhile, or is private like `lost+found`.
                    Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::ACCESS) => {}
                    inner => walk(&inner?, &format!("{path}/"), visit)?,
                }
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use object_store::ObjectStoreExt;
    use object_store::memory::InMemory;

    use super::*;

    #[test]
    fn prefixes_match_at_path_boundaries() {
        for (allowed, url, expected) in [
            ("s3://b/in/", "s3://b/in/x/", true),
            ("s3://b/in", "s3://b/inner", false),
            ("s3://b", "gs://b/in", false),
            ("file:///data/in/", "file:///data//in/./x", true),
            ("file:///data/in", "file:///data/inner", false),
        ] {
            let [allowed, prefix] = [allowed, url].map(|text| WatchedPrefix::parse(text).unwrap());
            assert_eq!(allowed.contains(&prefix), expected, "{url}");
        }
        for url in [
            "file:///data/in/../x",
            "s3://b/in/../x",
            "file://data",
            "/data",
            "s3://",
            "",
        ] {
            assert!(WatchedPrefix::parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn links_do_not_lead_out_of_an_allowed_directory() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["in/sub/a", "in/.partial", "private/key"] {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }

        symlink("../private", dir.path().join("in/link")).unwrap();
        symlink("../private/key", dir.path().join("in/key")).unwrap();
        let prefix = |name: &str| WatchedPrefix::Directory(dir.path().join(name));
        let allowed = AllowedPrefixes::Below(vec![prefix("in")]);
        let list = |name| {
            prefix(name)
                .list(&allowed, |object| Some(object.path))
                .map_err(|error| error.code)
        };

        assert_eq!(list("in"), Ok(vec!["sub/a".to_owned()]));
        assert_eq!(list("in/link"), Err(Code::Storage));
        assert_eq!(list("in/missing"), Err(Code::NotFound));
        assert_eq!(list("private"), Err(Code::Forbidden));
    }

    #[test]
    fn a_bucket_is_listed_with_its_empty_objects() {
        let store = InMemory::new();
        let url = ObjectUrl::parse("s3://b/in/").unwrap();
        let listed = runtime().unwrap().block_on(async {
            for key in ["in/d/_SUCCESS", "in/d_$folder$", "inner/a"] {
                store
                    .put(&object_store::path::Path::parse(key).unwrap(), "".into())
                    .await
                    .unwrap();
            }
            list_bucket(&store, &url, |object| Some(object.path)).await
        });
        assert_eq!(listed.unwrap(), ["d/_SUCCESS"]);
    }
}
