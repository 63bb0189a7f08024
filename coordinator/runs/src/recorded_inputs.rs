//! What the records say about the inputs of a step. `diff` and lineage both read them this way.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, SecretSource, StepArgument};
use dagmar_common::ids::Digest;
use dagmar_common::output::OutputKind;
use dagmar_common::record::artifacts::is_unavailable;
use dagmar_common::record::{CodeIdentity, NodeRecord, RunRecord};
use dagmar_common::value::Value;
use dagmar_storage::credential_files::has_credential_name;

const PACKAGE_DIRS: [&str; 2] = ["site-packages", "dist-packages"];
const SYSTEM_DIRS: [&str; 8] = [
    "/usr",
    "/lib",
    "/lib32",
    "/lib64",
    "/bin",
    "/sbin",
    "/etc",
    "/nix/store",
];

/// Well-known modules whose packages have another name.
const PACKAGES_OF_MODULES: [(&str, &str); 8] = [
    ("attr", "attrs"),
    ("bs4", "beautifulsoup4"),
    ("cv2", "opencv-python"),
    ("dateutil", "python-dateutil"),
    ("pil", "pillow"),
    ("skimage", "scikit-image"),
    ("sklearn", "scikit-learn"),
    ("yaml", "pyyaml"),
];

/// What a traced path belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PathOwner {
    /// A module of an installed Python package. `inner` is the same in every environment.
    Package {
        name: String,
        inner: PathBuf,
    },
    /// A directory of installed packages, or the metadata in it.
    PackageIndex,
    /// The Python interpreter, its standard library or its virtual environment.
    Python,
    System,
    Project,
    External,
}

impl PathOwner {
    pub fn of(path: &Path) -> PathOwner {
        let mut names = path.iter();
        if names.any(|name| PACKAGE_DIRS.iter().any(|dir| name == *dir)) {
            let inner = names.as_path().to_owned();
            return match names.next().map(|name| name.to_string_lossy()) {
                // Python reads these whenever it starts.
                Some(top) if top.ends_with(".pth") => PathOwner::Python,
                Some(top) if !top.ends_with("-info") => PathOwner::Package {
                    name: package_of_module(&top),
                    inner,
                },
                _ => PathOwner::PackageIndex,
            };
        }

        if is_part_of_python(path) {
            PathOwner::Python
        } else if path.is_relative() {
            PathOwner::Project
        } else if SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir)) {
            PathOwner::System
        } else {
            PathOwner::External
        }
    }
}

fn is_part_of_python(path: &Path) -> bool {
    let is_python = |name: &str| {
        let rest = name
            .strip_prefix("lib")
            .unwrap_or(name)
            .strip_prefix("python");
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('3'))
    };

    let names: Vec<&str> = path.iter().filter_map(|name| name.to_str()).collect();
    let is_installed = |pair: &[&str]| match pair {
        ["bin", name] => is_python(name),
        // A project may well have its own `lib/python`.
        ["lib" | "lib64", name] => is_python(name) && *name != "python",
        _ => false,
    };

    names.windows(2).any(is_installed)
        || names
            .last()
            .is_some_and(|name| *name == "pyvenv.cfg" || name.starts_with("libpython3"))
}

/// `numpy.libs` and `six.py` belong to `numpy` and `six`.
fn package_of_module(entry: &str) -> String {
    let name = normalize_package_name(entry.split('.').next().unwrap_or(entry));
    let known = PACKAGES_OF_MODULES
        .iter()
        .find(|(module, _)| *module == name);
    known.map_or(name, |(_, package)| (*package).to_owned())
}

/// The name and the version in an entry such as `scikit_learn-1.5.0.dist-info`.
pub(crate) fn installed_version(entry: &str) -> Option<(String, String)> {
    let (name, version) = entry.strip_suffix(".dist-info")?.rsplit_once('-')?;
    Some((normalize_package_name(name), version.to_owned()))
}

fn normalize_package_name(name: &str) -> String {
    name.trim_start_matches('_')
        .to_lowercase()
        .replace(['_', '.'], "-")
}

/// Recognizes credential files: well-known ones, and those from which pipelines take secrets.
pub(crate) struct CredentialPaths(Vec<PathBuf>);

