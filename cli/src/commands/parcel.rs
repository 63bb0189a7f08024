//! `dagmar export` and `dagmar import`: one file with a run and everything that it names.
//!
//! The file is a tar archive: `runs/RUN/GENERATION/` as in the directory of ended runs, and each
//! file that the run names as `blobs/SHA-256`. So are those of its project.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufReader, BufWriter, Read, Write};
use std::path::{Component, Path, PathBuf};

use dagmar_common::error::{Code, Error, shell_word};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::segment::{Manifest, open_manifest, seal_manifest};
use dagmar_common::record::words;
use dagmar_runs::archive::Archive;
use dagmar_runs::retry::lost_results;
use dagmar_runs::{blobs, index};
use dagmar_storage::files;
use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::{BlobStore, BlobWriter};
use tar::{Builder, EntryType, Header};

use crate::arguments::{ExportArguments, ImportArguments};
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::Reference;
use crate::render::text::escaped;
use dagmar_common::ids::check_run_id;
use dagmar_standalone::{Project, live};

use super::find::choose;
use super::follow::Verbosity;
use super::{Session, causes, fetch, finish, own, reuse, run, stdout};

const RUNS: &str = "runs";
const BLOBS: &str = "blobs";
const MANIFEST: &str = "manifest";
/// The largest piece of a file in memory.
const PIECE_BYTES: usize = 1 << 20;

pub fn export(session: &Session, arguments: &ExportArguments) -> Done {
    if let Some(cluster) = &session.cluster {
        let run = choose(session, &Reference::parse_run("export", &arguments.run)?)?;
        let aside = files::private_temp_dir()?;
        let project = Project::at(aside.path());
        fetch::bring(session, (&project, cluster), &run)?;
        let here = session.in_project(project);
        let run = run.to_string();
        return export(&here, &ExportArguments { run, ..arguments.clone() });
    }
    finish::clean_up(&session.project)?;
    let newest = reuse::ended(session, "export", &arguments.run)?;
    let run = newest.manifest.record.run_id.clone();
    let target = arguments.output.clone();
    let target = target.unwrap_or_else(|| PathBuf::from(format!("{run}.tar")));
    write(session, newest, !arguments.no_files, &target)?;
    let mut out = stdout();
    writeln!(out, "{}", target.display())?;
    out.flush()?;
    Ok(Exit::Success)
}

/// The refusal to import runs into a cluster.
pub fn not_into(address: &str) -> Error {
    Error::new(Code::Usage, format!("runs are imported into a directory, not into {address}"))
        .with_help("env -u DAGMAR_ADDR dagmar import FILE    without --on, imports them here")
}

fn unwritten(path: &Path, error: &std::io::Error) -> Error {
    Error::storage("write", path, error)
}

fn write(session: &Session, mut newest: Archive, has_files: bool, to: &Path) -> Result<(), Error> {
    if has_files {
        add_project(session, &mut newest)?;
    }
    let fault = |error| unwritten(to, &error);
    let file = AtomicFile::create(to).map_err(fault)?;
    let mut tar = Builder::new(BufWriter::new(file.as_file()));
    let run = newest.manifest.record.run_id.clone();
    let home = session.project.history().runs().join(run.as_str());
    let mut named = BTreeSet::new();
    let store =
        session.project.catalog().is_dir().then(|| BlobStore::open(&session.project.catalog()));
    let store = store.transpose()?.filter(|_| has_files);
    for archive in newest.earlier()?.iter().chain([&newest]) {
        let generation = archive.manifest.record.generation.to_string();
        let place = Path::new(RUNS).join(run.as_str()).join(&generation);
        for name in names(&home.join(&generation))? {
            let (from, to) = (home.join(&generation).join(&name), place.join(&name));
            if name == MANIFEST {
                let manifest = seal_manifest(&archive.manifest);
                let mut header = Header::new_gnu();
                header.set_size(manifest.len() as u64);
                header.set_mode(0o600);
                tar.append_data(&mut header, to, &*manifest).map_err(fault)?;
            } else if from.is_dir() {
                tar.append_dir_all(to, from).map_err(fault)?;
            } else {
                tar.append_path_with_name(from, to).map_err(fault)?;
            }
        }
        if let Some(store) = &store {
            let read = |blob| store.content(blob);
            blobs::each(archive.run_log()?, &read, &mut |blob| _ = named.insert(blob))?;
        }
    }
    if let Some(store) = &store {
        let (here, lost): (Vec<_>, Vec<_>) = named.into_iter().partition(|blob| store.has(*blob));
        for blob in here {
            let name = Path::new(BLOBS).join(blob.to_string());
            tar.append_file(name, &mut store.read(blob)?).map_err(fault)?;
        }
        if !lost.is_empty() {
            let files = words::format_count(lost.len() as u64, "file");
            session.hint(&format!("warning: the export lacks {files} of {run}"));
            for line in lost_results(&newest, &|blob| !store.has(blob)) {
                session.hint(&format!("  {}", escaped(&line)));
            }
        }
    }
    tar.into_inner().map_err(fault)?.flush().map_err(fault)?;
    file.commit(Durability::Content).map(drop).map_err(fault)
}

