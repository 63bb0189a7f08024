//! The copies from which Python steps in the working tree import the pinned modules of their run.
//!
//! `sdk/python/src/dagmar/runtime/startup/_dagmar_pinned.py` reads them, and so does the cache.

use std::io::{self, Read as _};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dagmar_storage::tree::{ContentReader, Entry, Tree};
use dagmar_storage::{code_snapshot, files, regular_file};
use dagmar_types::context::RunContext;
use dagmar_types::error::Error;

use crate::StandaloneBackend;

/// In a live directory. The copies have the same paths in it as in the project.
pub(crate) const DIRECTORY: &str = "modules";
/// In [`DIRECTORY`]: the path of the project, followed by the path and the ctime of each module,
/// separated by NUL. A file that still has this ctime equals its copy.
const INDEX: &str = ".index";

/// Writes the copies. Call it each time before an engine starts steps of the run.
pub(crate) fn write_copies(
    backend: &StandaloneBackend,
    live_dir: &Path,
    context: &RunContext,
) -> Result<(), Error> {
    if context.pinned_modules.is_empty() {
        return Ok(());
    }
    // The context can be that of an imported run, and these paths must stay in the directory.
    context.validate()?;
    let root = backend.project.root();
    let root = root.canonicalize().unwrap_or_else(|_| root.to_owned());
    let directory = live_dir.join(DIRECTORY);
    // A module that the snapshot leaves out may hold credentials.
    files::create_private_dir(&directory)?;
    let snapshot = match context.in_place_snapshot {
        Some(snapshot) => code_snapshot::load(backend, snapshot)?,
        None => Tree::default(),
    };

    let mut contents = ContentReader::new(backend);
    let mut index = root.clone().into_os_string().into_vec();
    for name in &context.pinned_modules {
        let copy = directory.join(name);
        files::create_dir_all(copy.parent().unwrap_or(&directory))?;
        let current = CurrentFile::read(&root.join(name)).ok();
        let recorded = snapshot.get(Path::new(name)).and_then(Entry::content);

        let source = if let Some(recorded) = recorded.filter(|content| content.is_available()) {
            let source = contents.read(recorded)?;
            files::replace_unsynced(&copy, &source)?;
            source
        } else if let Some(source) = files::read_if_exists(&copy)? {
            source
        } else if let Some(current) = &current {
            // A resumed run cannot get this version from anywhere else.
            files::replace(&copy, &current.source)?;
            current.source.clone()
        } else {
            continue;
        };

        let unchanged = current.filter(|current| current.source == source);
        let ctime = unchanged.map_or(0, |current| current.ctime_nanos);
        index.extend(format!("\0{name}\0{ctime}").bytes());
    }
    files::replace_unsynced(&directory.join(INDEX), &index)
}

struct CurrentFile {
    ctime_nanos: i128,
    source: Vec<u8>,
}

impl CurrentFile {
    fn read(path: &Path) -> io::Result<CurrentFile> {
        let mut file = regular_file::open(path)?;
        // Take the time first, so that an edit in between leaves a later one.
        let metadata = file.metadata()?;
        let mut source = Vec::new();
        file.read_to_end(&mut source)?;
        Ok(CurrentFile {
            ctime_nanos: i128::from(metadata.ctime()) * 1_000_000_000
                + i128::from(metadata.ctime_nsec()),
            source,
        })
    }
}