impl CredentialPaths {
    pub fn of<'a>(graphs: impl IntoIterator<Item = &'a Graph>) -> Self {
        let tasks = graphs.into_iter().flat_map(|graph| &graph.tasks);
        let paths = tasks.filter_map(|task| match &task.secrets.source {
            SecretSource::Dotenv { file: path } | SecretSource::Files { folder: path } => {
                Some(path.trim_start_matches("./")).filter(|path| !path.is_empty())
            }
            _ => None,
        });
        let mut paths: Vec<PathBuf> = paths.map(PathBuf::from).collect();
        paths.dedup();
        CredentialPaths(paths)
    }

    pub fn contains(&self, path: &Path) -> bool {
        has_credential_name(path) || self.0.iter().any(|source| path.starts_with(source))
    }
}

/// None for a blob that is missing or forged, as after an import without files.
pub(crate) fn if_available<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if is_unavailable(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// The project as a step saw it; without a step, as the last generation did.
pub(crate) fn snapshot(record: &RunRecord, step: Option<&NodeRecord>) -> Option<Digest> {
    let context = &record.context;
    let own = step.and_then(|step| step.code_snapshot(context, None));
    own.or(context.snapshot())
}

/// The commit at which a step ran.
pub(crate) fn commit<'r>(
    record: &'r RunRecord,
    step: Option<&NodeRecord>,
) -> Option<&'r CodeIdentity> {
    let started = step
        .and_then(|step| step.attempts.last())
        .map(|last| last.started_at);
    let all = &record.context.code_identities;
    let current = all
        .iter()
        .rfind(|code| started.is_none_or(|at| code.since <= at));
    current
        .or(all.first())
        .filter(|code| !code.identifier.is_empty())
}

/// A parameter that a step was given.
pub(crate) struct GivenValue {
    /// Its name outside the step, which `with` may have changed.
    pub source: Arc<str>,
    pub value: Value,
}

/// The parameters of a step's last attempt, without the literals in `with`, which are part of its
/// definition, and without the item of a map.
pub(crate) fn given_values(
    graph: &Graph,
    record: &RunRecord,
    step: &NodeRecord,
) -> BTreeMap<Arc<str>, GivenValue> {
    let task = graph.task_at(&step.path);
    let sees_all = task.is_none_or(|task| task.arguments.is_none());
    let initial: &[(Arc<str>, Value)] = if sees_all {
        &record.initial_parameters
    } else {
        &[]
    };
    let recorded = step
        .attempts
        .last()
        .into_iter()
        .flat_map(|attempt| &attempt.parameters);
    let mut given = BTreeMap::new();
    for (name, value) in initial.iter().chain(recorded) {
        if !OutputKind::Parameter.matches(name) {
            continue;
        }
        let source = match task.and_then(|task| task.argument(name)) {
            Some(StepArgument::Value { .. }) => continue,
            Some(StepArgument::Parameter { from, .. }) => from.as_str().into(),
            None => name.clone(),
        };
        let value = value.clone();
        given.insert(name.clone(), GivenValue { source, value });
    }
    given
}

pub(crate) fn initial_value<'r>(record: &'r RunRecord, name: &str) -> Option<&'r Value> {
    record
        .initial_parameters
        .iter()
        .find(|(key, _)| **key == *name)
        .map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_attributed_to_their_owners() {
        let package = |name: &str, inner: &str| PathOwner::Package {
            name: name.into(),
            inner: inner.into(),
        };
        for (path, owner) in [
            (
                ".venv/lib/python3.12/site-packages/six.py",
                package("six", "six.py"),
            ),
            (
                "/usr/lib/python3/dist-packages/sklearn/a.py",
                package("scikit-learn", "sklearn/a.py"),
            ),
            (
                "/e/site-packages/numpy.libs/x.so",
                package("numpy", "numpy.libs/x.so"),
            ),
            (
                "/e/site-packages/six-1.0.dist-info/METADATA",
                PathOwner::PackageIndex,
            ),
            ("/e/site-packages/my.pth", PathOwner::Python),
            ("/e/site-packages", PathOwner::PackageIndex),
            ("/usr/lib/python3.12/os.py", PathOwner::Python),
            (".venv/bin/python", PathOwner::Python),
            ("/usr/bin/sort", PathOwner::System),
            ("lib/python/steps.py", PathOwner::Project),
            ("/data/python3/orders.csv", PathOwner::External),
        ] {
            assert_eq!(PathOwner::of(Path::new(path)), owner, "{path}");
        }
    }
}