/// Lets the files of this directory travel with a run that has used them in place, and kept none.
fn add_project(session: &Session, archive: &mut Archive) -> Result<(), Error> {
    let context = &archive.manifest.record.context;
    let is_elsewhere = || !own::is_project_of(session, context);
    if context.code_snapshot.is_some() || context.exported_snapshot.is_some() && is_elsewhere() {
        return Ok(());
    }
    match run::copy_project(session, &archive.graph()?, Verbosity::Quiet) {
        Ok(project) => {
            causes::tell_changed(session, archive.run_log()?, Some(project))?;
            archive.manifest.record.context.exported_snapshot = Some(project);
        }
        Err(error) => session.hint(&format!("  without the files of its project: {error}")),
    }
    Ok(())
}

/// Brings a run into this directory. A run that is here already stays as it is.
pub fn import(session: &Session, arguments: &ImportArguments) -> Done {
    session.project.prepare()?;
    finish::clean_up(&session.project)?;
    let aside = session.project.live().join(format!(".imported-{}", std::process::id()));
    let store = BlobStore::open(&session.project.catalog())?;
    let read = read(Some(&store), &arguments.file, &aside).and_then(|()| adopt(session, &aside));
    let _ = fs::remove_dir_all(&aside);
    let mut out = stdout();
    read?.iter().try_for_each(|run| writeln!(out, "{run}"))?;
    out.flush()?;
    Ok(Exit::Success)
}

/// Unpacks the runs in a file, without the files that their steps have handed on.
pub fn look_into(session: &Session, file: &Path) -> Result<Vec<RunId>, Error> {
    session.project.prepare()?;
    let aside = session.project.live().join("opened");
    read(None, file, &aside).and_then(|()| adopt(session, &aside))
}

/// Unpacks the archives into `aside`, and the files into the catalog.
fn read(catalog: Option<&BlobStore>, from: &Path, aside: &Path) -> Result<(), Error> {
    let fault = |error| Error::storage("read", from, &error);
    let mut tar = tar::Archive::new(BufReader::new(File::open(from).map_err(fault)?));
    let mut writer = catalog.map(BlobStore::writer).transpose()?;
    fs::create_dir_all(aside).map_err(|error| Error::storage("make", aside, &error))?;
    // A pipe cannot be searched, but everything in it is needed.
    let entries = if catalog.is_some() { tar.entries() } else { tar.entries_with_seek() };
    for entry in entries.map_err(|error| no_run(from, &error))? {
        let mut entry = entry.map_err(|error| no_run(from, &error))?;
        let path = entry.path().map_err(fault)?.into_owned();
        let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
        let is_ours =
            matches!(entry.header().entry_type(), EntryType::Regular | EntryType::Directory);
        if !is_plain || !is_ours {
            return Err(no_run(from, &format!("it has an entry {}", path.display())));
        }
        if let Ok(blob) = path.strip_prefix(BLOBS) {
            let blob = blob.to_str().and_then(Digest::from_hex);
            let Some((writer, blob)) = writer.as_mut().zip(blob) else { continue };
            take(writer, blob, &mut entry, from)?;
        } else if path.starts_with(RUNS) {
            entry.unpack_in(aside).map_err(|error| Error::storage("write", aside, &error))?;
        }
    }
    writer.map_or(Ok(()), |writer| writer.commit_durably())
}

