//! Bundles: an ended run and everything that it references, in one file.
//!
//! A bundle is a tar archive. `runs/RUN/GENERATION/` has the archives as a state directory does,
//! and `blobs/SHA-256` the blobs that they reference, and the files that they record only by hash.
//! Bundles are untrusted input.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek as _, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Component, Path, PathBuf};

use dagmar_api::steps::for_each_step;
use dagmar_api::{Notices, RunService, interrupted_error};
use dagmar_history::{Archive, MANIFEST_FILE, blobs, is_archive_file};
use dagmar_run_log::archive_format::{ArchiveManifest, open_manifest};
use dagmar_run_log::{RunLogEntry, RunRecord};
use dagmar_runs::retry::plan::lost_results;
use dagmar_storage::credential_files::{
    SEARCHED_BYTES_MAX, has_credential_name, is_credential_text,
};
use dagmar_storage::files::{self, AtomicFile, Durability};
use dagmar_storage::references::{BlobUses, References};
use dagmar_storage::tree::{ContentReader, changed_while_stored};
use dagmar_storage::{BlobSource as _, BlobStore, BlobWriter, code_snapshot, hash};
use dagmar_submission::code_snapshot::list_paths;
use dagmar_submission::{Exclusions, Origin, ProjectDir};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error, sanitize, shell_quote};
use dagmar_types::formatting::format_count;
use dagmar_types::ids::{Digest, RunId, check_run_id};
use tar::{Builder, EntryType, Header};
use tempfile::TempDir;

use crate::backend::not_found;
use crate::directories::file_names;
use crate::hash_only_files::{HashOnlyFile, HashOnlyFiles, Omission, Omissions};
use crate::live_directory::{self, RunPresence};
use crate::stamp::Stamp;
use crate::{Project, StandaloneBackend, archiving, download};

const RUNS: &str = "runs";
const BLOBS: &str = "blobs";
const CHUNK_BYTES: usize = 1 << 20;
const TAR_MAGIC: [u8; 5] = *b"ustar";
const TAR_MAGIC_OFFSET: u64 = 257;

/// The files that a bundle has besides the run log and the logs of steps.
#[derive(Clone, Debug)]
pub struct BundledFiles {
    /// The limit on the total size of the large files and the traced inputs.
    pub input_bytes_max: u64,
    /// Traced inputs outside the project are included only at or below these paths.
    pub external: Vec<PathBuf>,
}

/// Whether a path is a regular file in the format of a bundle.
pub fn is_bundle(path: &Path) -> bool {
    let mut magic = [0; TAR_MAGIC.len()];
    path.is_file()
        && File::open(path)
            .and_then(|file| file.read_exact_at(&mut magic, TAR_MAGIC_OFFSET))
            .is_ok()
        && magic == TAR_MAGIC
}

/// An export of an ended run to a file.
pub struct Export<'a> {
    pub run: &'a RunId,
    pub target: &'a Path,
    /// None exports only the run log and the logs of steps.
    pub files: Option<&'a BundledFiles>,
    /// The working tree, with the originals of files that the caller's own runs record only by
    /// hash.
    pub project: &'a ProjectDir,
}

impl Export<'_> {
    pub fn write_local(&self, backend: &StandaloneBackend) -> Result<(), Error> {
        archiving::clean_up(&backend.project)?;
        let archive = ended_archive(backend, self.run)?;
        let origin = Origin::of(&*backend.service(), self.project, &archive.manifest.record)?;
        write(self, backend, &archive, &origin)
    }

    pub fn write_remote(&self, cluster: &dyn RunService, notices: Notices) -> Result<(), Error> {
        let temp = files::private_temp_dir()?;
        let copy = StandaloneBackend::new(Project::at(temp.path())?, notices);
        let archive = download::ended_run(cluster, &copy, self.run)?;
        let origin = Origin::of(cluster, self.project, &archive.manifest.record)?;
        write(self, &copy, &archive, &origin)
    }
}

