//! Catalog `get`: selects artifacts of earlier steps and copies them into the task's directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_common::artifact::{ArtifactFile, PathPattern, is_artifact_path, is_object};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::Catalog;
use dagmar_common::large_value;
use dagmar_common::scope::Scope;
use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::{BlobStore, hash, stays_inside};

use crate::remove_dir::remove_all;
use crate::untrusted_files;

/// How many names to list in the error for a missing artifact.
const LISTED_MAX: usize = 10;
/// Permissions of files that can be executed.
const EXECUTABLE_MODE: u32 = 0o755;
/// The prefix of a value that refers to an object. The value ends with the object's path.
const OBJECT_PREFIX: &str = "object of type ";

/// The artifacts that match `get`. `exists_locally` checks for matching local files.
pub fn select_artifacts(
    catalog: &Catalog,
    available: &BTreeMap<Arc<str>, ArtifactFile>,
    exists_locally: &dyn Fn(&str) -> bool,
) -> Result<Vec<ArtifactFile>, Error> {
    let mut selected = BTreeMap::new();
    for text in &catalog.get {
        let pattern =
            PathPattern::new(text).map_err(|reason| Error::new(Code::BadGraph, reason))?;

        let matches = available.iter().filter(|(path, _)| pattern.matches(path));
        let mut matches = matches.peekable();
        if matches.peek().is_none()
            && !catalog.is_optional
            && !is_object(text)
            && !exists_locally(text)
        {
            return Err(not_found(text, available));
        }
        selected.extend(matches);
    }
    Ok(selected.into_values().cloned().collect())
}

/// Drops objects that no value refers to any more. Each object has its own file, so the last step
/// of a chain or loop would otherwise get those of all earlier steps.
pub fn drop_replaced_objects(
    available: &mut BTreeMap<Arc<str>, ArtifactFile>,
    scope: &Scope,
    store: &BlobStore,
) -> Result<(), Error> {
    let file_name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
    let mut referenced = BTreeSet::new();
    let mut collect = |json: &str| {
        let texts = json.split(OBJECT_PREFIX).skip(1).filter_map(|rest| rest.split('"').next());
        referenced.extend(texts.map(file_name));
    };
    scope.for_each(&mut |_, value| collect(value.raw_json()));
    for text in large_value::references_in_scope(scope) {
        collect(&store.text(text)?);
    }
    available.retain(|path, _| !is_object(path) || referenced.contains(&file_name(path)));
    Ok(())
}

/// The files that the task's code may request at run time.
pub fn on_demand_files(
    catalog: &Catalog,
    available: &BTreeMap<Arc<str>, ArtifactFile>,
) -> Vec<ArtifactFile> {
    let patterns = catalog.on_demand.iter().filter_map(|text| PathPattern::new(text).ok());
    let patterns: Vec<_> = patterns.collect();
    let is_requested = |path: &str| patterns.iter().any(|pattern| pattern.matches(path));
    let files = available.values().filter(|file| file.is_stored && !is_object(&file.path));
    files.filter(|file| is_requested(&file.path)).cloned().collect()
}

fn not_found(pattern: &str, available: &BTreeMap<Arc<str>, ArtifactFile>) -> Error {
    let error = Error::new(Code::NotFound, format!("artifact `{pattern}` not found"));
    if available.is_empty() {
        return error
            .with_detail("no earlier step has stored any artifacts")
            .with_help("`catalog: {put: [NAME]}` in the step that writes the file");
    }
    let names: Vec<&str> = available.keys().take(LISTED_MAX).map(|path| &**path).collect();
    let more = match available.len() - names.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    error.with_detail(format!("artifacts of earlier steps: {}{more}", names.join(", ")))
}

