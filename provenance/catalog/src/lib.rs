//! The data of runs, as users get it: listings, contents and downloads.
//!
//! These are the operations behind `dagmar catalog`. A request selects a run, optionally a step,
//! and a path in the virtual directory that the `namespace` module builds from their outputs.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod content;
pub mod delivered;
pub mod download;
mod listing;
pub mod namespace;
pub mod shown_files;

use std::ops::Range;
use std::path::{Component, Path, PathBuf};

use dagmar_api::RunAccess;
use dagmar_api::artifacts::{self, ArtifactChunks, ArtifactPages};
use dagmar_proto::v1;
use dagmar_storage::BlobSource;
use dagmar_storage::tree::{self, ContentReader, Entry, EntryKind, Overlay};
use dagmar_types::data::{FileLocation, display_path, is_plain_path};
use dagmar_types::error::{Code, Error, escape_invisible, shell_quote};
use dagmar_types::ids::{Digest, RunId, check_run_id};
use dagmar_types::step_path::{format_step_reference, parse_step_path};
use listing::{Listing, PathFilter};
use namespace::Namespace;

/// The data in one message. It is small because a stream that nobody reads holds several messages.
const CHUNK_BYTES: u64 = 256 << 10;
/// A range of a file above this size is served without checking the file's hash. The check reads
/// the whole file, whereas a preview needs only a few ranges of it.
const VERIFIED_BYTES_MAX: u64 = 8 << 20;
/// An unverified range is read in parts of this size. Each may be a request to an object store.
const PART_BYTES: u64 = 2 << 20;

/// A validated [`v1::ArtifactSelector`].
struct Selection {
    run: RunId,
    /// A dot path.
    step: Option<String>,
    path: PathBuf,
}

pub fn list(
    runs: &dyn RunAccess,
    blobs: Box<dyn BlobSource + Send>,
    request: v1::ListArtifactsRequest,
) -> Result<ArtifactPages, Error> {
    let selection = Selection::parse(&request.selector.unwrap_or_default())?;
    let source = &*blobs;
    let glob = PathFilter::glob(&selection.path);
    let namespace = selection.load_around(
        runs,
        source,
        glob.as_ref().map_or(&selection.path, PathFilter::base),
    )?;

    // A name that looks like a pattern is taken literally if it exists.
    for filter in std::iter::once(PathFilter::Literal(selection.path.clone())).chain(glob) {
        let mut listing = Listing::new(source, &namespace, filter, request.recursive)?;
        if listing.has_match(source)? || selection.path.as_os_str().is_empty() {
            return Ok(Box::new(std::iter::from_fn(move || {
                listing.next_page(&*blobs).transpose()
            })));
        }
    }
    Err(selection.not_found())
}

pub fn find(
    runs: &dyn RunAccess,
    source: &dyn BlobSource,
    selector: &v1::ArtifactSelector,
) -> Result<v1::Artifact, Error> {
    let selection = Selection::parse(selector)?;
    let mut namespace = selection.load_around(runs, source, &selection.path)?;
    let mut path = selection.path.clone();
    // The name of a file parameter is short for its file: `data` for `data/input.csv`.
    if let Some(file) = namespace.file_parameters.get(&path) {
        path.clone_from(file);
    }

    for links_followed in 0..tree::LINKS_MAX {
        let mut overlay = Overlay::new(source, namespace.layers.iter().cloned(), &path)?;
        // The first entry tells what `path` is: the entry is a link on the way to it, the file
        // itself, or a part of the directory.
        let Some(entry) = overlay.next(source)? else {
            break;
        };
        match &entry.kind {
            EntryKind::Link(target) if path.starts_with(&entry.path) => {
                path = tree::through_link(&path, &entry.path, target);
                // Only the data around the requested path was loaded, but a link can point
                // elsewhere.
                if links_followed == 0 {
                    namespace = selection.load_around(runs, source, Path::new(""))?;
                }
            }
            EntryKind::File(_) if *entry.path == *path => {
                // A file that was reached through a link has the name that the user asked for.
                let path = if links_followed == 0 {
                    path
                } else {
                    selection.path
                };
                return Ok(artifacts::describe_entry(&Entry {
                    path: path.into(),
                    ..entry
                }));
            }
            _ if entry.path.starts_with(&path) => {
                return Ok(describe_directory_in(&namespace, &path));
            }
            _ => break,
        }
    }
    Err(selection.not_found())
}

