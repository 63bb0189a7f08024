//! Rebuilds the Python environments of a project, such as `.venv`, for a run with recorded code.
//!
//! Such a run gets a fresh directory instead of the working tree. Each environment is built at its
//! old path in that directory, so that `python: .venv`, `.venv/bin/dbt` and `. .venv/bin/activate`
//! work unchanged.
//!
//! The build starts from a copy of the working tree's environment if there is one, and otherwise
//! from an empty one. It then installs and removes packages until the environment is as recorded.
//! A package that cannot be installed does not stop the run, which may not need it.

mod archives;
mod copy;
mod installation;
mod plan;

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use dagmar_agent::executor::process::ExecutorConfig;
use dagmar_api::Notices;
use dagmar_environment::python::installer::Installer;
use dagmar_environment::python::virtual_environment::VIRTUAL_ENV;
use dagmar_environment::task::host_environment::project_environments::describe;
use dagmar_types::context::FreshDirectory;
use dagmar_types::error::{Error, escape_invisible, sanitize};
use dagmar_types::project_environment::{
    Activation, PackageOrigin, ProjectEnvironment, ProjectEnvironmentKind,
};

use self::archives::ProjectArchives;
use self::installation::Installation;
use self::plan::{PackageChanges, can_start_from};
use crate::directories::canonical;
use crate::embedded::set_variable;
use crate::fresh_directory::{prepare_path, steps_directory};
use crate::live_directory::LiveRun;

/// These links in the run's live directory lead to the environments that belong in `PATH` and in
/// `VIRTUAL_ENV`. They are on disk so that a resumed run finds them, too.
const PATH_LINK: &str = "python-in-path";
const VIRTUAL_ENV_LINK: &str = "python-virtual-env";

/// How many missing packages a run records.
const MISSING_MAX: usize = 100;

/// Builds the environments of a fresh directory, and records in `contents` what they lack.
pub(crate) fn rebuild(
    live: &LiveRun,
    contents: &mut FreshDirectory,
    notices: &Notices,
) -> Result<(), Error> {
    let project = canonical(&steps_directory(live))?;
    let working_tree = canonical(live.project())?;
    let mut missing = Vec::new();
    for (path, description) in &contents.python_environments {
        let build = Build {
            name: sanitize(path),
            target: prepare_path(&project, Path::new(path))?,
            in_working_tree: working_tree.join(path),
            project: &project,
            working_tree: &working_tree,
            live_dir: live.dir(),
            notices,
        };
        let recorded = serde_json::from_str(description).ok();
        let lacking = build
            .run(recorded)
            .map_err(|error| Error::storage("build", &build.target, &error))?;
        missing.extend(lacking);
    }

    missing.truncate(MISSING_MAX);
    contents.missing_packages = missing;
    Ok(())
}

/// Activates the rebuilt environments for all steps, if they were active in the original run.
pub(crate) fn activate(config: &mut ExecutorConfig, live_dir: &Path) {
    if let Ok(environment) = fs::read_link(live_dir.join(VIRTUAL_ENV_LINK)) {
        set_variable(config, VIRTUAL_ENV, environment.into());
    }
    if let Ok(environment) = fs::read_link(live_dir.join(PATH_LINK)) {
        let mut path = environment.join("bin").into_os_string();
        if let Some(inherited) = env::var_os("PATH") {
            path.push(":");
            path.push(inherited);
        }
        set_variable(config, "PATH", path);
    }
}

/// The build of one environment.
struct Build<'a> {
    /// The path in the project, for messages.
    name: String,
    /// The place of the environment in the fresh directory.
    target: PathBuf,
    in_working_tree: PathBuf,
    /// The fresh directory.
    project: &'a Path,
    working_tree: &'a Path,
    live_dir: &'a Path,
    notices: &'a Notices,
}

/// An environment that this machine already has.
struct Existing {
    directory: PathBuf,
    description: ProjectEnvironment,
}

