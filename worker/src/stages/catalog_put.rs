//! Catalog `put`: finds the files that match a task's patterns and copies them into the store.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use dagmar_common::artifact::{
    ArtifactFile, PUT_LINKS_DIR, PathPattern, is_artifact_path, is_object,
};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{Catalog, Function, TaskCommand};
use dagmar_storage::files::walk_error;
use dagmar_storage::{BlobStore, BlobWriter, CodeManifest, hash, stays_inside};
use walkdir::WalkDir;

use super::EndedTrial;
use super::catalog_get::escapes_directory;
use crate::{run_as, untrusted_files};

/// Directories of Dagmar and git, which wildcards never match.
const EXCLUDED: [&str; 2] = [".dagmar", ".git"];
/// An outcome cannot hold more names, so the search stops here.
const FILES_MAX: usize = 10_000;
/// A larger notebook cannot be masked in memory, and fails its step.
const NOTEBOOK_BYTES_MAX: u64 = 512 << 20;

/// The step whose files are collected.
pub struct PutSource<'a> {
    pub directory: &'a Path,
    pub objects: &'a Path,
    pub has_succeeded: bool,
    /// The copy of a project in which the step ran, if it had one of its own.
    pub project: Option<(&'a Path, &'a CodeManifest)>,
}

/// Copies the files into the store.
pub fn store_files(
    store: &BlobStore,
    catalog: &Catalog,
    step: &PutSource<'_>,
) -> Result<Vec<ArtifactFile>, Error> {
    let mut writer = store.writer()?;
    let files = add_files(&mut writer, catalog, step)?;
    writer.commit_durably().map(|()| files)
}

/// Adds the files to `writer`. A failed task stores whatever it wrote, so a missing file is not a
/// second error.
pub fn add_files(
    writer: &mut BlobWriter<'_>,
    catalog: &Catalog,
    step: &PutSource<'_>,
) -> Result<Vec<ArtifactFile>, Error> {
    let PutSource { directory, objects, has_succeeded, project } = *step;
    let is_required = has_succeeded && !catalog.is_optional;
    let mut selected = BTreeMap::new();
    for text in &catalog.put {
        let mut is_required = is_required;
        let directory = if is_object(text) {
            let created = fs::create_dir_all(objects);
            created.map_err(|error| Error::storage("make", objects, &error))?;
            objects
        } else {
            directory
        };
        let links = objects.join(PUT_LINKS_DIR);
        if run_as::impersonate(|| links.exists()) {
            let mut removed = run_as::impersonate(|| find(text, &links, false))?;
            run_as::impersonate(|| removed.retain(|path, _| !directory.join(path).exists()));
            is_required &= removed.is_empty();
            selected.extend(removed);
        }
        let mut matched = run_as::impersonate(|| find(text, directory, is_required))?;
        if let Some((root, manifest)) = project {
            // Skip unchanged project files in a directory: they may be older than what others
            // write.
            let is_unchanged = |location: &PathBuf| {
                location
                    .strip_prefix(root)
                    .is_ok_and(|path| manifest.is_unmodified_copy(path, location))
            };
            let is_named = |path: &String| path == text.trim_start_matches("./");
            run_as::impersonate(|| {
                matched.retain(|path, location| is_named(path) || !is_unchanged(location))
            });
        }
        selected.extend(matched);
    }
    let mut files = Vec::with_capacity(selected.len());
    for (path, location) in selected {
        let to_error = |error| Error::storage("read", &location, &error);
        let source = untrusted_files::open(&location).map_err(to_error)?;
        let metadata = source.metadata().map_err(to_error)?;
        let is_hash_only = catalog.is_hash_only && !is_object(&path);
        let (blob, size) = if is_hash_only {
            (hash(source).map_err(to_error)?, metadata.len())
        } else {
            writer.add_open_file(source, &location)?
        };
        let is_executable = metadata.permissions().mode() & 0o100 != 0;
        let is_stored = !is_hash_only;
        files.push(ArtifactFile { path: path.into(), blob, size, is_executable, is_stored });
    }
    Ok(files)
}

/// A fingerprint of the files that match the patterns; empty if there are none.
pub fn fingerprint(patterns: &[String], directory: &Path) -> Result<String, Error> {
    let mut state = String::new();
    for text in patterns {
        for (name, location) in find(text, directory, false)? {
            // The file may have been deleted in the meantime.
            let Ok(metadata) = fs::metadata(&location) else { continue };
            let (seconds, nanos) = (metadata.mtime(), metadata.mtime_nsec());
            state += &format!("{name} {} {seconds}.{nanos}\n", metadata.len());
        }
    }
    Ok(state)
}

