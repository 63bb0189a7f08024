//! Reads and writes the manifest of a mirror, a plain copy of a run's files.
//!
//! The manifest names the run that owns the mirror, and lists the hash of each file that the run
//! has written. An update uses it to tell its own files from those of others. It is stored as JSON,
//! so that other tools can check that a mirror is complete.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Component, Path, PathBuf};

use dagmar_types::collections::SortedMap;
use dagmar_types::data::display_path;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use serde::{Deserialize, Serialize};

use super::MirrorStore;

const VERSION: u32 = 1;
/// Enough for two generations with the largest number of files.
pub const MANIFEST_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug, Default)]
pub struct Manifest {
    pub(crate) run_uid: String,
    pub(crate) generation: u32,
    pub(crate) is_complete: bool,
    /// The contents that the run may have at each path: several if an update has not ended.
    pub(crate) files: SortedMap<PathBuf, Vec<Digest>>,
}

#[derive(Serialize, Deserialize)]
struct StoredManifest {
    version: u32,
    run_uid: String,
    generation: u32,
    is_complete: bool,
    files: Vec<StoredFile>,
}

#[derive(Serialize, Deserialize)]
struct StoredFile {
    path: String,
    /// The exact path, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_bytes: Option<Vec<u8>>,
    sha256: String,
}

impl Manifest {
    pub fn new(run_uid: &str) -> Manifest {
        Manifest {
            run_uid: run_uid.to_owned(),
            ..Manifest::default()
        }
    }

    pub fn has(&self, path: &Path, hash: Digest) -> bool {
        let hashes = self.files.get(path);
        hashes.is_some_and(|hashes| hashes.contains(&hash))
    }

    pub fn add(&mut self, path: &Path, hash: Digest) {
        if !self.has(path, hash) {
            self.files.entry(path.to_owned()).or_default().push(hash);
        }
    }

    pub fn keep_only(&mut self, path: &Path, hash: Digest) {
        if let Some(hashes) = self.files.get_mut(path) {
            hashes.retain(|known| *known == hash);
        }
    }

    pub fn read(store: &mut dyn MirrorStore, path: &Path) -> Result<Option<Manifest>, Error> {
        let Some(bytes) = store.read_manifest(path)? else {
            return Ok(None);
        };
        let manifest = Manifest::decode(&bytes).ok_or_else(|| unreadable_error(path))?;
        Ok(Some(manifest))
    }

    fn decode(bytes: &[u8]) -> Option<Manifest> {
        let stored: StoredManifest = serde_json::from_slice(bytes).ok()?;
        if stored.version != VERSION {
            return None;
        }
        let mut manifest = Manifest {
            run_uid: stored.run_uid,
            generation: stored.generation,
            is_complete: stored.is_complete,
            files: SortedMap::new(),
        };
        for file in stored.files {
            let bytes = file.path_bytes.unwrap_or(file.path.into_bytes());
            let path = PathBuf::from(OsString::from_vec(bytes));
            // A forged path would make the next update remove a file outside the mirror.
            let mut parts = path.components();
            if !parts.all(|part| matches!(part, Component::Normal(_))) {
                return None;
            }
            let hash = Digest::from_hex(&file.sha256)?;
            manifest.files.entry(path).or_default().push(hash);
        }
        Some(manifest)
    }

    pub fn encode(&self) -> Result<Vec<u8>, Error> {
        let mut files = Vec::new();
        for (path, hashes) in &self.files {
            let is_text = path.to_str().is_some();
            files.extend(hashes.iter().map(|hash| StoredFile {
                path: path.to_string_lossy().into_owned(),
                path_bytes: (!is_text).then(|| path.as_os_str().as_bytes().to_vec()),
                sha256: hash.to_string(),
            }));
        }
        let stored = StoredManifest {
            version: VERSION,
            run_uid: self.run_uid.clone(),
            generation: self.generation,
            is_complete: self.is_complete,
            files,
        };
        serde_json::to_vec(&stored).map_err(|error| Error::from_cause(Code::Internal, error))
    }
}

pub fn unreadable_error(path: &Path) -> Error {
    let message = format!("cannot read the manifest `{}`", display_path(path));
    Error::new(Code::Damaged, message)
        .with_detail("it is damaged, or was written by a later version of Dagmar")
        .with_help("upgrade Dagmar, or move the manifest and the copy of its run away")
}