fn ended_archive(backend: &StandaloneBackend, run: &RunId) -> Result<Archive, Error> {
    match backend.settled_presence(run)? {
        Some(RunPresence::Owned(_)) => Err(Error::new(
            Code::StillRunning,
            format!("{run} is still running"),
        )
        .with_help(format!("dagmar wait {run}"))),
        Some(RunPresence::Interrupted) => {
            Err(interrupted_error(run).with_help(format!("dagmar cancel {run}    ends the run")))
        }
        Some(RunPresence::Ended) | None => {
            Archive::newest(&backend.project.history(), run)?.ok_or_else(|| not_found(run))
        }
    }
}

fn write(
    export: &Export<'_>,
    backend: &StandaloneBackend,
    newest: &Archive,
    origin: &Origin<'_>,
) -> Result<(), Error> {
    let target = export.target;
    let to_error = |error| Error::storage("write", target, &error);
    let file = AtomicFile::create(target).map_err(to_error)?;
    let store = backend.catalog()?;
    let mut bundle = BundleWriter {
        tar: Builder::new(BufWriter::new(file.as_file())),
        target,
        store,
    };
    let earlier = newest.earlier_generations()?;
    let generations: Vec<&Archive> = earlier.iter().chain([newest]).collect();
    for archive in &generations {
        bundle.append_archive(&backend.project, archive)?;
    }

    if let Some(options) = export.files {
        let mut uses = BlobUses::collect(store, |references| {
            follow_generations(references, &generations)
        })?;
        let inputs = append_inputs(
            &mut bundle,
            export.project,
            origin,
            &generations,
            &mut uses,
            options,
        )?;
        let missing_count = bundle.append_blobs(uses)?;

        let notices = &backend.notices;
        if missing_count > 0 {
            notices.warn(describe_missing(newest, store, missing_count));
        }
        inputs.report(&newest.manifest.record, notices);
        if let Some(names) = list_paths(files_with_keys(store, &generations)) {
            notices.warn(format!(
                "the export contains private keys or tokens that git tracks: {names}\n  \
                 --no-files    leaves out all files"
            ));
        }
    } else {
        for blob in environment_blobs(newest)? {
            // An imported record could name any other blob, which must not be exported.
            if store.read_environment(blob)?.is_some() {
                bundle.append_stored(blob)?;
            }
        }
    }

    bundle.finish().map_err(to_error)?;
    file.commit(Durability::Content).map(drop).map_err(to_error)
}

struct BundleWriter<'a> {
    tar: Builder<BufWriter<&'a File>>,
    target: &'a Path,
    store: &'a BlobStore,
}

