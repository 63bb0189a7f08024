//! Folders that a step keeps for its next attempt: `keep: [ckpt/]`.
//!
//! Such folders are stored while the step runs, so that an attempt after a lost worker has them. A
//! note beside each workspace names them; it also tells the next daemon.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dagmar_common::data::DataFile;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{Catalog, Task};
use dagmar_common::ids::{Digest, Fence, RunId};
use dagmar_common::lease::{Outcome, Start};
use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::{BlobStore, InputComparison, InputContext, InputFingerprints, text_of};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::site::{Workspaces, is_staging_failure};
use super::{directory_of, get, put, thread};
use crate::tenant;

/// How often the folders of running steps are looked at.
const STORED_EVERY: Duration = Duration::from_secs(10);
const NOTE: &str = "note";
/// The beginning of the name of a link in a list of files. Readers of files pass over such names.
const LINK: &str = "link ";
/// The beginning of the names of the notes' directories.
pub const KEEPS: &str = "keeps-";

/// The folders of one trial.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Note {
    /// The hash of the step and its inputs: after a change of these, nothing is found.
    key: String,
    /// Notes of earlier releases have none.
    #[serde(default)]
    run: String,
    patterns: Vec<String>,
    directory: PathBuf,
    /// The state of the folders that was stored last.
    stored: String,
}

impl Workspaces {
    /// Gives a new workspace what the attempt before has kept.
    pub fn go_on(&self, start: &Start, workspace: &Path) -> Result<(), Error> {
        if start.task.keep.is_empty() {
            return Ok(());
        }
        let key = key_of(start, &self.read_by(start)?);
        let directory = directory_of(&start.task, workspace);
        match self.take_sent(start, key).and_then(|()| self.place_kept(key, &directory)) {
            Err(error) if is_staging_failure(&error) => return Err(error),
            Err(error) => warn!("{} starts anew: {error}", start.name.path),
            Ok(()) => {}
        }
        let (key, patterns) = (key.to_string(), start.task.keep.clone());
        let run = start.name.run_id.to_string();
        self.note(start.fence, &Note { key, run, patterns, directory, stored: String::new() })
    }

    /// Gives the folders that came with a sent run to the first attempt on the cluster.
    fn take_sent(&self, start: &Start, key: Digest) -> Result<(), Error> {
        let (Some(remote), Some(code)) = (&self.remote, start.code) else { return Ok(()) };
        let sent = key_of_sent(&start.name.run_id, &start.name.path, code);
        let Some(list) = remote.kept(sent)? else { return Ok(()) };
        let trial = (start.name.run_id.as_str(), start.fence);
        remote.keep(key, trial, Some(list))?;
        remote.keep(sent, trial, None)
    }

    /// The files of its project that a trial reads, with their hashes.
    fn read_by(&self, start: &Start) -> Result<String, Error> {
        let Some(code) = start.code else { return Ok(String::new()) };
        let (store, (manifest, _)) = (self.store()?, self.project(code)?);
        let values: Vec<_> = start.scope.flatten().into_iter().collect();
        let given = InputContext::new("", &values).with_copies();
        let text = |_: &str, blob: Option<Digest>| text_of(&store.path(blob?));
        // Against an empty project, each file that is read is a change.
        let (none, all) = (InputFingerprints::default(), InputFingerprints::of(&manifest));
        let read = InputComparison::new([&none, &all], &given, &text).changes(&start.task);
        let lines = read.iter().filter_map(|it| Some(format!("{} {}\n", it.what, it.blobs()[1]?)));
        Ok(lines.collect())
    }

