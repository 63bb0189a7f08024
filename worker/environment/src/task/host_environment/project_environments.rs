//! Finds and describes the Python environments inside a project, such as `.venv`.
//!
//! A command can start any of them, so all are recorded with a step that runs in place. Only files
//! are read: nothing in an environment is executed.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::project_environment::{
    Activation, CONFIG_FILE, ENVIRONMENTS_MAX, GitOrigin, InstalledPackage, PackageOrigin,
    ProjectEnvironment, ProjectEnvironmentKind,
};
use serde_json::Value as Json;

use super::Watched;
use crate::host::untrusted_files;
use crate::python::packages::{self, PACKAGES_MAX};
use crate::python::virtual_environment::VIRTUAL_ENV;

const CONDA_DIR: &str = "conda-meta";
const FILE_BYTES_MAX: u64 = 64 << 10;
/// How many subdirectories of one directory are examined.
const SUBDIRECTORIES_MAX: usize = 1_000;
/// The installers that write `direct_url.json` for every package that is not from an index
/// (PEP 610). Only for them does the absence of that file say where a package came from.
const DIRECT_URL_INSTALLERS: [&str; 4] = ["pip", "uv", "poetry", "pdm"];

/// The places in which a step may find an environment.
pub(super) struct SearchedPlaces<'a> {
    pub(crate) project: &'a Path,
    pub(crate) working_dir: PathBuf,
    /// The interpreter of the step, which may be anywhere in the project.
    pub(crate) program: Option<PathBuf>,
    pub(crate) inherited: &'a [(OsString, OsString)],
}

impl SearchedPlaces<'_> {
    /// The environments by their paths in the project.
    pub fn describe(&self, watched: &mut Watched) -> SortedMap<String, ProjectEnvironment> {
        let mut found = SortedMap::new();
        for directory in self.candidates() {
            if found.len() == ENVIRONMENTS_MAX || !is_environment(&directory) {
                continue;
            }
            let Some(path) = path_in_project(&directory, self.project) else {
                continue;
            };
            if path.is_empty() || found.contains_key(&path) {
                continue;
            }

            for site_dir in packages::site_dirs(&directory) {
                watched.add(&site_dir);
            }
            if let Some(environment) = describe(&directory, self.project, self.inherited) {
                found.insert(path, environment);
            }
        }
        found
    }

    /// The directories that may be environments, the likeliest first.
    fn candidates(&self) -> Vec<PathBuf> {
        let mut candidates = Vec::new();
        if let Some(program) = &self.program {
            candidates.extend(program.ancestors().nth(2).map(Path::to_owned));
        }
        for parent in self.working_dir.ancestors() {
            if parent.starts_with(self.project) {
                candidates.extend(subdirectories(parent).into_iter().take(SUBDIRECTORIES_MAX));
            }
        }
        candidates
    }
}

/// The entries of a directory that are directories or links.
fn subdirectories(parent: &Path) -> SortedSet<PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_file()))
        .map(|entry| entry.path())
        .collect()
}

fn is_environment(directory: &Path) -> bool {
    directory.join(CONFIG_FILE).is_file() || directory.join(CONDA_DIR).is_dir()
}

/// Makes a path relative to the project. Its last component may be a link that leads elsewhere.
fn path_in_project(path: &Path, project: &Path) -> Option<String> {
    let project = project.canonicalize().ok()?;
    if path.canonicalize().is_ok_and(|path| path == project) {
        return Some(String::new());
    }
    let resolved = path.parent()?.canonicalize().ok()?.join(path.file_name()?);
    Some(resolved.strip_prefix(project).ok()?.to_str()?.to_owned())
}

/// Describes the environment in `directory`, for steps that inherit these variables. None if the
/// directory holds no environment.
pub fn describe(
    directory: &Path,
    project: &Path,
    inherited: &[(OsString, OsString)],
) -> Option<ProjectEnvironment> {
    let mut environment = match read_text(&directory.join(CONFIG_FILE)) {
        Some(config) => parse_config(&config),
        None => describe_conda(directory)?,
    };
    environment.activation = activation(directory, inherited);

    let site_dirs = packages::site_dirs(directory);
    let entries = site_dirs.iter().flat_map(|dir| packages::entries(dir));
    let packages = entries.filter_map(|entry| read_package(&entry, project));
    environment.packages = packages.take(PACKAGES_MAX).collect();
    Some(environment)
}