impl BundleWriter<'_> {
    fn finish(self) -> io::Result<()> {
        self.tar.into_inner()?.flush()
    }

    fn append_archive(&mut self, project: &Project, archive: &Archive) -> Result<(), Error> {
        let record = &archive.manifest.record;
        let generation = Path::new(record.run_id.as_str()).join(record.generation.to_string());
        let directory = project.history().runs_dir().join(&generation);
        for name in file_names(&directory)? {
            let from = directory.join(&name);
            let to = Path::new(RUNS).join(&generation).join(&name);
            let appended = if from.is_dir() {
                self.tar.append_dir_all(to, from)
            } else {
                self.tar.append_path_with_name(from, to)
            };
            appended.map_err(|error| self.error(&error))?;
        }
        Ok(())
    }

    /// Appends the blobs in `uses`, and returns how many of them the store lacks.
    ///
    /// Small files are stored together in blobs called packs. A pack can also hold files of other
    /// runs, which must not be exported; this run's files are then extracted from it one by one.
    fn append_blobs(&mut self, uses: BlobUses) -> Result<u64, Error> {
        let store = self.store;
        let (whole_blobs, packed_files) = uses.without_other_files(|pack| store.contains(pack));
        let mut written = HashSet::new();
        let mut missing = HashSet::new();
        for blob in whole_blobs {
            if store.contains(blob) {
                self.append_stored(blob)?;
                written.insert(blob);
            } else {
                missing.insert(blob);
            }
        }

        let mut reader = ContentReader::new(store);
        for file in packed_files {
            if written.contains(&file.hash) {
                continue;
            }
            match reader.read(&file) {
                Err(error) if error.code == Code::NotFound => {
                    missing.insert(file.hash);
                }
                bytes => {
                    self.append_blob(file.hash, file.size, &bytes?[..])?;
                    written.insert(file.hash);
                }
            }
        }

        // Content that was missing in one place may have been found in another pack.
        Ok(missing.difference(&written).count() as u64)
    }

    fn append_input(&mut self, file: &HashOnlyFile, mut opened: File) -> Result<(), Error> {
        self.append_blob(file.hash, file.size, (&opened).take(file.size))?;
        // Hash the file again, in case it changed between the first hash and the copy.
        let hashed = opened.rewind().and_then(|()| hash(&opened));
        if hashed.map_err(|error| self.error(&error))? != file.hash {
            return Err(changed_while_stored(&file.path));
        }
        Ok(())
    }

    fn append_stored(&mut self, blob: Digest) -> Result<(), Error> {
        let name = Path::new(BLOBS).join(blob.to_string());
        let appended = self.tar.append_file(name, &mut self.store.read(blob)?);
        appended.map_err(|error| self.error(&error))
    }

    fn append_blob(&mut self, blob: Digest, size: u64, content: impl Read) -> Result<(), Error> {
        let mut header = Header::new_gnu();
        header.set_size(size);
        header.set_mode(0o600);
        let name = Path::new(BLOBS).join(blob.to_string());
        let appended = self.tar.append_data(&mut header, name, content);
        appended.map_err(|error| self.error(&error))
    }

    fn error(&self, cause: &io::Error) -> Error {
        Error::storage("write", self.target, cause)
    }
}

/// The blobs that describe the environments of a run's steps. They are part of its run log.
fn environment_blobs(archive: &Archive) -> Result<SortedSet<Digest>, Error> {
    let mut blobs = SortedSet::new();
    // Repeated entries are not unfolded, because a short run log can stand for millions of steps.
    for entry in archive.entries() {
        let steps = match entry? {
            RunLogEntry::Node(step) => vec![step],
            RunLogEntry::Repeated(repeated) => repeated.nodes,
            RunLogEntry::Frame(_) => continue,
        };
        for step in steps {
            blobs.extend(step.metadata.environment);
        }
    }
    Ok(blobs)
}

fn follow_generations(
    references: &mut References<'_>,
    generations: &[&Archive],
) -> Result<(), Error> {
    for archive in generations {
        blobs::follow_run(references, archive.run_log()?)?;
    }
    Ok(())
}

/// What the user should know about the input files of a bundle.
struct BundledInputs {
    /// The included files that no code snapshot lists, and that the user may not expect to share.
    unlisted: SortedSet<PathBuf>,
    omissions: Omissions,
}

impl BundledInputs {
    fn report(mut self, record: &RunRecord, notices: &Notices) {
        if let Some(names) = list_paths(&self.unlisted) {
            notices.info(format!(
                "the export includes inputs that are ignored by git or outside the project: {names}"
            ));
        }
        self.omissions
            .remove_named_in(&record.context.snapshot_gaps);
        if let Some(warning) = describe_omissions(record, &self.omissions) {
            notices.warn(warning);
        }
    }
}

