//! The files that a task hands on: found by its patterns, and copied into the store.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use dagmar_common::data::{DataFile, LINKS, Pattern, can_be_path, is_object};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{Catalog, Function, TaskCommand};
use dagmar_storage::files::walk_error;
use dagmar_storage::{BlobStore, BlobWriter, CodeManifest, hash, stays_inside};
use walkdir::WalkDir;

use super::Ended;
use super::get::leads_out;
use crate::{regular, tenant};

/// Directories of ours and of git, which no pattern with wildcards means.
const NEVER: [&str; 2] = [".dagmar", ".git"];
/// More names fit into no outcome, so the search ends there.
const FILES_MAX: usize = 10_000;
/// A larger notebook cannot be masked in memory, and fails its step.
const NOTEBOOK_BYTES_MAX: u64 = 512 << 20;

/// A step whose files are looked at.
pub struct Step<'a> {
    pub directory: &'a Path,
    pub objects: &'a Path,
    pub has_succeeded: bool,
    /// The copy of a project in which the step ran, if it had one of its own.
    pub project: Option<(&'a Path, &'a CodeManifest)>,
}

/// Copies the files into the store.
pub fn keep(store: &BlobStore, catalog: &Catalog, step: &Step<'_>) -> Result<Vec<DataFile>, Error> {
    let mut writer = store.writer()?;
    let files = take(&mut writer, catalog, step)?;
    writer.commit_durably().map(|()| files)
}

/// Copies the files into an intake. A task that failed hands on what it has written: there, a
/// missing file is no second error.
pub fn take(
    writer: &mut BlobWriter<'_>,
    catalog: &Catalog,
    step: &Step<'_>,
) -> Result<Vec<DataFile>, Error> {
    let Step { directory, objects, has_succeeded, project } = *step;
    let is_needed = has_succeeded && !catalog.is_optional;
    let mut found = BTreeMap::new();
    for text in &catalog.put {
        let mut is_needed = is_needed;
        let directory = match is_object(text) {
            false => directory,
            true => {
                let made = fs::create_dir_all(objects);
                made.map_err(|error| Error::storage("make", objects, &error))?;
                objects
            }
        };
        let links = objects.join(LINKS);
        if tenant::act(|| links.exists()) {
            let mut removed = tenant::act(|| find(text, &links, false))?;
            tenant::act(|| removed.retain(|path, _| !directory.join(path).exists()));
            is_needed &= removed.is_empty();
            found.extend(removed);
        }
        let mut chosen = tenant::act(|| find(text, directory, is_needed))?;
        if let Some((root, manifest)) = project {
            // In a folder, a file that this step has only found may be older than what others
            // write.
            let is_found = |place: &PathBuf| {
                place.strip_prefix(root).is_ok_and(|path| manifest.has(path, place))
            };
            let is_named = |path: &String| path == text.trim_start_matches("./");
            tenant::act(|| chosen.retain(|path, place| is_named(path) || !is_found(place)));
        }
        found.extend(chosen);
    }
    let mut files = Vec::with_capacity(found.len());
    for (path, place) in found {
        let fault = |error| Error::storage("read", &place, &error);
        let source = regular::open(&place).map_err(fault)?;
        let metadata = source.metadata().map_err(fault)?;
        let is_hash_only = catalog.is_hash_only && !is_object(&path);
        let (blob, size) = match is_hash_only {
            true => (hash(source).map_err(fault)?, metadata.len()),
            false => writer.add_open_file(source, &place)?,
        };
        let is_program = metadata.permissions().mode() & 0o100 != 0;
        let is_stored = !is_hash_only;
        files.push(DataFile { path: path.into(), blob, size, is_program, is_stored });
    }
    Ok(files)
}

/// A text that changes with every file that the patterns choose; empty if there is none.
pub fn state_of(patterns: &[String], directory: &Path) -> Result<String, Error> {
    let mut state = String::new();
    for text in patterns {
        for (name, place) in find(text, directory, false)? {
            // A file that is gone by now is no part of it.
            let Ok(metadata) = fs::metadata(&place) else { continue };
            let (at, part) = (metadata.mtime(), metadata.mtime_nsec());
            state += &format!("{name} {} {at}.{part}\n", metadata.len());
        }
    }
    Ok(state)
}

