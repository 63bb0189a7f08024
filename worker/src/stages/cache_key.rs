//! The cache key of a step: everything that determines its result.
//!
//! Each part is hashed separately, so that a cache miss can name what changed.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use dagmar_common::data::{self, display_path};
use dagmar_common::graph::Task;
use dagmar_common::ids::Digest;
use dagmar_common::lease::StartTrial;
use dagmar_storage::tree::{Entry, EntryKind, Tree};

/// Hashes by name, such as `file clean.py` or `parameter city`.
pub type CacheKey = BTreeMap<String, String>;

/// Computes the cache key of a trial from the current files of the project in `base`. `host_hashes`
/// holds its inputs from the host: variables, secrets and packages.
pub fn cache_key(start: &StartTrial, inputs: &[Tree], _base: &Path) -> io::Result<CacheKey> {
    let mut cache_key = CacheKey::new();
    let mut add = |name: String, text: &str| {
        cache_key.insert(name, Digest::of(text.as_bytes()).to_string());
    };
    let Task { function, environment, catalog, returns, .. } = &*start.task;
    add("command".to_owned(), &format!("{function:?}"));
    add("image".to_owned(), &format!("{:?}", environment.container));
    if let Some(executor) = &environment.executor {
        add("executor".to_owned(), &executor.to_string());
    }
    add("Python environment".to_owned(), &format!("{:?}", environment.python));
    add("directory".to_owned(), &format!("{:?}", environment.working_dir));
    add("declared return values".to_owned(), &format!("{returns:?}"));
    let put = (&catalog.put, catalog.is_hash_only, catalog.is_optional);
    add("declared artifacts".to_owned(), &format!("{put:?}"));
    for (name, value) in &environment.env {
        add(format!("variable {name}"), value);
    }
    for (name, value) in start.scope.flatten() {
        add(format!("parameter {name}"), data::identity(&value).raw_json());
    }
    for Entry { path, kind } in inputs.iter().flat_map(Tree::entries) {
        let state = match kind {
            EntryKind::File(file) => fingerprint(file.hash, file.is_executable),
            EntryKind::Link(target) => format!("link to {target:?}"),
            EntryKind::EmptyDir => "directory".to_owned(),
        };
        add(format!("input {}", display_path(path)), &state);
    }
    Ok(cache_key)
}

/// Adds to a cache key the artifacts of earlier steps that are not on disk yet.
pub fn with_upstream_files(
    mut cache_key: CacheKey,
    upstream: &Tree,
    _start: &StartTrial,
    _base: &Path,
) -> io::Result<CacheKey> {
    for (path, file) in upstream.files() {
        add_file(&mut cache_key, &display_path(path), file.hash, file.is_executable);
    }
    Ok(cache_key)
}

fn add_file(cache_key: &mut CacheKey, name: &str, content: Digest, is_executable: bool) {
    cache_key.insert(format!("file {name}"), fingerprint(content, is_executable));
}

/// The properties of a file on which a result depends.
pub fn fingerprint(content: Digest, is_executable: bool) -> String {
    let program = if is_executable { " program" } else { "" };
    format!("{content}{program}")
}
