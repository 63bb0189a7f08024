//! The place where trials run: its directories, its store of blobs, and the projects in it.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use dagmar_common::data::{self, DataFile, is_object};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence};
use dagmar_common::large;
use dagmar_common::lease::{Ending, ExitReason, Outcome, OutputValue, Start};
use dagmar_common::limits::{BLOB_CACHE_BYTES_MAX, OUTCOME_BYTES_MAX};
use dagmar_common::output::OutputKind;
use dagmar_storage::{BlobStore, CodeManifest, mark_as_input, stays_inside};
use tracing::warn;

use crate::removal::remove_all;
use crate::task::secrets::{mask_path, mask_value};
use crate::task::vault::Vaults;
use crate::tenant::{self, RunAs};
use crate::virtual_environment::{self, Inspected, VirtualEnvironment};

use super::copy::ProjectCopy;
use super::progress::KEEPS;
use super::results::Results;
use super::spares::Spares;
use super::{Ended, Remote, directory_of, get, left, put, values, workspace_in};

/// Projects whose files are known to be here. Beyond that all of them are checked again.
const PROJECTS_KNOWN_MAX: usize = 16;
/// The pause before files are sent again to a store that did not answer.
const SEND_AGAIN_AFTER: Duration = Duration::from_secs(1);

const OBJECTS: &str = "objects-";

/// A project whose files are all in the store, once it is here. The lock is held while they come.
type Project = Arc<Mutex<Option<(Arc<CodeManifest>, SystemTime)>>>;

/// The directory of one trial for the objects that its function gets and returns. In the directory
/// of all steps, items of a map would find those of each other.
pub fn objects_of(workspaces: &Path, fence: Fence) -> PathBuf {
    workspaces.join(format!("{OBJECTS}{fence}"))
}

/// The trial of a workspace, or of a directory of objects.
pub fn trial_of(path: &Path) -> Option<Fence> {
    let name = path.file_name()?.to_str()?;
    let fence = [OBJECTS, KEEPS].iter().find_map(|kind| name.strip_prefix(kind));
    fence.unwrap_or(name).parse().ok().map(Fence)
}

/// The workspace of a trial, and the copy of the project that it is.
pub struct Made {
    pub path: PathBuf,
    pub copy: Option<Box<ProjectCopy>>,
    pub python: Box<Inspected>,
}

/// The part of the stages that their threads share.
pub struct Workspaces {
    /// The directory of trials without a workspace.
    pub(super) root: PathBuf,
    pub workspaces: PathBuf,
    pub(super) blobs: PathBuf,
    /// Opened when the first trial needs it.
    store: OnceLock<BlobStore>,
    /// None: the store here is the only one, and trials without a project run in place.
    pub(super) remote: Option<Box<dyn Remote>>,
    pub(super) results: Results,
    /// The owner of prepared workspaces, if that is not the user of this process.
    pub(super) tenant: Option<RunAs>,
    projects: Mutex<HashMap<Digest, Project>>,
    pub vaults: Arc<Vaults>,
    pub(super) jobs_started: AtomicU64,
    /// Variables that trials inherit, and those with secrets.
    pub environment: OnceLock<Vec<(OsString, OsString)>>,
    pub(super) spares: Spares,
    /// Why files of ended trials cannot be stored at the moment.
    stuck: Mutex<Option<String>>,
    /// The next daemon goes on with the workspaces.
    is_left: AtomicBool,
}

impl Workspaces {
    pub fn in_place(root: &Path, workspaces: &Path, blobs: &Path) -> Workspaces {
        Workspaces {
            root: root.to_owned(),
            workspaces: workspaces.to_owned(),
            blobs: blobs.to_owned(),
            store: OnceLock::new(),
            remote: None,
            results: Results::default(),
            tenant: None,
            projects: Mutex::default(),
            vaults: Arc::default(),
            jobs_started: AtomicU64::new(0),
            environment: OnceLock::new(),
            spares: Spares::new(),
            stuck: Mutex::default(),
            is_left: AtomicBool::new(false),
        }
    }

    pub fn apart(
        workspaces: &Path,
        blobs: &Path,
        (remote, tenant): (Box<dyn Remote>, Option<RunAs>),
    ) -> Result<Workspaces, Error> {
        let site = Workspaces::in_place(workspaces, workspaces, blobs);
        let site = Workspaces { remote: Some(remote), tenant, ..site };
        site.store()?;
        Ok(site)
    }