/// Masks secrets in the cell outputs of an executed notebook, as in the logs of any step.
pub fn mask_notebook(ended: &EndedTrial) -> Result<(), Error> {
    let (Function::Process(TaskCommand::Notebook(notebook)), Some(masks)) =
        (&ended.task.function, &ended.masks)
    else {
        return Ok(());
    };
    let path = ended.directory.join(&notebook.output_path);
    let text = match untrusted_files::read(&path, NOTEBOOK_BYTES_MAX) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            return Err(Error::storage("mask the secrets in", &path, &error));
        }
        // A notebook that never started has no output file.
        Err(_) => return Ok(()),
    };
    let masked = masks.mask_bytes(&text);
    if masked == text {
        return Ok(());
    }
    untrusted_files::overwrite(&path, &masked)
        .map_err(|error| Error::storage("write", &path, &error))
}

/// All files that match a pattern, by name.
pub fn find(
    text: &str,
    directory: &Path,
    is_required: bool,
) -> Result<BTreeMap<String, PathBuf>, Error> {
    let files = search(text, directory)?.files;
    if files.is_empty() && is_required {
        return Err(no_match_error(text, directory));
    }
    Ok(files)
}

/// The links to directories of the step that the patterns match, with their targets.
pub fn links(patterns: &[String], directory: &Path) -> Result<Vec<(String, String)>, Error> {
    let mut targets = BTreeMap::new();
    for text in patterns {
        targets.extend(search(text, directory)?.links.into_iter().filter_map(|name| {
            let target = fs::read_link(directory.join(&name)).ok()?.to_str()?.to_owned();
            stays_inside(Path::new(&name), Path::new(&target)).then_some((name, target))
        }));
    }
    Ok(targets.into_iter().collect())
}

fn search(text: &str, directory: &Path) -> Result<Matches, Error> {
    let to_error = |error| Error::storage("read", directory, &error);
    let root = directory.canonicalize().map_err(to_error)?;
    let pattern = PathPattern::new(text).map_err(|reason| Error::new(Code::BadGraph, reason))?;
    let base = pattern.base();
    let start = directory.join(base);
    // A name that is not UTF-8 cannot be written into a pipeline either.
    let is_searched = |name: &OsStr| name.to_str().is_some_and(|name| !EXCLUDED.contains(&name));
    let is_not_found = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let entries = WalkDir::new(&start).into_iter();
    let mut search = Matches::default();
    for entry in entries.filter_entry(|it| it.depth() == 0 || is_searched(it.file_name())) {
        let entry = match entry {
            Err(error) if error.io_error().is_some_and(is_not_found) => continue,
            entry => entry.map_err(|error| walk_error(directory, error))?,
        };
        let location = entry.path();
        let to_error = |error| Error::storage("read", location, &error);
        let path = match location.strip_prefix(&start) {
            Ok(inner) if entry.depth() > 0 => Path::new(base).join(inner).display().to_string(),
            _ => base.to_owned(),
        };
        let metadata = match fs::metadata(location) {
            Err(error) if is_not_found(&error) => continue,
            metadata => metadata.map_err(to_error)?,
        };
        if metadata.is_dir() {
            if entry.depth() > 0 && entry.path_is_symlink() && pattern.matches(&path) {
                search.links.push(path);
            }
        } else if metadata.is_file() && pattern.matches(&path) {
            if !is_artifact_path(&path) {
                let message = format!("invalid artifact name `{}`", path.escape_debug());
                let reason = "the name contains a control character";
                return Err(Error::new(Code::BadProject, message).with_detail(reason));
            }
            if !location.canonicalize().map_err(to_error)?.starts_with(&root) {
                return Err(escapes_directory(&path));
            }
            if search.files.len() == FILES_MAX {
                return Err(too_many_files_error(FILES_MAX));
            }
            search.files.insert(path, entry.into_path());
        } else if !metadata.is_file() && entry.depth() == 0 {
            let message = format!("`{path}` is a pipe, socket or device, not a regular file");
            return Err(Error::new(Code::BadProject, message)
                .with_help("writing the data to a regular file"));
        }
    }
    Ok(search)
}

#[derive(Default)]
struct Matches {
    files: BTreeMap<String, PathBuf>,
    /// Links to directories. They are not followed, because they may form a cycle.
    links: Vec<String>,
}

pub fn too_many_files_error(files: usize) -> Error {
    let message = match files {
        0 => "the step has too many outputs to record".to_owned(),
        _ => format!(
            "too many artifacts: found at least {files}, but the limit is about 500 per step"
        ),
    };
    Error::new(Code::BadProject, message).with_help(
        "combining the files into one `tar` archive, and the values into one JSON object",
    )
}

fn no_match_error(pattern: &str, directory: &Path) -> Error {
    let names = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<String> =
        names.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names.truncate(10);
    Error::new(Code::NotFound, format!("the step did not write `{pattern}`"))
        .with_detail(format!("its working directory contains: {}", names.join(", ")))
        .with_help("`optional: true` in the step's `catalog`, if the file may be missing")
}
