//! Installs the Python and the packages that a run has recorded, as far as they are available.
//!
//! Dependencies are never resolved. The record lists every package, and an installer would look for
//! a missing dependency in an index, even if the original had a private package of that name.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dagmar_daemon::subprocess::{self, SubprocessError};
use dagmar_environment::python::installer::Installer;
use dagmar_environment::python::virtual_environment::VIRTUAL_ENV;
use dagmar_types::error::escape_invisible;
use dagmar_types::project_environment::{ProjectEnvironment, ProjectEnvironmentKind};

use super::plan::PackageChanges;

const TIMEOUT: Duration = Duration::from_secs(3_600);
/// After this many packages have failed, the index is probably out of reach.
const FAILURES_MAX: usize = 5;
/// How much of the end of an installer's error is shown.
const ERROR_LINES_MAX: usize = 6;

pub(super) struct Installation<'a> {
    pub(crate) installer: Installer<'a>,
    pub(crate) project: &'a Path,
}

impl Installation<'_> {
    /// Creates an empty environment with the Python that is closest to the recorded one.
    pub fn create(&self, wanted: &ProjectEnvironment) -> Result<(), SubprocessError> {
        let create_with = |version: &str| {
            let mut venv = self.installer.venv(version);
            if wanted.kind == ProjectEnvironmentKind::VenvWithSystemPackages {
                venv.arg("--system-site-packages");
            }
            self.run(&mut venv)
        };
        for close in self.installer.closest_versions(&wanted.version) {
            if create_with(&close).is_ok() {
                return Ok(());
            }
        }
        create_with("3")
    }

    /// Makes as many of the changes as possible, and returns a message for each failure.
    pub fn apply(&self, changes: &PackageChanges) -> Vec<String> {
        let mut failures = Vec::new();
        // Remove first, because an unwanted package can have the same files as a wanted one. pip
        // stays if it is needed as the installer.
        let mut unwanted = changes.remove.clone();
        unwanted.retain(|name| self.installer.has_uv || name != "pip");
        if !unwanted.is_empty()
            && let Err(error) = self.run(self.pip("uninstall").args(&unwanted))
        {
            failures.push(describe_failure("remove", &unwanted, &error));
        }
        self.install(&changes.install, &mut failures);
        // uv refuses a repeated `--no-index`, so each of these gets its own command.
        for package in changes.install_from_archives.chunks(1) {
            self.install(package, &mut failures);
        }
        failures
    }

    /// Installs packages, each given by its arguments. pip and uv install nothing if one package
    /// fails, so the list is bisected after a failure.
    fn install(&self, packages: &[Vec<String>], failures: &mut Vec<String>) {
        if packages.is_empty() || failures.len() >= FAILURES_MAX {
            return;
        }
        let mut install = self.pip("install");
        install.args(["--no-deps", "--force-reinstall"]);
        let Err(error) = self.run(install.args(packages.concat())) else {
            return;
        };

        if let [package] = packages {
            failures.push(describe_failure("install", package, &error));
        } else {
            let (first, second) = packages.split_at(packages.len() / 2);
            self.install(first, failures);
            self.install(second, failures);
        }
    }

    fn pip(&self, verb: &str) -> Command {
        let mut pip = self.installer.pip(verb);
        pip.arg("--quiet").env("PIP_YES", "1");
        pip
    }

    /// The command stays in our process group, so that Ctrl-C ends it, too.
    fn run(&self, command: &mut Command) -> Result<(), SubprocessError> {
        command.current_dir(self.project).env_remove(VIRTUAL_ENV);
        subprocess::run(command, b"", TIMEOUT)?;
        Ok(())
    }
}

fn describe_failure(verb: &str, arguments: &[String], error: &SubprocessError) -> String {
    let reason = match error {
        SubprocessError::Failed(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        other => format!("the installer {other}"),
    };
    let skipped = reason.lines().count().saturating_sub(ERROR_LINES_MAX);
    let mut lines = vec![format!(
        "cannot {verb} {}",
        escape_invisible(&arguments.join(" "))
    )];
    lines.extend(reason.lines().skip(skipped).map(escape_invisible));
    lines.join("\n  ")
}
