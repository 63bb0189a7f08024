//! Records which versions of objects an input consists of.
//!
//! Pinning an input such as `s3://data/images/` downloads nothing. It lists the objects, and builds
//! a [`Tree`] with the URL, size and `ETag` or version of each. Keys are more permissive than file
//! paths, so a listing that cannot become a directory is rejected here.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use dagmar_types::data::{BucketObject, FileContent, FileLocation};
use dagmar_types::error::{Code, Error, escape_invisible};
use dagmar_types::limits::{TREE_ENTRIES_MAX, TREE_NAMES_BYTES_MAX};
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::path::Path as Key;
use object_store::{Error as StoreError, ObjectMeta, ObjectStore, ObjectStoreExt};

use super::url::UNSUPPORTED_KEY;
use super::{CONCURRENT_REQUESTS, ObjectUrl, runtime, unquoted};
use crate::store_errors;
use crate::tree::{Entry, EntryKind, Tree, too_large};

/// The longest file name on Linux.
const NAME_BYTES_MAX: usize = 255;

/// Lists the objects below a prefix. Blocks; call it outside an async runtime.
pub fn pin_dir(url: &str) -> Result<Tree, Error> {
    let url = parse_input(url)?;
    runtime()?.block_on(list(&*url.open_bucket()?, &url))
}

/// Looks up one object. Blocks; call it outside an async runtime.
pub fn pin_file(url: &str) -> Result<FileContent, Error> {
    let url = parse_input(url)?;
    runtime()?.block_on(look_up(&*url.open_bucket()?, &url))
}

fn parse_input(text: &str) -> Result<ObjectUrl, Error> {
    // Only the URL of a store takes an endpoint. In an input it would become part of the key.
    if text.contains("?endpoint=") {
        return Err(Error::new(Code::Usage, format!("invalid input URL {text}"))
            .with_detail("the endpoint of an input comes from the environment of each host"));
    }
    ObjectUrl::parse(text)
}

pub(super) async fn look_up(
    store: &dyn ObjectStore,
    url: &ObjectUrl,
) -> Result<FileContent, Error> {
    if let Some(object) = head(store, url, &url.key).await? {
        return pin(url, object);
    }
    let error = Error::new(Code::NotFound, format!("object {url} not found"));
    // This request only improves the message: the user may have meant a directory.
    Err(match store.list(Some(&url.key)).next().await {
        Some(Ok(_)) => error
            .with_detail("it is a prefix of other objects")
            .with_help("`type: dir` for the parameter"),
        _ => error,
    })
}

pub(super) async fn list(store: &dyn ObjectStore, url: &ObjectUrl) -> Result<Tree, Error> {
    let mut entries = Vec::new();
    let mut name_bytes = 0;
    let mut objects = store.list(Some(&url.key));
    while let Some(object) = objects.next().await {
        let object = object.map_err(|error| list_error(url, &error))?;
        let Some(path) = relative_path(url, &object.location)? else {
            continue;
        };
        // An entry holds both its path and, in its URL, its whole key.
        name_bytes += path.len() + object.location.as_ref().len();
        if entries.len() == TREE_ENTRIES_MAX || name_bytes > TREE_NAMES_BYTES_MAX {
            return Err(too_large().at(url.to_string()));
        }
        entries.push(Entry::file(path, pin(url, object)?));
    }

    if entries.is_empty() {
        let error = Error::new(Code::NotFound, format!("no objects found below {url}"));
        return Err(match head(store, url, &url.key).await {
            Ok(Some(_)) => error
                .with_detail("it is a single object")
                .with_help("`type: file` for the parameter"),
            _ => error.with_help("check the prefix; it must end at a `/` in the keys"),
        });
    }

    drop_parent_markers(url, &mut entries)?;
    find_empty_directories(store, url, &mut entries).await?;
    Tree::new(entries).map_err(|error| error.at(url.to_string()))
}

/// The path of an object below the prefix `url`. None for the directory marker of the prefix itself
/// (see [`drop_parent_markers`]).
fn relative_path(url: &ObjectUrl, key: &Key) -> Result<Option<String>, Error> {
    let parts: Vec<_> = key.prefix_match(&url.key).into_iter().flatten().collect();
    let names: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
    if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        return Err(not_a_directory(url).with_detail(format!(
            "`{key}` has a name of more than {NAME_BYTES_MAX} bytes"
        )));
    }
    Ok((!names.is_empty()).then(|| names.join("/")))
}

