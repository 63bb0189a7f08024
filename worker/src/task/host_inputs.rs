//! Salted hashes of a task's inputs from its host: variables, secrets and packages.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dagmar_common::graph::{Secrets, Task};
use dagmar_common::ids::Digest;
use dagmar_storage::{PACKAGE, PYTHON, SECRET, VARIABLE, interpreter};

use super::secret_cache::SecretCache;
use super::{packages, secrets};
use crate::run_as;

/// Variables that differ between shells and are irrelevant to steps.
const VOLATILE: &[&str] = &["OLDPWD", "SHLVL", "_"];

/// The facts for these tasks, such as `variable STAGE`; None means an unknown secret.
/// The salt keeps anybody from guessing a secret from its hash.
pub fn facts<'t>(
    tasks: impl IntoIterator<Item = &'t Task>,
    environment: &[(OsString, OsString)],
    (root, secret_cache): (&Path, &SecretCache),
    salt: &[u8],
) -> BTreeMap<String, Option<Digest>> {
    let salted = |text: &[u8]| Digest::of(&[salt, text].concat());
    let variables = environment.iter().filter_map(|(name, value)| {
        let name = name.to_str().filter(|name| !VOLATILE.contains(name))?;
        Some((format!("{VARIABLE}{name}"), Some(salted(value.as_bytes()))))
    });
    let mut facts: BTreeMap<_, _> = variables.collect();
    let mut known = BTreeSet::new();
    for task in tasks {
        for name in task.secrets.given() {
            let source = task.secrets.source.clone();
            let secrets = Secrets { names: vec![name.clone()], source, ..Secrets::default() };
            let alone = Task { secrets, ..Task::default() };
            let found = secrets::look_up(&alone, environment, secret_cache, [root; 2]).ok();
            let found = found.and_then(|known| Some(salted(&known.variables.first()?.1)));
            facts.insert(format!("{SECRET}{name}"), found);
        }
        let Some(of) = interpreter(task).filter(|of| known.insert(*of)) else { continue };
        let folder = root.join(of);
        let in_folder =
            || folder.is_dir().then(|| packages::by_time(&packages::folders_of(&folder)));
        let packages = run_as::impersonate(in_folder).unwrap_or_else(|| {
            let (version, packages) = packages::of_interpreter(of, environment).unwrap_or_default();
            facts.insert(format!("{PYTHON}{of}"), Some(Digest::of(version.as_bytes())));
            packages
        });
        let packages = packages.into_iter();
        facts.extend(packages.map(|(name, hash)| (format!("{PACKAGE}{name} of {of}"), Some(hash))));
    }
    facts
}