/// If the topmost layer there is a tree stored at exactly `path`, describes that tree. Of any other
/// directory only the path is known.
fn describe_directory_in(namespace: &Namespace, path: &Path) -> v1::Artifact {
    match namespace.layers.iter().rfind(|layer| layer.overlaps(path)) {
        Some(top) if top.path == path => artifacts::describe_layer(top),
        _ => artifacts::describe_directory(path),
    }
}

pub fn read(
    runs: &dyn RunAccess,
    blobs: Box<dyn BlobSource + Send>,
    request: v1::ReadArtifactRequest,
) -> Result<ArtifactChunks, Error> {
    let artifact = find(runs, &*blobs, &request.selector.unwrap_or_default())?;
    let content = artifacts::stored_content(&artifact)?;
    let path = PathBuf::from(&artifact.path);
    let start = request.offset.min(content.size);
    let length = request.length.unwrap_or(u64::MAX).min(content.size - start);
    let is_large =
        matches!(content.location, FileLocation::Blob) && content.size > VERIFIED_BYTES_MAX;
    let is_partial = length > 0 && length < content.size;
    if is_large && is_partial {
        return Ok(read_unverified_range(
            blobs,
            artifact,
            content.hash,
            start..start + length,
        ));
    }

    let mut stream = ContentReader::new(&*blobs).stream(&content)?;
    let mut rest = length;
    // A range of a small file is verified, for which the bytes before it are read too.
    if is_partial {
        stream.read_part(start, &path)?;
    }
    // The first message describes the artifact, so it is sent even if there are no bytes.
    let mut artifact = Some(artifact);
    Ok(Box::new(std::iter::from_fn(move || {
        let artifact = artifact.take();
        match stream.read_part(rest.min(CHUNK_BYTES), &path) {
            Ok(data) if data.is_empty() && artifact.is_none() => None,
            Ok(data) => {
                rest -= data.len() as u64;
                Some(Ok(v1::ReadArtifactResponse { artifact, data }))
            }
            Err(error) => Some(Err(error)),
        }
    })))
}

fn read_unverified_range(
    source: Box<dyn BlobSource + Send>,
    artifact: v1::Artifact,
    blob: Digest,
    range: Range<u64>,
) -> ArtifactChunks {
    let mut artifact = Some(artifact);
    let end = range.end;
    Box::new(range.step_by(PART_BYTES as usize).flat_map(move |start| {
        let message = |data: &[u8]| {
            Ok(v1::ReadArtifactResponse {
                artifact: artifact.take(),
                data: data.to_vec(),
            })
        };
        match source.read_part(blob, start..end.min(start.saturating_add(PART_BYTES))) {
            Ok(part) => part.chunks(CHUNK_BYTES as usize).map(message).collect(),
            Err(error) => vec![Err(error)],
        }
    }))
}

impl Selection {
    fn parse(selector: &v1::ArtifactSelector) -> Result<Selection, Error> {
        let run = check_run_id(&selector.run_id)?;
        let step = parse_step_path(&selector.step)?;
        let given = artifacts::path_from_wire(&selector.path, &selector.raw_path);
        let names = given
            .components()
            .filter(|component| *component != Component::CurDir);
        let path: PathBuf = names.collect();
        if !path.as_os_str().is_empty() && !is_plain_path(&path) {
            return Err(Error::new(
                Code::Usage,
                format!("invalid path `{}`", display_path(given)),
            )
            .with_detail("the path of an artifact is relative, and does not contain `..`"));
        }

        Ok(Selection {
            run,
            step: (!step.is_empty()).then_some(step),
            path,
        })
    }

    /// Loads at least the data at, above and below `path`.
    fn load_around(
        &self,
        runs: &dyn RunAccess,
        source: &dyn BlobSource,
        path: &Path,
    ) -> Result<Namespace, Error> {
        if let Some(step) = &self.step
            && let Some(files) = shown_files::of_step(runs, &self.run, step)?
        {
            return Ok(Namespace::of_shown_files(files));
        }
        Namespace::load(source, runs.run_log(&self.run)?, self.step.as_deref(), path)
            .map(Namespace::with_scratch_files)
    }

    fn not_found(&self) -> Error {
        let owner = match &self.step {
            Some(step) => escape_invisible(&format_step_reference(&self.run, step)),
            None => self.run.to_string(),
        };
        let message = format!("{owner} has no artifact `{}`", display_path(&self.path));
        Error::new(Code::NotFound, message).with_help(format!(
            "dagmar catalog ls {}    lists its artifacts",
            shell_quote(&owner)
        ))
    }
}