/// Decides which input files go into the bundle.
///
/// Files that the run has recorded only by hash are appended here. Stored files are appended later,
/// from `uses`, so those that are private or over the size limit are removed from `uses`.
fn append_inputs(
    bundle: &mut BundleWriter<'_>,
    project: &ProjectDir,
    origin: &Origin<'_>,
    generations: &[&Archive],
    uses: &mut BlobUses,
    options: &BundledFiles,
) -> Result<BundledInputs, Error> {
    let store = bundle.store;

    // Traces have canonical paths. A path that does not exist is still accepted, because its
    // content may have come with an import.
    let resolve = |path: &PathBuf| {
        path.canonicalize()
            .unwrap_or_else(|_| project.working_dir().join(path))
    };
    let external: Vec<PathBuf> = options.external.iter().map(resolve).collect();
    let mut inputs = HashOnlyFiles::new(project.root(), store, &external);
    // Somebody else's record could name any local file, which must not end up in the bundle.
    if origin.own().is_none() {
        inputs.ignore_working_tree();
    }

    let mut roots = SortedSet::new();
    let mut exclusions = Vec::new();
    for archive in generations {
        let run_log = archive.run_log()?;
        let context = &run_log.record.context;
        roots.extend(blobs::all_snapshots(context));
        exclusions.push(Exclusions::of(project, &run_log.decode_graph()?, context));
        for_each_step(run_log.entries, |step| {
            step.metadata
                .trace
                .map_or(Ok(()), |trace| inputs.add_trace(trace))
        })?;
    }

    let listed = add_snapshots(&mut inputs, store, roots, uses)?;

    let stored: HashSet<Digest> = uses.contents().collect();
    let only_inputs = used_only_as_inputs(&stored, store, generations)?;

    let is_secret = |path: &Path| exclusions.iter().any(|rules| rules.is_private(path));
    let mut remaining_bytes = options.input_bytes_max;
    let selected = inputs.select_stored(&only_inputs, &mut remaining_bytes, is_secret);
    uses.remove_files(&selected.omitted);
    let mut included = selected.included;

    let omissions = inputs.collect(
        remaining_bytes,
        |hash| stored.contains(&hash),
        is_secret,
        |file, opened| {
            included.insert(file.path.clone());
            bundle.append_input(file, opened)
        },
    )?;
    included.retain(|path| !listed.contains(path));
    Ok(BundledInputs {
        unlisted: included,
        omissions,
    })
}

/// Selects the contents that may be left out of a bundle: those that nothing but an input file has.
/// A result with the same content would otherwise be lost too.
fn used_only_as_inputs(
    stored: &HashSet<Digest>,
    store: &BlobStore,
    generations: &[&Archive],
) -> Result<HashSet<Digest>, Error> {
    let other_uses = BlobUses::collect(store, |references| {
        references.skip_input_files();
        follow_generations(references, generations)
    })?;
    let needed: HashSet<Digest> = other_uses.contents().collect();
    Ok(stored - &needed)
}

/// Adds code snapshots to `inputs`, and removes their credential files from `uses`. Returns the
/// paths that they list.
fn add_snapshots(
    inputs: &mut HashOnlyFiles<'_>,
    store: &BlobStore,
    roots: SortedSet<Digest>,
    uses: &mut BlobUses,
) -> Result<HashSet<PathBuf>, Error> {
    // A snapshot can have credential files that git tracks, since steps that run in a copy of the
    // project need them.
    let mut credentials = HashSet::new();
    let mut public = HashSet::new();
    let mut listed = HashSet::new();
    for root in roots {
        let snapshot = match code_snapshot::load(store, root) {
            // It is reported with the other missing blobs.
            Err(error) if error.code == Code::NotFound => continue,
            snapshot => snapshot?,
        };

        inputs.add_snapshot(&snapshot);
        for (path, content) in snapshot.files() {
            listed.insert(path.to_owned());
            if has_credential_name(path) {
                credentials.insert(content.hash);
                inputs.omissions.add(Omission::Private, path);
            } else {
                public.insert(content.hash);
            }
        }
    }

    // Blobs go by content, so keep one that an ordinary file shares with a credential file.
    let private = credentials.difference(&public).copied().collect();
    uses.remove_files(&private);
    Ok(listed)
}

