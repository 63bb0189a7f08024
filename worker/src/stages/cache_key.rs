//! The cache key of a step: everything that determines its result.
//!
//! Each part is hashed separately, so that a cache miss can name what changed.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dagmar_common::data::{self, display_path};
use dagmar_common::graph::Task;
use dagmar_common::ids::Digest;
use dagmar_common::lease::StartTrial;
use dagmar_storage::tree::{Entry, EntryKind, Tree};
use dagmar_storage::{InputContext, InputReferences, VARIABLE_PREFIX, depends_on, hash};

use crate::untrusted_files;

/// Hashes by name, such as `file clean.py` or `parameter city`.
pub type CacheKey = BTreeMap<String, String>;

/// A step that reads more files is never cached.
const FILES_MAX: usize = 10_000;

/// Computes the cache key of a trial from the current files of the project in `base`. `host_hashes`
/// holds its inputs from the host: variables, secrets and packages.
pub fn cache_key(
    start: &StartTrial,
    inputs: &[Tree],
    base: &Path,
    host_hashes: BTreeMap<String, Option<Digest>>,
) -> io::Result<CacheKey> {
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
    let values: Vec<_> = start.scope.flatten().into_iter().collect();
    let context = InputContext::new("", &values);
    let mut references = InputReferences::of_task(&start.task, &context);
    let parts_max = cache_key.len() + FILES_MAX;
    let working_dir = environment.working_dir.as_deref().unwrap_or_default();
    references.visit_files((base, working_dir), &context, &mut |path, name| {
        if cache_key.len() >= parts_max {
            return Err(io::Error::other(format!("the step reads more than {FILES_MAX} files")));
        }
        let file = untrusted_files::open(path)?;
        let is_executable = file.metadata()?.mode() & 0o111 != 0;
        add_file(&mut cache_key, name, hash(file)?, is_executable);
        Ok(())
    })?;
    let host_parts = host_hashes.into_iter().chain(trial_variables(start));
    let host_parts = host_parts.filter(|(part, _)| depends_on(&start.task, &references, part));
    for (part, hash) in host_parts {
        let hash =
            hash.ok_or_else(|| io::Error::other(format!("cannot determine the step's {part}")))?;
        cache_key.insert(part, hash.to_string());
    }
    Ok(cache_key)
}

/// Adds to a cache key the artifacts of earlier steps that are not on disk yet.
pub fn with_upstream_files(
    mut cache_key: CacheKey,
    upstream: &Tree,
    start: &StartTrial,
    base: &Path,
) -> io::Result<CacheKey> {
    let values: Vec<_> = start.scope.flatten().into_iter().collect();
    let context = InputContext::new("", &values);
    let mut references = InputReferences::of_task(&start.task, &context);
    let working_dir = start.task.environment.working_dir.as_deref().unwrap_or_default();
    // Scripts name files, too.
    references.visit_files((base, working_dir), &context, &mut |_, _| Ok(()))?;
    for (path, file) in upstream.files().filter(|(_, file)| file.is_available()) {
        if let Some(name) = references.would_visit(working_dir, &display_path(path)) {
            add_file(&mut cache_key, &name, file.hash, file.is_executable);
        }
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

/// The variables that identify a trial. Like others, they count only if a command names them.
fn trial_variables(start: &StartTrial) -> impl Iterator<Item = (String, Option<Digest>)> {
    let StartTrial { name, preceding_steps, .. } = start;
    let groups: [(&[&str], String); 6] = [
        (&["DAGMAR_RUN", "MAGNUS_RUN_ID", "RUNNABLE_RUN_ID"], name.run_id.to_string()),
        (&["DAGMAR_TAG", "MAGNUS_RUN_TAG", "RUNNABLE_RUN_TAG"], name.tag.to_string()),
        (&["DAGMAR_STEP"], name.path.to_string()),
        (&["DAGMAR_ITEM"], format!("{:?}", name.indices)),
        (&["DAGMAR_TRIAL", "DAGMAR_IDEMPOTENCY_KEY"], format!("{}/{}", name.run_id, name.path)),
        (&["DAGMAR_STATE", "DAGMAR_FAILURES"], format!("{preceding_steps:?}")),
    ];
    groups.into_iter().flat_map(|(names, text)| {
        let hash = Digest::of(text.as_bytes());
        names.iter().map(move |name| (format!("{VARIABLE_PREFIX}{name}"), Some(hash)))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;
    use crate::testing;

    #[test]
    fn links_and_empty_directories_of_an_artifact_belong_to_the_cache_key() {
        let directory = TempDir::new().unwrap();
        let link = |target| EntryKind::Link(Path::new(target).into());
        let keys = [link("v1"), link("v2"), EntryKind::EmptyDir].map(|kind| {
            let tree = Tree::new(vec![Entry { path: Path::new("model/latest").into(), kind }]);
            let (start, inputs) = (testing::start(1, "true"), [tree.unwrap()]);
            cache_key(&start, &inputs, directory.path(), BTreeMap::new()).unwrap()
        });
        assert_eq!(std::collections::BTreeSet::from(keys).len(), 3);
    }

    #[test]
    fn files_that_a_command_names_belong_to_its_cache_key() {
        let directory = TempDir::new().unwrap();
        let root = directory.path();
        fs::create_dir_all(root.join("data/.hidden")).unwrap();
        for name in ["a.txt", "b.txt", "data/c", "data/.hidden/d", "run.py", "other.py"] {
            fs::write(root.join(name), name).unwrap();
        }
        let files = |script: &str| {
            let cache_key =
                cache_key(&testing::start(1, script), &[], root, BTreeMap::new()).unwrap();
            let names = cache_key.keys().filter_map(|name| name.strip_prefix("file "));
            names.map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(files("sort a.txt>none.txt; cat ../x /none/x.txt"), ["a.txt"]);
        assert_eq!(files("tool --in=b.txt './data'"), ["b.txt", "data/c"]);
        assert_eq!(files("python run.py"), ["other.py", "run.py"]);
    }
}