fn parse_config(config: &str) -> ProjectEnvironment {
    let mut environment = ProjectEnvironment::default();
    for (key, value) in config.lines().filter_map(|line| line.split_once('=')) {
        match (key.trim(), value.trim()) {
            // virtualenv writes a version such as `3.12.4.final.0`.
            ("version" | "version_info", version) => {
                environment.version = Vec::from_iter(version.split('.').take(3)).join(".");
            }
            ("include-system-site-packages", "true") => {
                environment.kind = ProjectEnvironmentKind::VenvWithSystemPackages;
            }
            _ => {}
        }
    }
    environment
}

/// Conda has a file for each of its packages, such as `python-3.12.4-h5148396_1.json`.
fn describe_conda(directory: &Path) -> Option<ProjectEnvironment> {
    let files = packages::entries(&directory.join(CONDA_DIR));
    let version = files.iter().find_map(|file| {
        let name = file.file_name()?.to_str()?;
        match name.split('-').collect::<Vec<_>>()[..] {
            ["python", version, _build] => Some(version.to_owned()),
            _ => None,
        }
    })?;
    Some(ProjectEnvironment {
        version,
        kind: ProjectEnvironmentKind::Conda,
        ..ProjectEnvironment::default()
    })
}

fn activation(directory: &Path, inherited: &[(OsString, OsString)]) -> Activation {
    let variable = |name: &str| {
        let (_, value) = inherited.iter().find(|(other, _)| other == name)?;
        Some(value)
    };
    let Ok(directory) = directory.canonicalize() else {
        return Activation::default();
    };
    let is_this = |path: &Path| path.canonicalize().is_ok_and(|path| path == directory);

    let mut search_path = variable("PATH").into_iter().flat_map(std::env::split_paths);
    let first_bin = search_path.find(|bin| bin.join("python3").exists());
    Activation {
        path: first_bin.is_some_and(|bin| is_this(&bin.join(".."))),
        virtual_env: variable(VIRTUAL_ENV).is_some_and(|path| is_this(Path::new(path))),
    }
}

/// The name and the description of a package, if this entry of `site-packages` is its metadata.
fn read_package(entry: &Path, project: &Path) -> Option<(String, InstalledPackage)> {
    if entry.extension()? == "egg-link" {
        return read_egg_link(entry, project);
    }
    let (name, version) = packages::read_entry(entry)?;
    let origin = origin_of(entry, project).unwrap_or(PackageOrigin::Other);
    Some((name, InstalledPackage { version, origin }))
}

/// `setup.py develop` leaves a file with two lines: the directory that has the metadata, and the
/// way from there to `setup.py`.
fn read_egg_link(file: &Path, project: &Path) -> Option<(String, InstalledPackage)> {
    let text = read_text(file)?;
    let mut lines = text.lines();
    let sources = PathBuf::from(lines.next()?);
    let package = sources.join(lines.next().unwrap_or_default());

    let (name, version) = packages::installed(&[sources]).pop_first()?;
    let origin = match path_in_project(&package.canonicalize().ok()?, project) {
        Some(path) => PackageOrigin::Project {
            path,
            editable: true,
        },
        None => PackageOrigin::Other,
    };
    Some((name, InstalledPackage { version, origin }))
}

/// None unless the metadata proves an origin from which the package can be installed again.
fn origin_of(metadata: &Path, project: &Path) -> Option<PackageOrigin> {
    // The older format, `egg-info`, never says where a package came from.
    if metadata.extension()? != "dist-info" {
        return None;
    }
    let installer = read_text(&metadata.join("INSTALLER"))?.to_lowercase();
    if !DIRECT_URL_INSTALLERS.contains(&installer.split_whitespace().next()?) {
        return None;
    }
    let file = metadata.join("direct_url.json");
    if !file.try_exists().ok()? {
        return (!is_from_local_archive(metadata)).then_some(PackageOrigin::Index);
    }
    direct_origin(&serde_json::from_str(&read_text(&file)?).ok()?, project)
}