/// The files in code snapshots that have an ordinary name, but contain a key or a token. They
/// cannot be left out: an importer sees only the name, and would take them for lost files.
fn files_with_keys(store: &BlobStore, generations: &[&Archive]) -> SortedSet<PathBuf> {
    let roots = generations
        .iter()
        .filter_map(|generation| generation.manifest.record.context.code_snapshot);
    let mut reader = ContentReader::new(store);
    let mut paths = SortedSet::new();
    for root in SortedSet::from_iter(roots) {
        for (path, content) in code_snapshot::load(store, root).unwrap_or_default().files() {
            if content.size <= SEARCHED_BYTES_MAX
                && let Ok(bytes) = reader.read(content)
                && str::from_utf8(&bytes).is_ok_and(is_credential_text)
                && !has_credential_name(path)
            {
                paths.insert(path.to_owned());
            }
        }
    }
    paths
}

fn describe_missing(archive: &Archive, store: &BlobStore, missing_count: u64) -> String {
    let run = &archive.manifest.record.run_id;
    let count = format_count(missing_count, "file");
    let mut lines = vec![format!("the export is missing {count} of {run}")];
    lines.extend(lost_results(archive, store, &|blob| !store.contains(blob)));
    lines.join("\n  ")
}

fn describe_omissions(record: &RunRecord, omissions: &Omissions) -> Option<String> {
    let gaps = record.context.snapshot_gaps.iter();
    let mut lines: Vec<String> = gaps
        .map(|gap| format!("not recorded: {}", sanitize(gap)))
        .collect();
    lines.extend(omissions.lines());
    if omissions.has(Omission::TooLarge) {
        lines.push("--max-input-size SIZE    raises the size limit".to_owned());
    }
    if omissions.has(Omission::External) {
        lines.push("--external PATH    includes the inputs at or below a path".to_owned());
    }

    let run = &record.run_id;
    (!lines.is_empty()).then(|| {
        format!(
            "the export leaves out files of {run}\n  {}",
            lines.join("\n  ")
        )
    })
}

/// Adds the runs in a bundle to a directory. Importing a run again changes nothing.
pub fn import(backend: &StandaloneBackend, file: &Path) -> Result<Vec<RunId>, Error> {
    let catalog = backend.catalog()?;
    archiving::clean_up(&backend.project)?;
    install(&backend.project, file, Some(catalog))
}

/// A bundle that is unpacked, without its files, into a temporary read-only directory.
pub struct OpenBundle {
    pub backend: StandaloneBackend,
    /// The path as the caller gave it.
    pub file: String,
    // Not owned by the backend, whose clones may outlive the caller on a server's threads.
    _temp: TempDir,
}

pub fn open(file: &str, notices: Notices) -> Result<OpenBundle, Error> {
    let temp = files::private_temp_dir()?;
    let project = Project::at(temp.path())?;
    project.prepare()?;
    let mut environments = SortedSet::new();
    for run in install(&project, Path::new(file), None)? {
        if let Some(archive) = Archive::newest(&project.history(), &run)? {
            environments.extend(environment_blobs(&archive)?);
        }
    }

    let mut backend = StandaloneBackend::new(project, notices);
    unpack_selected_blobs(Path::new(file), &environments, backend.catalog()?)?;
    backend.bundle = Some(file.into());
    Ok(OpenBundle {
        backend,
        file: file.to_owned(),
        _temp: temp,
    })
}

impl OpenBundle {
    /// Adds the artifacts and the code, which [`open`] skips because few commands read them.
    pub fn unpack_blobs(&self) -> Result<(), Error> {
        let staging = files::private_temp_dir()?;
        unpack(
            Path::new(&self.file),
            staging.path(),
            Some(self.backend.catalog()?),
        )
    }
}

pub(crate) fn read_only(file: &str) -> Error {
    let file = shell_quote(file);
    Error::new(Code::Usage, format!("the runs in {file} are read-only"))
        .with_help(format!("dagmar import {file}    then rerun the command"))
}

