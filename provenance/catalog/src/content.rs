//! The catalog knows files and directories by the hash of their content.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use dagmar_api::RunService;
use dagmar_api::artifacts::stored_content;
use dagmar_proto::v1;
use dagmar_storage::hash;
use dagmar_storage::tree::{Entry, EntryKind, Found, Tree, Walk};
use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;

/// The directories of Dagmar and git, which a stored directory does not include.
pub(super) const CONTROL_DIRS: [&str; 2] = [".dagmar", ".git"];

/// Where the catalog has the file with this hash.
pub(super) fn find_stored(
    service: &dyn RunService,
    hash: Digest,
) -> Result<Option<FileContent>, Error> {
    let request = v1::GetLineageRequest {
        sha256_prefix: hash.to_string(),
        ..Default::default()
    };
    let lineage = service.lineage(request)?;
    let content = lineage
        .artifact
        .and_then(|artifact| stored_content(&artifact).ok());
    if content.is_none() && lineage.truncated {
        let message = format!("the search for {hash} reached its limit");
        return Err(
            Error::new(Code::Busy, message).with_help("try again, or select the file by its run")
        );
    }
    Ok(content)
}

/// The hash that a local file or directory would have in the catalog.
pub fn hash_local(path: &Path) -> Result<Digest, Error> {
    if !path.is_dir() {
        return Ok(content_of(path)?.hash);
    }
    let mut walk = Walk::new(path);
    let mut entries = Vec::new();
    walk.excluded = &CONTROL_DIRS;
    walk.may_follow = Box::new(|_| true);
    for found in walk {
        let (name, found) = found?;
        let kind = match found {
            Found::File => EntryKind::File(content_of(&path.join(&name))?),
            Found::Link(target) => EntryKind::Link(target.into()),
            Found::EmptyDir => EntryKind::EmptyDir,
            Found::Unsupported(reason) => return Err(reason.error(&name)),
        };
        entries.push(Entry {
            path: name.into(),
            kind,
        });
    }
    Ok(Tree::new(entries)?.hash())
}

fn content_of(path: &Path) -> Result<FileContent, Error> {
    let to_error = |error| Error::storage("read", path, &error);
    let file = File::open(path).map_err(to_error)?;
    let metadata = file.metadata().map_err(to_error)?;
    Ok(FileContent {
        hash: hash(file).map_err(to_error)?,
        size: metadata.len(),
        is_executable: metadata.mode() & 0o100 != 0,
        location: FileLocation::Unstored,
    })
}
