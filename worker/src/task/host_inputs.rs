//! Salted hashes of a task's inputs from its host: variables, secrets and packages.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dagmar_common::graph::{Secrets, Task};
use dagmar_common::ids::Digest;
use dagmar_storage::{
    PACKAGE_PREFIX, PYTHON_PREFIX, SECRET_PREFIX, VARIABLE_PREFIX, python_interpreter,
};

use super::secret_cache::SecretCache;
use super::{packages, secrets};
use crate::run_as;

/// Variables that differ between shells and are irrelevant to steps.
const VOLATILE: &[&str] = &["OLDPWD", "SHLVL", "_"];

/// The hashes for these tasks, such as `variable STAGE`; None means an unknown secret.
/// The salt keeps anybody from guessing a secret from its hash.
pub fn hashes<'t>(
    tasks: impl IntoIterator<Item = &'t Task>,
    environment: &[(OsString, OsString)],
    root: &Path,
    secret_cache: &SecretCache,
    salt: &[u8],
) -> BTreeMap<String, Option<Digest>> {
    let salted = |text: &[u8]| Digest::of(&[salt, text].concat());
    let variables = environment.iter().filter_map(|(name, value)| {
        let name = name.to_str().filter(|name| !VOLATILE.contains(name))?;
        Some((format!("{VARIABLE_PREFIX}{name}"), Some(salted(value.as_bytes()))))
    });
    let mut hashes: BTreeMap<_, _> = variables.collect();
    let mut seen = BTreeSet::new();
    for task in tasks {
        for name in task.secrets.exposed() {
            let source = task.secrets.source.clone();
            let secrets = Secrets { names: vec![name.clone()], source, ..Secrets::default() };
            let single = Task { secrets, ..Task::default() };
            let hash = secrets::look_up(&single, environment, secret_cache, [root; 2]).ok();
            let hash = hash.and_then(|seen| Some(salted(&seen.variables.first()?.1)));
            hashes.insert(format!("{SECRET_PREFIX}{name}"), hash);
        }
        let Some(python) = python_interpreter(task).filter(|python| seen.insert(*python)) else {
            continue;
        };
        let dir = root.join(python);
        let from_dir = || {
            dir.is_dir()
                .then(|| packages::fingerprint_by_mtime(&packages::site_packages_dirs(&dir)))
        };
        let packages = run_as::impersonate(from_dir).unwrap_or_else(|| {
            let (version, packages) =
                packages::of_interpreter(python, environment).unwrap_or_default();
            hashes.insert(format!("{PYTHON_PREFIX}{python}"), Some(Digest::of(version.as_bytes())));
            packages
        });
        let packages = packages.into_iter();
        hashes.extend(
            packages
                .map(|(name, hash)| (format!("{PACKAGE_PREFIX}{name} of {python}"), Some(hash))),
        );
    }
    hashes
}