/// Adds the runs of a bundle to the project's history, and its blobs to the catalog, if one is
/// given.
fn install(
    project: &Project,
    file: &Path,
    catalog: Option<&BlobStore>,
) -> Result<Vec<RunId>, Error> {
    // In the state directory, so that the archives can be renamed into place.
    let staging = tempfile::Builder::new()
        .prefix(".imported-")
        .tempdir_in(project.live())
        .map_err(|error| Error::storage("write", &project.live(), &error))?;
    unpack(file, staging.path(), catalog)?;
    let runs = staging.path().join(RUNS);
    if !runs.is_dir() {
        return Err(not_a_bundle(
            file,
            &format!("the `{RUNS}` directory is missing"),
        ));
    }

    let mut installed = Vec::new();
    for name in file_names(&runs)? {
        let run = check_run_id(&name)?;
        install_run(project, &run, &runs.join(name))?;
        installed.push(run);
    }
    Ok(installed)
}

/// Unpacks the archives into `staging`, and the blobs into the catalog, if one is given.
fn unpack(file: &Path, staging: &Path, catalog: Option<&BlobStore>) -> Result<(), Error> {
    let to_error = |error| Error::storage("read", file, &error);
    let mut tar = tar::Archive::new(BufReader::new(File::open(file).map_err(to_error)?));
    let mut writer = catalog.map(BlobStore::writer).transpose()?;

    // Without a catalog, seeking skips the blobs quickly. With one, every entry is read, and not
    // seeking allows the bundle to be a pipe.
    let entries = if catalog.is_some() {
        tar.entries()
    } else {
        tar.entries_with_seek()
    };

    for entry in entries.map_err(|error| not_a_bundle(file, &error))? {
        let mut entry = entry.map_err(|error| not_a_bundle(file, &error))?;
        let path = entry.path().map_err(to_error)?.into_owned();
        // `..`, an absolute path or a link could make an entry land outside the staging directory.
        let is_safe = path
            .components()
            .all(|part| matches!(part, Component::Normal(_)))
            && matches!(
                entry.header().entry_type(),
                EntryType::Regular | EntryType::Directory
            );
        if !is_safe {
            return Err(not_a_bundle(
                file,
                &format!("unsafe entry {}", path.display()),
            ));
        }

        if let Ok(name) = path.strip_prefix(BLOBS) {
            if let Some(writer) = &mut writer
                && let Some(blob) = name.to_str().and_then(Digest::from_hex)
            {
                add_blob(writer, blob, &mut entry, file)?;
            }
        } else if entry.header().entry_type().is_file() && is_part_of_run(&path) {
            write_file(&staging.join(path), &mut entry)?;
        }
    }
    writer.map_or(Ok(()), BlobWriter::commit_durably)
}

/// Adds some blobs of a bundle to the catalog, and seeks past everything else.
fn unpack_selected_blobs(
    file: &Path,
    selected: &SortedSet<Digest>,
    catalog: &BlobStore,
) -> Result<(), Error> {
    let to_error = |error| Error::storage("read", file, &error);
    let mut tar = tar::Archive::new(BufReader::new(File::open(file).map_err(to_error)?));
    let mut writer = catalog.writer()?;
    for entry in tar.entries_with_seek().map_err(to_error)? {
        let mut entry = entry.map_err(to_error)?;
        let path = entry.path().map_err(to_error)?.into_owned();
        if let Ok(name) = path.strip_prefix(BLOBS)
            && let Some(blob) = name.to_str().and_then(Digest::from_hex)
            && selected.contains(&blob)
        {
            add_blob(&mut writer, blob, &mut entry, file)?;
        }
    }
    writer.commit_durably()
}

/// Whether a path is `runs/RUN/GENERATION/` and a file of an archive. Nothing else is installed.
fn is_part_of_run(path: &Path) -> bool {
    let parts: Vec<&str> = path.to_str().unwrap_or_default().splitn(4, '/').collect();
    let [RUNS, _, generation, file] = parts[..] else {
        return false;
    };
    generation.parse::<u32>().is_ok() && is_archive_file(file)
}