    fn place_kept(&self, key: Digest, directory: &Path) -> Result<(), Error> {
        let list = match &self.remote {
            Some(remote) => remote.kept(key)?,
            None => {
                fs::read_to_string(self.kept_here(key)).ok().and_then(|it| Digest::from_hex(&it))
            }
        };
        let Some(list) = list else { return Ok(()) };
        self.bring([list])?;
        let store = self.store()?;
        let text = store.content(list)?;
        let files = DataFile::listed(&text)?;
        self.bring(files.iter().map(|file| file.blob))?;
        fs::create_dir_all(directory).map_err(|e| Error::storage("make", directory, &e))?;
        files.iter().try_for_each(|file| get::place(store, file, directory))?;
        entries(&text)?.iter().try_for_each(|(name, target)| match name.strip_prefix(LINK) {
            Some(name) => get::link(directory, name, Path::new(target)),
            None => Ok(()),
        })
    }

    /// Stores the folders of a trial, unless they are as they were. After a success they are
    /// forgotten.
    pub fn keep_progress(&self, fence: Fence, has_succeeded: bool) -> Result<(), Error> {
        let Ok(text) = fs::read(self.notes_of(fence).join(NOTE)) else { return Ok(()) };
        let note: Note = serde_json::from_slice(&text)
            .map_err(|error| Error::new(Code::Damaged, error.to_string()))?;
        let Some(key) = Digest::from_hex(&note.key) else { return Ok(()) };
        if has_succeeded {
            return self.point(key, (&note.run, fence), None);
        }
        let look = || put::state_of(&note.patterns, &note.directory);
        let mut state = tenant::act(look)?;
        let look = || put::links(&note.patterns, &note.directory);
        let links = tenant::act(look)?;
        state.extend(links.iter().map(|(name, target)| format!("{name} {target}\n")));
        if state.is_empty() || state == note.stored {
            return Ok(());
        }
        let files = store_files(self.store()?, &note.patterns, &note.directory)?;
        let list = self.store_list(&files, links)?;
        self.point(key, (&note.run, fence), Some(list))?;
        self.note(fence, &Note { stored: state, ..note })
    }

    /// Tells the coordinator to which run the files of a failed trial belong, because a run log
    /// names only those of the last attempt.
    pub fn note_failed(&self, run: &RunId, outcome: &Outcome) -> Result<(), Error> {
        let files = outcome.outputs.iter().filter_map(|it| DataFile::read(&it.name, &it.value));
        let files: Vec<_> = files.filter(|file| file.is_stored).collect();
        let Some(remote) = self.remote.as_ref().filter(|_| !files.is_empty()) else {
            return Ok(());
        };
        let (list, trial) = (self.store_list(&files, Vec::new())?, (run.as_str(), outcome.fence));
        let key = Digest::of(format!("{run} {}", outcome.fence).as_bytes());
        // The coordinator remembers each list of a run, also one that no attempt needs any more.
        remote.keep(key, trial, Some(list))?;
        remote.keep(key, trial, None)
    }

    /// Stores a list of files and links, and brings list and files to the other store.
    fn store_list(
        &self,
        files: &[DataFile],
        links: Vec<(String, String)>,
    ) -> Result<Digest, Error> {
        let store = self.store()?;
        let list = write_list(store, files, links)?;
        if let Some(remote) = &self.remote {
            let blobs = files.iter().map(|file| file.blob).chain([list]);
            remote.send(store, &blobs.collect::<Vec<_>>())?;
        }
        Ok(list)
    }

    fn point(&self, key: Digest, trial: (&str, Fence), list: Option<Digest>) -> Result<(), Error> {
        if let Some(remote) = &self.remote {
            return remote.keep(key, trial, list);
        }
        let path = self.kept_here(key);
        let written = match list {
            None => fs::remove_file(&path).or(Ok(())),
            Some(list) => fs::create_dir_all(path.parent().unwrap_or(&path))
                .and_then(|()| fs::write(&path, list.to_string())),
        };
        written.map_err(|error| Error::storage("write", &path, &error))
    }

    /// The place of a pointer of a run in this directory, which goes with the run.
    fn kept_here(&self, key: Digest) -> PathBuf {
        self.workspaces.with_file_name("kept").join(key.to_string())
    }

    pub fn notes_of(&self, fence: Fence) -> PathBuf {
        self.workspaces.join(format!("{KEEPS}{fence}"))
    }