    /// Whether a trial runs in the directory of all others.
    pub fn is_in_place(&self, start: &Start) -> bool {
        self.remote.is_none() && start.code.is_none()
    }

    /// The directory of a trial that has one of its own.
    pub fn workspace_of(&self, fence: Fence) -> PathBuf {
        workspace_in(&self.workspaces, fence)
    }

    /// All workspaces that are there.
    pub fn workspaces(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.workspaces).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    }

    pub fn remove(&self, path: &Path) {
        if self.is_left() {
            return;
        }
        if let Err(error) = remove_all(path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            warn!("cannot remove the workspace {}: {error}", path.display());
        }
    }

    /// Whether the texts of large values have to come from another store first.
    pub fn lacks_texts(&self, start: &Start) -> bool {
        self.remote.is_some() && !large::texts_for(&start.scope).is_empty()
    }

    /// The text of a large value, which is in the store here.
    pub fn text(&self, text: Digest) -> Result<String, Error> {
        let read = self.store().and_then(|store| store.text(text));
        match &self.remote {
            None => read,
            // The next start brings the text again.
            Some(_) => read.map_err(|error| Error::new(Code::Busy, error.to_string())),
        }
    }

    /// Leaves all workspaces to the next daemon.
    pub fn leave(&self) {
        self.is_left.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_left(&self) -> bool {
        self.is_left.load(Ordering::Relaxed)
    }

    pub(super) fn store(&self) -> Result<&BlobStore, Error> {
        if let Some(store) = self.store.get() {
            return Ok(store);
        }
        let opened = match self.remote {
            None => BlobStore::open(&self.blobs)?,
            Some(_) => BlobStore::open_cache(&self.blobs, BLOB_CACHE_BYTES_MAX)?,
        };
        Ok(self.store.get_or_init(|| opened))
    }

    /// Brings the project and the files of a trial. Returns its workspace; None: it runs in place.
    pub fn prepare(&self, start: &Start) -> Result<Option<Made>, Error> {
        let environment = self.environment.get().map(Vec::as_slice).unwrap_or_default();
        if self.is_in_place(start) {
            self.vaults.of(start).ask(&start.task, &self.root, environment);
            return self.get(start, &self.root).map(|()| None);
        }
        let path = self.workspace_of(start.fence);
        if let Some(own) = &start.task.surroundings.working_dir
            && !stays_inside(Path::new(""), Path::new(own))
        {
            let message = format!("`working_dir: {own}` leads out of the project");
            return Err(Error::new(Code::BadProject, message)
                .with_detail("each step runs in a copy of the project, and stays in it"));
        }
        let made = match start.code {
            Some(code) => self.copy_to(code, &path).map(|copy| Some(Box::new(copy))),
            None => fs::create_dir_all(&path)
                .map(|()| None)
                .map_err(|error| Error::storage("make", &path, &error)),
        };
        let made = made.and_then(|copy| {
            self.get(start, &path)?;
            self.go_on(start, &path)?;
            if let Some(tenant) = &self.tenant {
                // The user cannot make this directory itself.
                let objects = objects_of(&self.workspaces, start.fence);
                let given = fs::create_dir_all(&objects).and_then(|()| tenant.take(&objects));
                let given = given.and_then(|()| tenant.take(&path));
                given.map_err(|error| Error::storage("give", &path, &error))?;
            }
            self.vaults.of(start).ask(&start.task, &path, environment);
            Ok(copy)
        });
        let copy = made.inspect_err(|_| self.remove(&path))?;
        // Done here, not in the worker's loop: the submitter decides how much there is to read.
        let all =
            virtual_environment::place(environment, self.workspaces.parent().unwrap_or(&path));
        let python = Box::new(VirtualEnvironment::of(&start.task, (&path, true), &all));
        Ok(Some(Made { path, copy, python }))
    }

    fn get(&self, start: &Start, base: &Path) -> Result<(), Error> {
        // Here all texts of large values are in the one store.
        if self.remote.is_some() {
            self.bring(large::texts_for(&start.scope))?;
        }
        let catalog = &start.task.catalog;
        if catalog.got().next().is_none() {
            return Ok(());
        }
        let directory = directory_of(&start.task, base);
        // A copy of the project has all of its files, also those that no step has written.
        let is_here = |text: &str| {
            !self.is_in_place(start)
                && put::find(text, &directory, false).is_ok_and(|found| !found.is_empty())
        };
        let mut there = start.scope.files();
        if there.keys().any(|path| is_object(path)) {
            get::drop_replaced_objects(&mut there, &start.scope, self.store()?)?;
        }
        let objects = objects_of(&self.workspaces, start.fence);
        let aside = objects.join(data::ASKED);
        let got = get::choose(catalog, &there, &is_here)?.into_iter();
        let got = got.map(|file| (if is_object(&file.path) { &objects } else { &directory }, file));
        let asked = get::asked(catalog, &there).into_iter().map(|file| (&aside, file));
        let files: Vec<_> = got.chain(asked).collect();
        // Without another store, the copy of a file is checked on its way.
        if self.remote.is_some() {
            let stored = files.iter().filter(|(_, file)| file.is_stored);
            self.bring(stored.map(|(_, file)| file.blob))?;
        }
        let made = if directory == base { Ok(()) } else { fs::create_dir_all(&directory) };
        made.map_err(|error| Error::storage("make", &directory, &error))?;
        for (to, file) in files {
            let is_marked = !self.is_in_place(start) && !is_object(&file.path);
            if is_marked {
                get::clear(to, &file.path)?;
            }
            get::place(self.store()?, &file, to)?;
            if is_marked {
                let path = to.join(&*file.path);
                let marked = File::open(&path).and_then(|file| mark_as_input(&file));
                marked.map_err(|error| Error::storage("write", &path, &error))?;
            }
        }
        Ok(())
    }

    /// Stores what an ended trial hands on, and adds it to the outcome, with a remark on what stays
    /// behind. `is_wanted` says whether anybody still waits for it.
    pub fn publish(&self, outcome: Outcome, ended: &Ended, is_wanted: &AtomicBool) -> Outcome {
        let has_succeeded = outcome.ending == Ending::Succeeded;
        let objects = objects_of(&self.workspaces, outcome.fence);
        let mut outcome = outcome;
        let mut catalog = ended.task.catalog.clone();
        // Files that the step has named while it ran.
        outcome.outputs.retain(|output| {
            let path = OutputKind::FileRequest.name_in(&output.name);
            catalog.put.extend(path.map(str::to_owned));
            path.is_none()
        });
        let masked = put::mask_notebook(ended);
        let copy = ended.workspace.as_ref().and_then(|workspace| workspace.copy.as_ref());
        let step = put::Step {
            directory: &ended.directory,
            objects: &objects,
            has_succeeded,
            project: copy.map(|copy| (&*copy.path, &*copy.manifest)),
        };
        let mut writer = None;
        let files = masked.and_then(|()| match catalog.put.is_empty() {
            true => Ok(Vec::new()),
            false => put::take(writer.insert(self.store()?.writer()?), &catalog, &step),
        });
        if objects.exists() {
            self.remove(&objects);
        }
        let added = files.and_then(|mut files| {
            let kept = if has_succeeded { &[][..] } else { &ended.task.keep };
            let behind = || left::behind(&ended.directory, &files, kept);
            let mut left = ended.workspace.as_ref().and_then(|_| tenant::act(behind));
            let mut outcome = outcome.clone();
            values::take(self.store()?, &mut writer, &mut outcome.outputs)?;
            if let Some(masks) = &ended.masks {
                files.iter_mut().for_each(|file| mask_path(masks, file));
                left.iter_mut().for_each(|remark| mask_value(masks, remark));
            }
            let outcome = add(outcome, &files, left)?;
            // Only now: a blob that no outcome names would outlive its run.
            if let Some(writer) = writer {
                let blobs: Vec<Digest> = writer.blobs().collect();
                writer.commit_durably()?;
                self.send(&blobs, is_wanted)?;
            }
            Ok(outcome)
        });
        match added {
            Ok(outcome) => outcome,
            // The failure of the step itself says more.
            Err(_) if !has_succeeded => outcome,
            Err(error) => Outcome {
                ending: Ending::Failed(ExitReason::BadOutput),
                outputs: Vec::new(),
                last_lines: lines_of("cannot hand on files", &error).into(),
                ..outcome
            },
        }
    }

    /// Brings blobs to the other store, if there is one.
    fn send(&self, blobs: &[Digest], is_wanted: &AtomicBool) -> Result<(), Error> {
        let Some(remote) = self.remote.as_ref().filter(|_| !blobs.is_empty()) else {
            return Ok(());
        };
        let store = self.store()?;
        loop {
            match remote.send(store, blobs) {
                // The step has done its work, so its files wait like its outcome.
                Err(error) if is_passing(&error) && is_wanted.load(Ordering::Relaxed) => {
                    let why = lines_of("cannot store files of steps", &error);
                    warn!("{why}; tries again");
                    *lock(&self.stuck) = Some(why);
                    blobs.iter().for_each(|blob| store.touch(*blob));
                    std::thread::sleep(SEND_AGAIN_AFTER);
                }
                sent => {
                    *lock(&self.stuck) = None;
                    return sent;
                }
            }
        }
    }

    pub fn stuck(&self) -> Option<String> {
        lock(&self.stuck).clone()
    }

    pub fn forget(&self, blobs: &[Digest], is_idle: bool) -> Result<bool, Error> {
        // The copies of projects that no trial has yet may have some of the files, too.
        lock(&self.projects).clear();
        self.remove_spares();
        let store = self.store()?;
        if is_idle { store.remove(blobs).map(|()| true) } else { store.forget_unused(blobs) }
    }

    pub fn evict_caches(&self, bytes: u64, is_idle: bool) -> Result<(), Error> {
        lock(&self.projects).clear();
        self.remove_spares();
        self.store()?.evict(bytes, is_idle)
    }

    /// Whether the files of a project are here, and no removal has concerned them since.
    pub(super) fn knows(&self, code: Digest) -> bool {
        lock(&self.projects).contains_key(&code)
    }

    /// Has the files of a project checked again before their next use.
    pub(super) fn doubt(&self, code: Digest) {
        lock(&self.projects).remove(&code);
    }

    /// A project, and the time at which all of its files were checked.
    pub(super) fn project(&self, code: Digest) -> Result<(Arc<CodeManifest>, SystemTime), Error> {
        let project = {
            let mut projects = lock(&self.projects);
            if projects.len() >= PROJECTS_KNOWN_MAX && !projects.contains_key(&code) {
                projects.clear();
            }
            projects.entry(code).or_default().clone()
        };
        let mut project = lock(&project);
        if let Some(project) = &*project {
            return Ok(project.clone());
        }
        self.bring([code])?;
        let store = self.store()?;
        let (mut bytes, path) = (Vec::new(), store.path(code));
        let read = store.read(code)?.read_to_end(&mut bytes);
        read.map_err(|error| Error::storage("read", &path, &error))?;
        let manifest = Arc::new(CodeManifest::decode(&bytes)?);
        self.bring(manifest.blobs())?;
        Ok(project.insert((manifest, SystemTime::now())).clone())
    }

    /// Fetches blobs that are not here, or damaged: after a power failure the end of a file may be
    /// missing.
    pub(super) fn bring(&self, blobs: impl IntoIterator<Item = Digest>) -> Result<(), Error> {
        let store = self.store()?;
        let Some(remote) = &self.remote else {
            return blobs.into_iter().try_for_each(|blob| store.read(blob).map(|_| ()));
        };
        let missing = blobs.into_iter().filter(|blob| store.read(*blob).is_err());
        let missing: Vec<Digest> = missing.collect();
        if missing.is_empty() { Ok(()) } else { remote.fetch(store, &missing) }
    }
}