/// Takes only the content of an entry, not its mode or its times.
fn write_file(path: &Path, content: &mut impl Read) -> Result<(), Error> {
    files::create_dir_all(path.parent().unwrap_or(path))?;
    let written = File::create(path).and_then(|mut file| io::copy(content, &mut file));
    written
        .map(drop)
        .map_err(|error| Error::storage("write", path, &error))
}

/// The writer verifies the hash.
fn add_blob(
    writer: &mut BlobWriter<'_>,
    blob: Digest,
    content: &mut impl Read,
    file: &Path,
) -> Result<(), Error> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    loop {
        chunk.clear();
        let read = content
            .by_ref()
            .take(CHUNK_BYTES as u64)
            .read_to_end(&mut chunk);
        let is_last = read.map_err(|error| Error::storage("read", file, &error))? < CHUNK_BYTES;
        writer.append(blob, &chunk, is_last)?;
        if is_last {
            return Ok(());
        }
    }
}

fn not_a_bundle(file: &Path, reason: &impl std::fmt::Display) -> Error {
    Error::new(
        Code::Damaged,
        format!("{} is not a valid run bundle", file.display()),
    )
    .with_detail(reason.to_string())
    .with_help("dagmar export RUN    writes a bundle")
}

/// Verifies the unpacked generations of a run, and moves the new ones into the history.
fn install_run(project: &Project, run: &RunId, unpacked: &Path) -> Result<(), Error> {
    let history = project.history();
    let run_directory = history.run_directory(run)?;
    if project.live_dir(run).is_dir() && live_directory::presence_of(project, run)?.is_some() {
        return Err(Error::new(
            Code::RunIdTaken,
            format!("a run named {run} is live in this directory"),
        )
        .with_help(format!("dagmar wait {run}    then import again")));
    }

    let mut has_new = false;
    for generation in file_names(unpacked)? {
        let from = unpacked.join(&generation);
        let to = run_directory.join(&generation);
        verify_archive(&from, run, &generation)?;
        if to.exists() {
            check_same_run(run, &from, &to)?;
            continue;
        }

        // With an imported generation, the run can no longer be trusted as the user's own.
        Stamp::Own.remove_from(&run_directory)?;
        let to_error = |error| Error::storage("write", &to, &error);
        fs::create_dir_all(&run_directory).map_err(to_error)?;
        fs::rename(&from, &to).map_err(to_error)?;
        has_new = true;
    }

    if let Some(archive) = Archive::newest(&history, run)?
        && has_new
    {
        files::sync_all(&[run_directory, history.runs_dir()])?;
        history.add_to_index(&archive.manifest)?;
    }
    Ok(())
}

/// Checks that an unpacked archive is intact, and has the run and the generation that its path
/// names.
fn verify_archive(directory: &Path, run: &RunId, generation: &str) -> Result<(), Error> {
    let record = Archive::open_verified(directory)?.manifest.record;
    if record.run_id != *run {
        return Err(not_a_bundle(
            directory,
            &format!("the record belongs to {}", record.run_id),
        ));
    }

    if record.generation.to_string() != generation {
        let reason = format!("the record is that of generation {}", record.generation);
        return Err(not_a_bundle(directory, &reason));
    }
    Ok(())
}

/// Refuses a different run with the same id.
fn check_same_run(run: &RunId, imported: &Path, existing: &Path) -> Result<(), Error> {
    let manifest = |archive: &Path| -> Result<Option<ArchiveManifest>, Error> {
        let bytes = files::read_if_exists(&archive.join(MANIFEST_FILE))?.unwrap_or_default();
        Ok(open_manifest(&bytes).ok())
    };
    if manifest(imported)? == manifest(existing)? {
        return Ok(());
    }

    let help = format!(
        "dagmar rm {}    then import again",
        shell_quote(run.as_str())
    );
    Err(Error::new(
        Code::RunIdTaken,
        format!("a different run named {run} already exists"),
    )
    .with_help(help))
}
