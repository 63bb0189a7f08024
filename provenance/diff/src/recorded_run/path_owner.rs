//! Attributes a traced path to the project, a Python package, Python itself or the system.
//!
//! One `import numpy` puts hundreds of files into a trace. Diff and lineage use this module to
//! report them as one package. It looks only at the path, such as
//! `…/site-packages/numpy/version.py`; traces record project files by relative paths.

use std::path::{Path, PathBuf};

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
pub enum PathOwner {
    /// A module of an installed Python package. `inner` is its path below `site-packages`, which is
    /// the same in every environment.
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
        if let Some(inner) = below_package_dir(path) {
            return match inner.iter().next().map(|name| name.to_string_lossy()) {
                // Python reads these whenever it starts.
                Some(top) if top.ends_with(".pth") => PathOwner::Python,
                // Metadata is in `NAME.dist-info` or `NAME.egg-info`.
                Some(top) if top.ends_with("-info") => PathOwner::PackageIndex,
                Some(top) => PathOwner::Package {
                    name: package_of_module(&top),
                    inner: inner.to_owned(),
                },
                None => PathOwner::PackageIndex,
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

/// The rest of a path after the first of the `PACKAGE_DIRS` in it.
fn below_package_dir(path: &Path) -> Option<&Path> {
    let mut names = path.iter();
    while let Some(name) = names.next() {
        if PACKAGE_DIRS.iter().any(|dir| name == *dir) {
            return Some(names.as_path());
        }
    }
    None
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
pub fn installed_version(entry: &str) -> Option<(String, String)> {
    let (name, version) = entry.strip_suffix(".dist-info")?.rsplit_once('-')?;
    Some((normalize_package_name(name), version.to_owned()))
}

fn normalize_package_name(name: &str) -> String {
    name.trim_start_matches('_')
        .to_lowercase()
        .replace(['_', '.'], "-")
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
