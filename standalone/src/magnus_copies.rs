//! Copies an ended run to the locations that Magnus and runnable use, for existing scripts.
//!
//! Dagmar runs the pipelines of these two tools. If a configuration names their run log store or
//! catalog, the run log is copied to `LOCATION/RUN.json`, and the artifacts and output to
//! `LOCATION/RUN/`. A location is a directory or a bucket.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use dagmar_common::context::StoreConfig;
use dagmar_common::error::Error;
use dagmar_common::lease::LogRange;
use dagmar_common::record::watch::LogStream;
use dagmar_integrations::sinks::EndedRun;
use dagmar_runs::archive::Archive;
use dagmar_storage::SharedStore;
use dagmar_storage::files::{AtomicFile, Durability, create_private_dir};
use dagmar_storage::tree::{Existing, Unpacker};
use dagmar_submission::STATE_DIR;

use super::{Project, logs};

/// The destination of a copy.
enum Destination {
    Directory(PathBuf),
    Bucket(SharedStore),
}

/// Writes the copies that the configuration of a run asks for.
pub fn write(project: &Project, archive: &Archive, ended: &EndedRun<'_>) -> Result<(), Error> {
    let run = &ended.record.run_id;
    let context = &ended.record.context;
    let base = project.root().join(&context.base_dir);
    let logs = Destination::of(context.run_log_store.as_ref(), &base)?;
    let catalog = Destination::of(context.catalog.as_ref(), &base)?;
    if let Some(destination) = logs {
        let name = format!("{run}.json");
        let path = match &destination {
            Destination::Directory(dir) => dir.join(&name),
            // Never committed: the file only exists for the upload.
            Destination::Bucket(_) => project.state_dir().join(&name),
        };

        create_private_dir(path.parent().unwrap_or(project.root()))?;
        let to_error = |error| Error::storage("write", &path, &error);
        let file = AtomicFile::create(&path).map_err(to_error)?;
        ended.write_run_log(file.as_file(), &path)?;
        match &destination {
            Destination::Directory(_) => drop(file.commit(Durability::None).map_err(to_error)?),
            Destination::Bucket(bucket) => {
                bucket.put_files_blocking(&[(name, file.temp_path().to_owned())])?
            }
        }
    }

    if let Some(destination) = catalog {
        copy_files(project, archive, ended, &destination)?;
    }
    Ok(())
}

impl Destination {
    /// None if the store has no location, or is in the state directory, which needs no copy.
    fn of(store: Option<&StoreConfig>, root: &Path) -> Result<Option<Destination>, Error> {
        match store.and_then(|store| store.location.as_deref()) {
            Some(location) if !location.starts_with(STATE_DIR) => {
                Destination::parse(location, root).map(Some)
            }
            _ => Ok(None),
        }
    }

    fn parse(location: &str, root: &Path) -> Result<Destination, Error> {
        if dagmar_storage::bucket::is_url(location) {
            SharedStore::open(location).map(Destination::Bucket)
        } else {
            Ok(Destination::Directory(root.join(location)))
        }
    }
}

/// Copies all artifacts, and the output of each step as `STEP.execution.log`.
fn copy_files(
    project: &Project,
    archive: &Archive,
    ended: &EndedRun<'_>,
    destination: &Destination,
) -> Result<(), Error> {
    let files = ended.artifacts()?;
    let mut logs = Vec::new();
    ended.for_each_node(|node| {
        let log = node.attempts.last().and_then(|last| last.log);
        // A step name can contain a slash.
        let name = format!("{}.execution.log", node.path.replace('/', "_"));
        logs.extend(log.map(|log| (name, log)));
        Ok(())
    })?;
    let run = &ended.record.run_id;

    // An artifact takes precedence over a log with the same name.
    logs.retain(|(name, _)| files.below(Path::new(name)).is_empty());
    match destination {
        Destination::Directory(dir) => {
            let dir = dir.join(run.as_str());
            write_outputs(archive, &logs, &dir)?;
            Unpacker::new(ended, Existing::ReplaceFiles).unpack(&files, &dir)
        }
        Destination::Bucket(bucket) => {
            let staging = project.state_dir().join(format!(".{run}.logs"));
            let object = |name: &str, path: PathBuf| (format!("{run}/{name}"), path);
            let copied = write_outputs(archive, &logs, &staging).and_then(|()| {
                let logs = logs
                    .iter()
                    .map(|(name, _)| object(name, staging.join(name)));
                bucket.put_files_blocking(&logs.collect::<Vec<_>>())?;
                ended.for_each_batch(&files, |batch| {
                    let files = batch
                        .files
                        .iter()
                        .map(|file| object(&file.name, file.location.clone()));
                    bucket.put_files_blocking(&files.collect::<Vec<_>>())
                })
            });
            fs::remove_dir_all(&staging)
                .map_err(|error| Error::storage("remove", &staging, &error))?;
            copied
        }
    }
}

/// Writes the recorded output of each step to a separate file.
fn write_outputs(
    archive: &Archive,
    outputs: &[(String, LogRange)],
    dir: &Path,
) -> Result<(), Error> {
    create_private_dir(dir)?;
    for (name, output) in outputs {
        let path = dir.join(name);
        let to_error = |error: io::Error| Error::storage("write", &path, &error);
        let mut file = BufWriter::new(File::create(&path).map_err(to_error)?);
        let mut written = Ok(());
        logs::read(&archive.logs(), output, &mut |text| {
            if text.stream != LogStream::Metrics {
                written = file.write_all(text.bytes);
            }
            written.is_ok()
        })?;
        written.and_then(|()| file.flush()).map_err(to_error)?;
    }
    Ok(())
}