/// The outcome with the files among its outputs, and with a remark if there is room for it.
fn add(
    mut outcome: Outcome,
    files: &[DataFile],
    remark: Option<OutputValue>,
) -> Result<Outcome, Error> {
    outcome.outputs.extend(files.iter().map(DataFile::to_output));
    if outcome.bytes() > OUTCOME_BYTES_MAX {
        return Err(put::too_many(files.len()));
    }
    if let Some(remark) = remark {
        outcome.outputs.push(remark);
        if outcome.bytes() > OUTCOME_BYTES_MAX {
            outcome.outputs.pop();
        }
    }
    outcome.outputs.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(outcome)
}

/// Whether the same may succeed later. The store has let the coordinator in, so what it denies now
/// are credentials that have expired.
pub fn is_passing(error: &Error) -> bool {
    matches!(error.code, Code::Unreachable | Code::Busy | Code::Forbidden)
}

/// Whether a trial could not be prepared because of this host or its connections. Any other problem
/// is one of the step, such as a file that nobody has put, and would be the same on every worker.
pub fn is_staging_failure(error: &Error) -> bool {
    is_passing(error) || matches!(error.code, Code::Storage | Code::Internal)
}

/// A problem as the last lines of a step.
pub fn lines_of(what: &str, error: &Error) -> String {
    // Lists of failed steps show the last line.
    let mut text = format!("{what}: {error}");
    error.details.iter().for_each(|detail| text += &format!("; {detail}"));
    error.help.iter().for_each(|help| text += &format!("; try: {help}"));
    text
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Every change is whole before anything can panic.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