    fn note(&self, fence: Fence, note: &Note) -> Result<(), Error> {
        let folder = self.notes_of(fence);
        let text = serde_json::to_vec(note).map_err(std::io::Error::from);
        let written = text.and_then(|text| {
            fs::create_dir_all(&folder)?;
            AtomicFile::write(&folder.join(NOTE), &text, Durability::None).map(drop)
        });
        written.map_err(|error| Error::storage("write", &folder, &error))
    }

    /// Stores the folders of all trials that run.
    fn keep_all(&self) {
        let names = self.workspaces().into_iter().filter_map(|path| {
            path.file_name()?.to_str()?.strip_prefix(KEEPS)?.parse().ok().map(Fence)
        });
        for fence in names {
            if let Err(error) = self.keep_progress(fence, false) {
                warn!("the folders of trial {fence} are not kept yet: {error}");
            }
        }
    }
}

/// Stores folders again and again, on a thread that ends with the site.
pub fn watch(site: &Arc<Workspaces>, has_begun: &AtomicBool) -> std::io::Result<()> {
    if has_begun.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    let site: Weak<Workspaces> = Arc::downgrade(site);
    let work = move || {
        loop {
            std::thread::sleep(STORED_EVERY);
            let Some(site) = site.upgrade() else { return };
            site.keep_all();
        }
    };
    thread("progress").spawn(work).map(|_| ())
}

/// Stores the folders of a task that has run in the directory of its project. Returns their list,
/// if they have files.
pub fn store_kept(store: &BlobStore, task: &Task, project: &Path) -> Result<Option<Digest>, Error> {
    let directory = directory_of(task, project);
    if !directory.is_dir() {
        return Ok(None);
    }
    let files = store_files(store, &task.keep, &directory)?;
    let links = put::links(&task.keep, &directory)?;
    (!files.is_empty()).then(|| write_list(store, &files, links)).transpose()
}

fn store_files(
    store: &BlobStore,
    patterns: &[String],
    directory: &Path,
) -> Result<Vec<DataFile>, Error> {
    let catalog = Catalog { put: patterns.to_vec(), ..Catalog::default() };
    let step = put::Step { directory, objects: directory, has_succeeded: false, project: None };
    put::keep(store, &catalog, &step)
}

fn write_list(
    store: &BlobStore,
    files: &[DataFile],
    links: Vec<(String, String)>,
) -> Result<Digest, Error> {
    let mut all = entries(DataFile::list(files).as_bytes())?;
    all.extend(links.into_iter().map(|(name, target)| (format!("{LINK}{name}"), target)));
    let text = serde_json::json!(all).to_string();
    let list = Digest::of(text.as_bytes());
    let mut writer = store.writer()?;
    writer.append(list, text.as_bytes(), true)?;
    writer.commit()?;
    Ok(list)
}

/// The key of folders that lay in the directory from which a run was sent with this project. The
/// sender cannot make the usual key: a run log does not have all inputs of a step.
pub fn key_of_sent(run: &RunId, path: &str, project: Digest) -> Digest {
    Digest::of(format!("sent {run}\n{path}\n{project}").as_bytes())
}

/// The names in a list, each with its text.
fn entries(list: &[u8]) -> Result<Vec<(String, String)>, Error> {
    serde_json::from_slice(list).map_err(|error| Error::new(Code::Damaged, error.to_string()))
}

/// The step of one run with everything that it gets, and the files of the project that are `read`.
fn key_of(start: &Start, read: &str) -> Digest {
    let mut text = format!("{}\n{}\n{read}", start.name.run_id, start.name.path);
    text += &format!("{:?}\n{:?}\n", start.task.function, start.task.surroundings);
    for (name, value) in start.scope.flatten() {
        text += &format!("{name}={}\n", value.spelled());
    }
    for (path, file) in start.scope.files() {
        text += &format!("{path} {}\n", file.blob);
    }
    Digest::of(text.as_bytes())
}