/// Copies a file to its path in `directory`, unless it is there already.
pub fn copy_into(store: &BlobStore, file: &ArtifactFile, directory: &Path) -> Result<(), Error> {
    let path = directory.join(&*file.path);
    if is_up_to_date(file, &path) {
        return Ok(());
    }
    if !file.is_stored {
        let message = format!("artifact `{}` is unavailable", file.path);
        return Err(Error::new(Code::NotFound, message).with_detail(
            "the step that produced it has `store_copy: false`, so only its hash was recorded",
        ));
    }
    if let Some(obstacle) = find_obstacle(directory, &file.path) {
        let message =
            format!("cannot write `{}`: it conflicts with {}", file.path, obstacle.display());
        return Err(Error::new(Code::BadProject, message)
            .with_detail("one is a file and the other is a directory")
            .with_help("renaming one of them, or removing the existing path"));
    }
    make_parent(directory, &file.path)?;
    let to_error = |error| Error::storage("write", &path, &error);
    // A concurrent step must never see a partial file.
    let copy = AtomicFile::create(&path).map_err(to_error)?;
    store.copy(file.blob, copy.temp_path())?;
    if file.is_executable {
        copy.as_file()
            .set_permissions(Permissions::from_mode(EXECUTABLE_MODE))
            .map_err(to_error)?;
    }
    copy.commit(Durability::None).map(drop).map_err(to_error)
}

/// Makes a symbolic link in `directory`, in place of one that the project has there.
pub fn link(directory: &Path, name: &str, target: &Path) -> Result<(), Error> {
    if !is_artifact_path(name) || !stays_inside(Path::new(name), target) {
        return Err(escapes_directory(name));
    }
    let path = directory.join(name);
    // Through another link, the real location of this one may be less deep than its name.
    let canonical = |path: &Path| path.canonicalize().map_err(|e| Error::storage("find", path, &e));
    let (parent, root) = (canonical(&make_parent(directory, name)?)?, canonical(directory)?);
    if !parent.strip_prefix(root).is_ok_and(|inner| stays_inside(&inner.join("link"), target)) {
        return Err(escapes_directory(name));
    }
    let removed = if path.is_symlink() { fs::remove_file(&path) } else { Ok(()) };
    removed.and_then(|()| symlink(target, &path)).map_err(|e| Error::storage("write", &path, &e))
}

/// Makes the directory of a file, which must be inside `directory`.
fn make_parent(directory: &Path, name: &str) -> Result<PathBuf, Error> {
    let path = directory.join(name);
    let parent = path.parent().unwrap_or(directory);
    let to_error = |error| Error::storage("write", &path, &error);
    fs::create_dir_all(parent).map_err(to_error)?;
    let canonical = |path: &Path| path.canonicalize().map_err(to_error);
    if !canonical(parent)?.starts_with(canonical(directory)?) {
        return Err(escapes_directory(name));
    }
    Ok(parent.to_owned())
}

/// Removes a file or directory that blocks `path` in a workspace.
pub fn remove_obstacle(directory: &Path, path: &str) -> Result<(), Error> {
    let Some(blocker) = find_obstacle(directory, path) else { return Ok(()) };
    remove_all(&blocker).map_err(|error| Error::storage("remove", &blocker, &error))
}

/// A directory at `path`, or a file where `path` needs a directory.
fn find_obstacle(directory: &Path, path: &str) -> Option<PathBuf> {
    let (mut current, mut names) = (directory.to_owned(), Path::new(path).iter().peekable());
    while let Some(name) = names.next() {
        current.push(name);
        let is_last = names.peek().is_none();
        // A link is replaced by a file.
        let metadata =
            if is_last { fs::symlink_metadata(&current) } else { fs::metadata(&current) };
        if metadata.ok()?.is_dir() == is_last {
            return Some(current);
        }
    }
    None
}

fn is_up_to_date(file: &ArtifactFile, path: &Path) -> bool {
    let has_same_size =
        fs::symlink_metadata(path).is_ok_and(|found| found.is_file() && found.len() == file.size);
    has_same_size
        && untrusted_files::open(path).and_then(hash).is_ok_and(|found| found == file.blob)
}

pub fn escapes_directory(path: &str) -> Error {
    let message = format!("`{path}` is outside the step's working directory");
    Error::new(Code::BadProject, message).with_detail("the path follows a symbolic link")
}