/// Masks the secrets that cells have printed into an executed notebook, as the output of all steps.
pub fn mask_notebook(ended: &Ended) -> Result<(), Error> {
    let (Function::Process(TaskCommand::Notebook(notebook)), Some(masks)) =
        (&ended.task.function, &ended.masks)
    else {
        return Ok(());
    };
    let path = ended.directory.join(&notebook.output_path);
    let text = match regular::read(&path, NOTEBOOK_BYTES_MAX) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            return Err(Error::storage("mask the secrets in", &path, &error));
        }
        // A notebook that never began has written none.
        Err(_) => return Ok(()),
    };
    let masked = masks.whole(&text);
    if masked == text {
        return Ok(());
    }
    regular::overwrite(&path, &masked).map_err(|error| Error::storage("write", &path, &error))
}

/// All files that a pattern chooses, by their names.
pub fn find(
    text: &str,
    directory: &Path,
    is_needed: bool,
) -> Result<BTreeMap<String, PathBuf>, Error> {
    let found = search(text, directory)?.found;
    if found.is_empty() && is_needed {
        return Err(nothing(text, directory));
    }
    Ok(found)
}

/// The links to folders of the step that the patterns choose, with their targets.
pub fn links(patterns: &[String], directory: &Path) -> Result<Vec<(String, String)>, Error> {
    let mut all = BTreeMap::new();
    for text in patterns {
        all.extend(search(text, directory)?.links.into_iter().filter_map(|name| {
            let target = fs::read_link(directory.join(&name)).ok()?.to_str()?.to_owned();
            stays_inside(Path::new(&name), Path::new(&target)).then_some((name, target))
        }));
    }
    Ok(all.into_iter().collect())
}

fn search(text: &str, directory: &Path) -> Result<Search, Error> {
    let fault = |error| Error::storage("read", directory, &error);
    let root = directory.canonicalize().map_err(fault)?;
    let pattern = Pattern::new(text).map_err(|why| Error::new(Code::BadGraph, why))?;
    let base = pattern.base();
    let start = directory.join(base);
    // A name that is not UTF-8 cannot be written into a pipeline either.
    let is_searched = |name: &OsStr| name.to_str().is_some_and(|name| !NEVER.contains(&name));
    let is_gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let entries = WalkDir::new(&start).into_iter();
    let mut search = Search::default();
    for entry in entries.filter_entry(|it| it.depth() == 0 || is_searched(it.file_name())) {
        let entry = match entry {
            Err(error) if error.io_error().is_some_and(is_gone) => continue,
            entry => entry.map_err(|error| walk_error(directory, error))?,
        };
        let place = entry.path();
        let fault = |error| Error::storage("read", place, &error);
        let path = match place.strip_prefix(&start) {
            Ok(inner) if entry.depth() > 0 => Path::new(base).join(inner).display().to_string(),
            _ => base.to_owned(),
        };
        let metadata = match fs::metadata(place) {
            Err(error) if is_gone(&error) => continue,
            metadata => metadata.map_err(fault)?,
        };
        if metadata.is_dir() {
            if entry.depth() > 0 && entry.path_is_symlink() && pattern.matches(&path) {
                search.links.push(path);
            }
        } else if metadata.is_file() && pattern.matches(&path) {
            if !can_be_path(&path) {
                let message = format!("`{}` cannot be handed on", path.escape_debug());
                let why = "its name holds a control character";
                return Err(Error::new(Code::BadProject, message).with_detail(why));
            }
            if !place.canonicalize().map_err(fault)?.starts_with(&root) {
                return Err(leads_out(&path));
            }
            if search.found.len() == FILES_MAX {
                return Err(too_many(FILES_MAX));
            }
            search.found.insert(path, entry.into_path());
        } else if !metadata.is_file() && entry.depth() == 0 {
            let message = format!("`{path}` is no file, but a pipe, a socket or a device");
            return Err(Error::new(Code::BadProject, message)
                .with_help("a file with the data, to be handed on"));
        }
    }
    Ok(search)
}

#[derive(Default)]
struct Search {
    found: BTreeMap<String, PathBuf>,
    /// Links to directories. They are not followed, because they may form a cycle.
    links: Vec<String>,
}

pub fn too_many(files: usize) -> Error {
    let message = match files {
        0 => "this step hands on more values than its record can name".to_owned(),
        _ => format!("this step puts {files} files or more, and one step can put some 500"),
    };
    Error::new(Code::BadProject, message)
        .with_help("one archive with all files, made by `tar`, and one JSON object with all values")
}

fn nothing(pattern: &str, directory: &Path) -> Error {
    let names = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<String> =
        names.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names.truncate(10);
    Error::new(Code::NotFound, format!("the step has not written `{pattern}`"))
        .with_detail(format!("its directory has: {}", names.join(", ")))
        .with_help("`optional: true` in its `catalog`, if the file may be missing")
}
