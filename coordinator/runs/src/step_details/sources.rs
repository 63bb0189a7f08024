//! The recorded files with the code of a task.
//!
//! The details of a step show them. For a Python function this is its module. For a command such as
//! `python train.py`, each word is tried as a path in the code snapshot. A file is left out if the
//! step may have run another version, or if it looks like a credential.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use dagmar_diff::recorded_run::recorded_inputs::{
    self, CredentialPaths, if_available, tree_or_empty,
};
use dagmar_diff::writes::observations;
use dagmar_inputs::fingerprint::definition_line;
use dagmar_inputs::inferred::{named_paths, search_path};
use dagmar_inputs::working_directory;
use dagmar_proto::v1;
use dagmar_run_log::RunRecord;
use dagmar_storage::BlobSource;
use dagmar_storage::credential_files::{is_credential_text, is_password_text, is_private_state};
use dagmar_storage::trace::{Observation, Trace, TracedPath};
use dagmar_storage::tree::{ContentReader, Tree};
use dagmar_types::data::{FileContent, display_path};
use dagmar_types::error::Error;
use dagmar_types::graph::{Function, Task, TaskCommand};
use dagmar_types::ids::Digest;

use super::TaskStep;

const SOURCES_MAX: usize = 5;
const SOURCE_BYTES_MAX: u64 = 256 << 10;
/// How many files are opened. Binary files and credentials count, although they are not shown.
const OPENED_FILES_MAX: usize = 20;

/// Returns the source files of a step. If a `trace` is given, it must be complete.
pub(super) fn of_task(
    TaskStep {
        blobs,
        graph,
        task,
        step,
        ..
    }: &TaskStep<'_>,
    record: &RunRecord,
    trace: Option<&Trace>,
) -> Result<Vec<v1::SourceFile>, Error> {
    let Function::Process(command) = &task.function else {
        return Ok(Vec::new());
    };
    let snapshot = tree_or_empty(*blobs, recorded_inputs::snapshot(record, Some(step)))?;
    let (paths, function_name) = match command {
        TaskCommand::Argv(argv) => (named_paths(task, argv.iter().map(String::as_str)), None),
        TaskCommand::Script { text, .. } => (named_paths(task, [text.as_str()]), None),
        TaskCommand::Python(function) => {
            let Some((module, name)) = function.module_and_name() else {
                return Ok(Vec::new());
            };
            (
                Vec::from_iter(module_path(task, module, &snapshot, trace)),
                Some(name),
            )
        }
        TaskCommand::Notebook(_) => return Ok(Vec::new()),
    };

    // A file that was edited after the snapshot is stored with the trace.
    let edited = tree_or_empty(*blobs, trace.and_then(|trace| trace.input_files))?;
    let credentials = CredentialPaths::of([*graph]);
    let edits = step.project_edits(&record.context);
    let files = paths.iter().filter_map(|path| {
        // Links are not followed, because they can lead to credential files.
        let mut versions = [&snapshot, &edited]
            .into_iter()
            .filter_map(|tree| tree.get(path)?.content());
        // Take the version that the step read. Without a trace, trust the snapshot unless the file
        // was edited during the run.
        let content = versions.find(|content| match trace {
            Some(trace) => read_hash(trace, path) == Some(content.hash),
            None => !edits.iter().any(|edit| edit.is_code && edit.covers(path)),
        })?;
        (!credentials.contains(path) && !is_private_state(path)).then_some((path, content))
    });

    let mut sources = Vec::new();
    for (path, content) in files.take(OPENED_FILES_MAX) {
        sources.extend(source_file(*blobs, path, content, function_name)?);
        if sources.len() == SOURCES_MAX {
            break;
        }
    }
    Ok(sources)
}