/// Adds a file to the catalog, which checks its hash.
fn take(
    writer: &mut BlobWriter<'_>,
    blob: Digest,
    file: &mut impl Read,
    from: &Path,
) -> Result<(), Error> {
    let mut piece = Vec::with_capacity(PIECE_BYTES);
    loop {
        piece.clear();
        let read = file.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece);
        let read = read.map_err(|error| Error::storage("read", from, &error))?;
        writer.append(blob, &piece, read < PIECE_BYTES)?;
        if read < PIECE_BYTES {
            return Ok(());
        }
    }
}

fn no_run(file: &Path, why: &impl std::fmt::Display) -> Error {
    Error::new(Code::Damaged, format!("{} holds no run", file.display()))
        .with_detail(why.to_string())
        .with_help("dagmar export RUN    writes such a file")
}

/// Gives checked archives their place among the ended runs.
fn adopt(session: &Session, aside: &Path) -> Result<Vec<RunId>, Error> {
    let (history, mut runs) = (session.project.history(), Vec::new());
    for name in names(&aside.join(RUNS))? {
        let run = check_run_id(&name)?;
        let home = history.run_directory(&run)?;
        if session.project.live().join(run.as_str()).is_dir()
            && live::look(&session.project, &run)?.is_some()
        {
            let message = format!("a run {run} goes on in this directory");
            return Err(Error::new(Code::RunIdTaken, message)
                .with_help(format!("dagmar wait {run}    and import it then")));
        }
        let from = aside.join(RUNS).join(&name);
        let mut has_changed = false;
        for generation in names(&from)? {
            let (new, place) = (from.join(&generation), home.join(&generation));
            let archive = Archive::fetched(&new)?;
            if archive.manifest.record.run_id != run {
                return Err(no_run(
                    &new,
                    &format!("it is the record of {}", archive.manifest.record.run_id),
                ));
            }
            if place.exists() {
                check_same(&run, &new, &place)?;
                if archive.manifest.record.context.exported_snapshot.is_some() {
                    // The first file may have come without the project.
                    fs::rename(new.join(MANIFEST), place.join(MANIFEST))
                        .map_err(|error| Error::storage("write", &place, &error))?;
                }
                continue;
            }
            fs::create_dir_all(&home).map_err(|error| Error::storage("make", &home, &error))?;
            fs::rename(&new, &place).map_err(|error| Error::storage("name", &place, &error))?;
            has_changed = true;
        }
        if let Some(archive) = Archive::newest(&history, &run)?.filter(|_| has_changed) {
            files::sync_all(&[home, history.runs()])?;
            index::append(&history, &archive.summary())?;
        }
        runs.push(run);
    }
    Ok(runs)
}

/// Refuses another run of the same name.
fn check_same(run: &RunId, new: &Path, place: &Path) -> Result<(), Error> {
    let manifest = |dir: &Path| -> Result<Result<Manifest, Vec<u8>>, Error> {
        let bytes = files::read_if_exists(&dir.join(MANIFEST))?.unwrap_or_default();
        let Ok(mut manifest) = open_manifest(&bytes) else { return Ok(Err(bytes)) };
        manifest.record.context.exported_snapshot = None;
        Ok(Ok(manifest))
    };
    if manifest(new)? == manifest(place)? {
        return Ok(());
    }
    Err(Error::new(Code::RunIdTaken, format!("there is another run {run} here")).with_help(
        format!("dagmar rm {}    removes it, and then import again", shell_word(run.as_str())),
    ))
}

/// The names in a folder, in order.
fn names(folder: &Path) -> Result<Vec<String>, Error> {
    let fault = |error| Error::storage("read", folder, &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).map_err(fault)? {
        names.push(entry.map_err(fault)?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}