fn is_empty_file(entry: &Entry) -> bool {
    entry.content().is_some_and(|content| content.size == 0)
}

/// Consoles and Hadoop mark a directory with an empty object, `DIR/` or `DIR`. Both are listed as
/// `DIR`. This sorts the entries, and removes the markers of directories that are not empty.
fn drop_parent_markers(url: &ObjectUrl, entries: &mut Vec<Entry>) -> Result<(), Error> {
    // Paths are compared by components, so a marker directly precedes the entries below it: `a`,
    // `a/b`, `a.txt`. If the marker `a/` and a file `a` both exist, the marker comes first.
    entries.sort_unstable_by(|a, b| {
        a.path
            .cmp(&b.path)
            .then_with(|| is_empty_file(b).cmp(&is_empty_file(a)))
    });

    for (entry, next) in entries.iter().zip(entries.iter().skip(1)) {
        if next.path.starts_with(&entry.path) && !is_empty_file(entry) {
            return Err(not_a_directory(url)
                .with_detail(format!(
                    "`{}` is both an object and a prefix",
                    entry.path.display()
                ))
                .with_help("rename one of them, or pass a longer prefix"));
        }
    }

    // `dedup_by` removes the later of two neighbours, so the markers must come last for it.
    entries.reverse();
    entries.dedup_by(|parent, child| child.path.starts_with(&parent.path));
    entries.reverse();
    Ok(())
}

/// Turns the markers of empty directories into `EmptyDir` entries. The marker `DIR/` is listed like
/// an empty file `DIR`, but a HEAD request for `DIR` finds only a real file.
async fn find_empty_directories(
    store: &dyn ObjectStore,
    url: &ObjectUrl,
    entries: &mut [Entry],
) -> Result<(), Error> {
    let empty = entries
        .iter()
        .enumerate()
        .filter(|(_, entry)| is_empty_file(entry));
    let markers: HashSet<usize> = stream::iter(empty)
        .map(|(index, entry)| async move {
            let object = head(store, url, &key_of(url, &entry.path)?).await?;
            Ok::<_, Error>(object.is_none().then_some(index))
        })
        .buffer_unordered(CONCURRENT_REQUESTS)
        .try_filter_map(|marker| std::future::ready(Ok(marker)))
        .try_collect()
        .await?;
    for index in markers {
        entries[index].kind = EntryKind::EmptyDir;
    }
    Ok(())
}

fn key_of(url: &ObjectUrl, path: &Path) -> Result<Key, Error> {
    let key = Key::parse(format!("{}/{}", url.key, path.display()));
    key.map_err(|error| list_error(url, &error.into()))
}

pub(super) async fn head(
    store: &dyn ObjectStore,
    url: &ObjectUrl,
    key: &Key,
) -> Result<Option<ObjectMeta>, Error> {
    if key.is_root() {
        return Ok(None);
    }
    match store.head(key).await {
        Ok(object) => Ok(Some(object)),
        Err(StoreError::NotFound { .. }) => Ok(None),
        Err(error) => Err(store_errors::error(&url.to_string(), "reading", &error)),
    }
}

fn pin(input: &ObjectUrl, object: ObjectMeta) -> Result<FileContent, Error> {
    let url = format!("{}/{}", input.bucket, object.location);
    if object.e_tag.is_none() && object.version.is_none() {
        return Err(Error::new(Code::BadProject, format!("cannot pin {url}"))
            .with_detail("the server reports neither an ETag nor a version")
            .with_help("download the data, and pass its path"));
    }

    let pinned = BucketObject {
        url,
        e_tag: object.e_tag.map(|e_tag| unquoted(&e_tag).to_owned()),
        version: object.version,
    };
    Ok(FileContent {
        hash: pinned.identity(object.size),
        size: object.size,
        is_executable: false,
        location: FileLocation::Bucket(Arc::new(pinned)),
    })
}

fn list_error(url: &ObjectUrl, error: &StoreError) -> Error {
    match error {
        StoreError::InvalidPath { source } => not_a_directory(url)
            .with_detail(escape_invisible(&source.to_string()))
            .with_detail(UNSUPPORTED_KEY),
        _ => store_errors::error(&url.to_string(), "listing", error),
    }
}

fn not_a_directory(url: &ObjectUrl) -> Error {
    Error::new(Code::BadProject, format!("cannot use {url} as a directory"))
}
