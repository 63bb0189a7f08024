//! Copies an ended run to the locations that Magnus and runnable use, for existing scripts.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use dagmar_common::context::StoreConfig;
use dagmar_common::error::Error;
use dagmar_common::lease::LogPlace;
use dagmar_integrations::sinks::EndedRun;
use dagmar_runs::archive::Archive;
use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::{BlobStore, SharedStore};

use super::{Project, logs};

/// The destination of a copy.
enum Place {
    Folder(PathBuf),
    Bucket(SharedStore),
}

/// Writes the copies that the configuration of a run asks for.
pub fn write(project: &Project, archive: &Archive, ended: &EndedRun<'_>) -> Result<(), Error> {
    let (run, context) = (&ended.record.run_id, &ended.record.context);
    let place = |store: &Option<StoreConfig>| {
        let place = store.as_ref().and_then(|store| store.location.as_deref());
        // Dagmar's own folders need no copy.
        let place = place.filter(|place| !place.starts_with(dagmar_submission::STATE_DIR));
        place.map(|place| Place::of(place, project.root())).transpose()
    };
    let logs = place(&context.run_log_store)?;
    let catalog = place(&context.catalog)?;
    if let Some(place) = logs {
        let name = format!("{run}.json");
        let path = match &place {
            Place::Folder(folder) => folder.join(&name),
            // Never committed: the file only exists for the upload.
            Place::Bucket(_) => project.root().join(dagmar_submission::STATE_DIR).join(&name),
        };
        make(path.parent().unwrap_or(project.root()))?;
        let fault = |error| Error::storage("write", &path, &error);
        let file = AtomicFile::create(&path).map_err(fault)?;
        ended.write_run_log(file.as_file(), &path)?;
        match &place {
            Place::Folder(_) => drop(file.commit(Durability::None).map_err(fault)?),
            Place::Bucket(bucket) => bucket.copy(&[(name, file.temp_path().to_owned())])?,
        }
    }
    catalog.map_or(Ok(()), |place| copy_files(project, archive, ended, &place))
}

impl Place {
    fn of(place: &str, root: &Path) -> Result<Place, Error> {
        match place.starts_with("s3://") {
            true => SharedStore::open(place).map(Place::Bucket),
            false => Ok(Place::Folder(root.join(place))),
        }
    }
}

/// Copies all artifacts, and the output of each step as `STEP.execution.log`.
fn copy_files(
    project: &Project,
    archive: &Archive,
    ended: &EndedRun<'_>,
    place: &Place,
) -> Result<(), Error> {
    let (files, mut logs) = (ended.artifacts()?, Vec::new());
    ended.each_node(|node| {
        let log = node.attempts.last().and_then(|last| last.log);
        // A step name can contain a slash.
        let name = format!("{}.execution.log", node.path.replace('/', "_"));
        logs.extend(log.map(|log| (name, log)));
        Ok(())
    })?;
    let (store, run) = (BlobStore::open(&project.catalog())?, &ended.record.run_id);
    // An artifact takes precedence over a log with the same name.
    logs.retain(|(name, _)| !files.contains_key(name.as_str()));
    match place {
        Place::Folder(folder) => {
            let folder = folder.join(run.as_str());
            write_outputs(archive, &logs, &folder)?;
            files.into_iter().try_for_each(|(path, file)| {
                let path = folder.join(&*path);
                make(path.parent().unwrap_or(&folder))?;
                store.copy(file.blob, &path)
            })
        }
        Place::Bucket(bucket) => {
            let aside =
                project.root().join(dagmar_submission::STATE_DIR).join(format!(".{run}.logs"));
            let written = write_outputs(archive, &logs, &aside);
            let copied = written.and_then(|()| {
                let files = files.into_iter().map(|(path, file)| (path, store.path(file.blob)));
                let logs = logs.iter().map(|(name, _)| (name.as_str().into(), aside.join(name)));
                let all = files.chain(logs).map(|(name, path)| (format!("{run}/{name}"), path));
                bucket.copy(&all.collect::<Vec<_>>())
            });
            fs::remove_dir_all(&aside).map_err(|it| Error::storage("remove", &aside, &it))?;
            copied
        }
    }
}

/// Writes the recorded output of each step to a separate file.
fn write_outputs(
    archive: &Archive,
    outputs: &[(String, LogPlace)],
    folder: &Path,
) -> Result<(), Error> {
    make(folder)?;
    for (name, output) in outputs {
        let path = folder.join(name);
        let fault = |error: io::Error| Error::storage("write", &path, &error);
        let mut file = BufWriter::new(File::create(&path).map_err(fault)?);
        let mut written = Ok(());
        logs::read(&archive.logs(), output, &mut |piece| {
            written = file.write_all(piece.bytes);
            written.is_ok()
        })?;
        written.and_then(|()| file.flush()).map_err(fault)?;
    }
    Ok(())
}

fn make(folder: &Path) -> Result<(), Error> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    made.map_err(|error| Error::storage("make", folder, &error))
}
