//! Artifacts as the API describes them, and as entries of trees.
//!
//! Servers convert the entries of a tree to `v1::Artifact`, and clients convert them back to
//! download them. Small files are packed into shared blobs. A Unix path need not be UTF-8, so it
//! travels as text for display, plus raw bytes if they differ.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use dagmar_proto::v1::{self, ArtifactKind};
use dagmar_storage::tree::{Entry, EntryKind, Layer, LayerContent};
use dagmar_types::data::{BucketObject, FileContent, FileLocation, Pack, display_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::step_path::format_step_path;

pub type ArtifactPages = Box<dyn Iterator<Item = Result<v1::ListArtifactsResponse, Error>> + Send>;
pub type ArtifactChunks = Box<dyn Iterator<Item = Result<v1::ReadArtifactResponse, Error>> + Send>;

/// `step` is a dot path, such as `each.3.fit`, which the API spells `each[3].fit`.
pub fn selector(run: &RunId, step: Option<&str>, path: &Path) -> v1::ArtifactSelector {
    let (path, raw_path) = path_to_wire(path);
    let step = format_step_path(step.unwrap_or_default());
    v1::ArtifactSelector {
        run_id: run.to_string(),
        step,
        path,
        raw_path,
    }
}

/// The text of a path, and its bytes if the text is not exact.
pub fn path_to_wire(path: &Path) -> (String, Vec<u8>) {
    let text = display_path(path);
    let bytes = path.as_os_str().as_bytes();
    let raw = if text.as_bytes() == bytes {
        Vec::new()
    } else {
        bytes.to_vec()
    };
    (text, raw)
}

pub fn path_from_wire<'a>(text: &'a str, raw: &'a [u8]) -> &'a Path {
    Path::new(OsStr::from_bytes(if raw.is_empty() {
        text.as_bytes()
    } else {
        raw
    }))
}

/// A directory, without its size.
pub fn describe_directory(path: &Path) -> v1::Artifact {
    describe(path, ArtifactKind::Directory)
}

pub fn describe_entry(entry: &Entry) -> v1::Artifact {
    match &entry.kind {
        EntryKind::File(content) => describe_file(&entry.path, content),
        EntryKind::Link(target) => v1::Artifact {
            link_target: target.as_os_str().as_bytes().to_vec(),
            ..describe(&entry.path, ArtifactKind::Link)
        },
        EntryKind::EmptyDir => describe_directory(&entry.path),
    }
}

pub fn describe_layer(layer: &Layer) -> v1::Artifact {
    match &layer.content {
        LayerContent::File(content) => describe_file(&layer.path, content),
        LayerContent::Tree(tree) => v1::Artifact {
            sha256: tree.hash.to_string(),
            size: tree.size,
            file_count: tree.files,
            ..describe_directory(&layer.path)
        },
    }
}

pub(crate) fn describe_file(path: &Path, content: &FileContent) -> v1::Artifact {
    let mut artifact = v1::Artifact {
        sha256: content.hash.to_string(),
        size: content.size,
        executable: content.is_executable,
        hash_only: !content.is_available(),
        ..describe(path, ArtifactKind::File)
    };
    match &content.location {
        FileLocation::Packed { pack, offset } => {
            let sha256 = pack.blob.to_string();
            let size = pack.size;
            artifact.pack = Some(v1::PackLocation {
                sha256,
                size,
                offset: *offset,
            });
        }
        FileLocation::Bucket(object) => {
            // The object was never downloaded, so its hash is not the SHA-256 of its content.
            artifact.sha256.clear();
            artifact.url.clone_from(&object.url);
        }
        FileLocation::Blob | FileLocation::Unstored => {}
    }
    artifact
}

fn describe(path: &Path, kind: ArtifactKind) -> v1::Artifact {
    let (path, raw_path) = path_to_wire(path);
    v1::Artifact {
        path,
        raw_path,
        kind: kind.into(),
        ..v1::Artifact::default()
    }
}

/// The inverse of [`describe_entry`], except for the versions of objects in buckets. The path is
/// not validated.
pub fn to_entry(artifact: &v1::Artifact) -> Result<Entry, Error> {
    let kind = match artifact.kind() {
        ArtifactKind::Directory => EntryKind::EmptyDir,
        ArtifactKind::Link => {
            EntryKind::Link(Path::new(OsStr::from_bytes(&artifact.link_target)).into())
        }
        _ => EntryKind::File(content_of(artifact)?),
    };
    Ok(Entry {
        path: path_from_wire(&artifact.path, &artifact.raw_path).into(),
        kind,
    })
}

pub(crate) fn content_of(artifact: &v1::Artifact) -> Result<FileContent, Error> {
    let digest = |text: &str| {
        let malformed = || Error::new(Code::Damaged, format!("{} has no hash", artifact.path));
        Digest::from_hex(text).ok_or_else(malformed)
    };
    let location = if let Some(v1::PackLocation {
        sha256,
        size,
        offset,
    }) = &artifact.pack
    {
        let pack = Arc::new(Pack {
            blob: digest(sha256)?,
            size: *size,
        });
        FileLocation::Packed {
            pack,
            offset: *offset,
        }
    } else if !artifact.url.is_empty() {
        let object = BucketObject {
            url: artifact.url.clone(),
            e_tag: None,
            version: None,
        };
        FileLocation::Bucket(Arc::new(object))
    } else if artifact.hash_only || artifact.size == 0 {
        // An empty file needs no blob.
        FileLocation::Unstored
    } else {
        FileLocation::Blob
    };

    let size = artifact.size;
    let is_executable = artifact.executable;
    let hash = match &location {
        FileLocation::Bucket(object) => object.identity(size),
        _ => digest(&artifact.sha256)?,
    };
    Ok(FileContent {
        hash,
        size,
        is_executable,
        location,
    })
}

/// The content of a file that the catalog holds. For anything else, the error says what to do.
pub fn stored_content(artifact: &v1::Artifact) -> Result<FileContent, Error> {
    let path = &artifact.path;
    if artifact.kind() == ArtifactKind::Directory {
        let path = if path.is_empty() { "." } else { path };
        return Err(Error::new(Code::Usage, format!("`{path}` is a directory"))
            .with_help("dagmar catalog ls RUN PATH    lists its files")
            .with_help("dagmar catalog get RUN PATH    downloads it"));
    }

    let not_copied = || Error::new(Code::NotFound, format!("`{path}` is not in the catalog"));
    if !artifact.url.is_empty() {
        return Err(not_copied()
            .with_detail("inputs in buckets are pinned, not copied")
            .with_help(format!("download it from {}", artifact.url)));
    }

    if artifact.hash_only {
        return Err(not_copied().with_detail(
            "the step that produced it has `store_copy: false`, so only its hash was recorded",
        ));
    }
    content_of(artifact)
}