/// Reads a file for display. Returns None if it is binary, is not stored or holds a credential.
fn source_file(
    blobs: &dyn BlobSource,
    path: &Path,
    content: &FileContent,
    function_name: Option<&str>,
) -> Result<Option<v1::SourceFile>, Error> {
    let Some(text) = read_text(blobs, path, content)? else {
        return Ok(None);
    };
    if is_credential_text(&text) || is_password_text(path, &text) {
        return Ok(None);
    }

    let line = function_name.and_then(|name| definition_line(text.as_bytes(), name));
    Ok(Some(v1::SourceFile {
        path: display_path(path),
        text,
        line: line.unwrap_or_default() as u32,
        is_truncated: content.size > SOURCE_BYTES_MAX,
    }))
}

/// The file of a module in the step's directory. If there is none, `sys.path` decides, so every
/// file with that name counts.
fn module_files(snapshot: &Tree, directory: &Path, names: &[String; 2]) -> Vec<PathBuf> {
    let mut nearest = names.iter().map(|name| directory.join(name));
    if let Some(path) = nearest.find(|path| snapshot.resolve_file(path).is_some()) {
        return vec![path];
    }
    let paths = snapshot.files().map(|(path, _)| path);
    paths
        .filter(|path| names.iter().any(|name| path.ends_with(name)))
        .map(Into::into)
        .collect()
}

/// The file that Python imports for a module.
fn module_path(
    task: &Task,
    module: &str,
    snapshot: &Tree,
    trace: Option<&Trace>,
) -> Option<PathBuf> {
    let stem = module.replace('.', "/");
    let names = [format!("{stem}/__init__.py"), format!("{stem}.py")];
    let mut found = module_files(snapshot, &working_directory(task), &names);
    found.retain(|path| trace.is_none_or(|trace| read_hash(trace, path).is_some()));
    if found.len() <= 1 {
        return found.pop();
    }

    // Several files have the module's name, so take the first on the step's search path.
    search_path(task).into_iter().find_map(|directory| {
        let mut paths = names.iter().map(|name| directory.join(name));
        paths.find(|path| snapshot.get(path).is_some())
    })
}

/// The hash of the content that a step has read at a path.
fn read_hash(trace: &Trace, path: &Path) -> Option<Digest> {
    observations(&trace.inputs, &TracedPath::new(path)).find_map(|observed| match observed {
        Observation::Module(hash) => Some(*hash),
        Observation::State(state) => state.hash(),
        _ => None,
    })
}

/// The start of a file. None if it is binary or not stored.
fn read_text(
    blobs: &dyn BlobSource,
    path: &Path,
    content: &FileContent,
) -> Result<Option<String>, Error> {
    if !content.is_available() {
        return Ok(None);
    }
    let Some(file) = if_available(ContentReader::new(blobs).open(content))? else {
        return Ok(None);
    };

    let mut bytes = Vec::new();
    file.take(SOURCE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(|error| Error::storage("read", path, &error))?;

    // The limit may have cut a character.
    if let Err(error) = str::from_utf8(&bytes)
        && error.error_len().is_none()
    {
        bytes.truncate(error.valid_up_to());
    }

    Ok(String::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains('\0')))
}

#[cfg(test)]
mod tests {
    use dagmar_storage::tree::Entry;
    use dagmar_types::data::FileLocation;
    use dagmar_types::graph::PYTHON_PATH_VARIABLE;

    use super::*;

    #[test]
    fn the_search_path_decides_between_modules_of_one_name() {
        let hash = Digest::of(b"x");
        let location = FileLocation::Blob;
        let content = FileContent {
            hash,
            size: 1,
            is_executable: false,
            location,
        };
        let files = ["old/steps.py", "src/steps.py"].map(|path| Entry::file(path, content.clone()));
        let snapshot = Tree::new(files.into()).unwrap();
        let mut task = Task::default();
        assert_eq!(module_path(&task, "steps", &snapshot, None), None);

        task.environment
            .env
            .push((PYTHON_PATH_VARIABLE.to_owned(), "lib:./src".to_owned()));
        assert_eq!(
            module_path(&task, "steps", &snapshot, None),
            Some("src/steps.py".into())
        );
    }
}