/// A package from `--find-links DIR` has no direct URL. But uv notes the modification time of an
/// archive that it has taken from this machine. pip leaves no such sign.
fn is_from_local_archive(metadata: &Path) -> bool {
    let text = read_text(&metadata.join("uv_cache.json")).unwrap_or_default();
    serde_json::from_str::<Json>(&text).is_ok_and(|notes| !notes["timestamp"].is_null())
}

fn direct_origin(direct_url: &Json, project: &Path) -> Option<PackageOrigin> {
    let url = direct_url["url"].as_str()?;
    let subdirectory = direct_url["subdirectory"].as_str().unwrap_or_default();
    if let Some(vcs) = direct_url.get("vcs_info") {
        let git = GitOrigin {
            url: url.to_owned(),
            commit: vcs["commit_id"].as_str()?.to_owned(),
            subdirectory: subdirectory.to_owned(),
        };
        let is_usable = vcs["vcs"] == "git" && git.is_valid();
        return is_usable.then_some(PackageOrigin::Git(git));
    }

    // Other URLs are not recorded, because any part of them can be a token.
    let location = percent_encoding::percent_decode_str(url.strip_prefix("file://")?);
    let location = Path::new(&*location.decode_utf8().ok()?).join(subdirectory);
    Some(PackageOrigin::Project {
        path: path_in_project(&location, project)?,
        editable: direct_url["dir_info"]["editable"] == true,
    })
}

fn read_text(file: &Path) -> Option<String> {
    String::from_utf8(untrusted_files::read(file, FILE_BYTES_MAX).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The origin of a package with these metadata. `PROJECT` stands for the project's directory.
    fn origin(entry: &str, installer: &str, direct_url: Option<&str>) -> Json {
        let project = tempfile::TempDir::new().unwrap();
        let environment = project.path().join(".venv");
        let metadata = environment.join("lib/python3.12/site-packages").join(entry);
        fs::create_dir_all(&metadata).unwrap();
        fs::write(
            environment.join(CONFIG_FILE),
            "version_info = 3.12.4.final.0",
        )
        .unwrap();
        fs::write(metadata.join("INSTALLER"), installer).unwrap();
        if let Some(text) = direct_url {
            let text = text.replace("PROJECT", project.path().to_str().unwrap());
            fs::write(metadata.join("direct_url.json"), text).unwrap();
        }

        let described = describe(&environment, project.path(), &[]).unwrap();
        assert_eq!(described.version, "3.12.4");
        json!(described.packages["a"].origin)
    }

    #[test]
    fn a_package_is_from_an_index_only_if_its_installer_would_have_said_otherwise() {
        assert_eq!(origin("a-1.dist-info", "pip\n", None), "index");
        assert_eq!(origin("a-1.dist-info", "Poetry 2.1", None), "index");
        assert_eq!(origin("a-1.dist-info", "conda", None), "other");
        assert_eq!(origin("a-1.dist-info", "", None), "other");
        assert_eq!(origin("a-1.egg-info", "pip", None), "other");
    }

    #[test]
    fn a_direct_url_is_recorded_only_for_the_project_and_for_git() {
        let of = |text: &str| origin("a-1.dist-info", "uv", Some(text));
        assert_eq!(
            of(r#"{"url": "file://PROJECT", "dir_info": {"editable": true}}"#),
            json!({ "project": { "path": "", "editable": true } })
        );
        assert_eq!(
            of(r#"{"url": "file://PROJECT/my%20lib", "dir_info": {}}"#),
            json!({ "project": { "path": "my lib", "editable": false } })
        );
        assert_eq!(of(r#"{"url": "file:///elsewhere"}"#), "other");
        assert_eq!(of(r#"{"url": "https://host/token/a.whl"}"#), "other");
        assert_eq!(of("damaged"), "other");

        let of_vcs = |vcs: &str, url: &str| {
            let vcs_info = json!({ "vcs": vcs, "commit_id": "a".repeat(40) });
            of(&json!({ "url": url, "vcs_info": vcs_info }).to_string())
        };
        assert_eq!(of_vcs("git", "https://h/a")["git"]["url"], "https://h/a");
        assert_eq!(of_vcs("git", "https://token@h/a"), "other");
        assert_eq!(of_vcs("hg", "https://h/a"), "other");
    }
}