impl Build<'_> {
    /// Builds the environment, and returns what it lacks.
    fn run(&self, recorded: Option<ProjectEnvironment>) -> io::Result<Vec<String>> {
        let existing = self.find_existing();
        let is_recorded = recorded.is_some();
        let current = existing.as_ref().map(|found| found.description.clone());
        let Some(wanted) = recorded.or(current) else {
            return Ok(self.give_up("the origins of its packages are unknown"));
        };
        self.clear_target()?;

        match existing {
            Some(existing) if self.is_used_in_place(&existing, &wanted) => {
                symlink(&existing.directory, &self.target)?;
            }
            _ if wanted.kind == ProjectEnvironmentKind::Conda => {
                return Ok(self.give_up("it is a conda environment"));
            }
            Some(existing) if can_start_from(&existing.description, &wanted) => {
                self.notices.info(format!("copying {}", self.name));
                self.copy(&existing)?;
            }
            _ => {
                self.notices.info(format!("creating {}", self.name));
                if let Err(error) = self.installation().create(&wanted) {
                    return Ok(self.give_up(&escape_invisible(&format!("the installer {error}"))));
                }
            }
        }
        if is_recorded && copy::is_self_contained(&self.target) {
            self.change_packages(&wanted);
        }

        self.record_activation(wanted.activation)?;
        let missing = wanted.packages_missing_in(&self.describe_target());
        let with_place = |package: &String| format!("{} in {}", sanitize(package), self.name);
        Ok(missing.iter().map(with_place).collect())
    }

    /// Looks behind a link that was restored with the project's files, and then in the working tree.
    fn find_existing(&self) -> Option<Existing> {
        let variables: Vec<_> = env::vars_os().collect();
        let restored_link = self.target.is_symlink().then_some(&self.target);
        let mut places = restored_link.into_iter().chain([&self.in_working_tree]);
        places.find_map(|place| {
            // The Python from which the environment was made may have been removed since.
            if !place.join("bin/python").exists() {
                return None;
            }
            // A directory cannot be copied into itself.
            let directory = place.canonicalize().ok()?;
            if self.target.starts_with(&directory) {
                return None;
            }
            Some(Existing {
                directory,
                description: describe(place, self.working_tree, &variables)?,
            })
        })
    }

    /// Removes the link or the directory that was restored with the project's files.
    fn clear_target(&self) -> io::Result<()> {
        match fs::symlink_metadata(&self.target) {
            Ok(found) if found.is_dir() => fs::remove_dir_all(&self.target),
            Ok(_) => fs::remove_file(&self.target),
            Err(_) => Ok(()),
        }
    }

    /// Whether steps get a link to an environment instead of a copy.
    fn is_used_in_place(&self, existing: &Existing, wanted: &ProjectEnvironment) -> bool {
        let found = &existing.description;
        // Conda writes the path of an environment into its binaries, so a copy would not work.
        if found.kind == ProjectEnvironmentKind::Conda {
            return wanted.kind == ProjectEnvironmentKind::Conda;
        }

        // If the project only has a link, the environment is installed software like any other.
        // It will do if it is unchanged, and cannot lead steps to the code in the working tree.
        let is_elsewhere = !existing.directory.starts_with(self.working_tree);
        let mut origins = found.packages.values().map(|package| &package.origin);
        let has_project_code =
            origins.any(|origin| matches!(origin, PackageOrigin::Project { .. }));
        is_elsewhere
            && !has_project_code
            && found.version == wanted.version
            && found.packages == wanted.packages
    }

    fn copy(&self, existing: &Existing) -> io::Result<()> {
        let environment = copy::Relocation {
            from: &existing.directory,
            to: &self.target,
        };
        let project = copy::Relocation {
            from: self.working_tree,
            to: self.project,
        };
        copy::copy_environment(environment, project)
    }

    fn change_packages(&self, wanted: &ProjectEnvironment) {
        let archives = ProjectArchives::find(self.project);
        let changes = PackageChanges::between(&self.describe_target(), wanted, &archives);
        if changes == PackageChanges::default() {
            return;
        }
        self.notices
            .info(format!("installing the recorded packages in {}", self.name));
        for failure in self.installation().apply(&changes) {
            self.notices.warn(format!("{}: {failure}", self.name));
        }
    }

    fn installation(&self) -> Installation<'_> {
        Installation {
            installer: Installer::new(&self.target),
            project: self.project,
        }
    }

    fn describe_target(&self) -> ProjectEnvironment {
        describe(&self.target, self.project, &[]).unwrap_or_default()
    }

    fn record_activation(&self, activation: Activation) -> io::Result<()> {
        for (is_active, name) in [
            (activation.path, PATH_LINK),
            (activation.virtual_env, VIRTUAL_ENV_LINK),
        ] {
            let link = self.live_dir.join(name);
            // Two paths of the project can lead to the same active environment.
            if is_active && !link.is_symlink() {
                symlink(&self.target, link)?;
            }
        }
        Ok(())
    }

    /// Warns that the environment cannot be rebuilt. Returns the list of what is missing, which
    /// then names the whole environment instead of single packages.
    fn give_up(&self, reason: &str) -> Vec<String> {
        let name = &self.name;
        self.notices.warn(format!(
            "cannot rebuild {name}: {reason}\n  create {name} in this project, and try again"
        ));
        vec![format!("the Python environment {name}")]
    }
}
