//! The commands that create a virtual environment and change its packages: uv's if it is
//! installed, and otherwise those of `venv` and pip.
//!
//! They run in a project, so Python gets `-I`: a `pip.py` there must not be taken for pip.

use std::path::{Path, PathBuf};
use std::process::Command;

use dagmar_types::graph::PythonEnvironment;

use crate::host::run_as;
use crate::python::virtual_environment::VIRTUAL_ENV;

/// The Python version of a task or a script that asks for none.
pub(crate) const ANY_VERSION: &str = "";

/// The installer of one environment.
pub struct Installer<'a> {
    environment: &'a Path,
    pub has_uv: bool,
    /// Replaces the usual cache of uv.
    pub(crate) uv_cache: Option<PathBuf>,
}

impl<'a> Installer<'a> {
    pub fn new(environment: &'a Path) -> Self {
        Installer {
            environment,
            has_uv: run_as::command("uv").arg("--version").output().is_ok(),
            uv_cache: None,
        }
    }

    /// The versions of Python that can stand in for a recorded one, the closest first.
    pub fn closest_versions(&self, recorded: &str) -> Vec<String> {
        let mut versions = Vec::new();
        // Only uv can look for a patch version.
        if self.has_uv {
            versions.push(recorded.to_owned());
        }
        versions.push(minor_version(recorded));
        // A forged version could name any program.
        versions.retain(|version| PythonEnvironment::is_version(version));
        versions
    }

    /// The command that creates the empty environment.
    pub fn venv(&self, version: &str) -> Command {
        let mut venv = match (self.has_uv, version) {
            (true, ANY_VERSION) => self.uv(&["venv", "--quiet"]),
            (true, version) => self.uv(&["venv", "--quiet", "--python", version]),
            (false, ANY_VERSION) => run_as::command("python3"),
            (false, version) => run_as::command(format!("python{version}")),
        };
        if !self.has_uv {
            venv.args(["-I", "-m", "venv", "--clear"]);
        }
        venv.arg(self.environment).env_remove(VIRTUAL_ENV);
        venv
    }

    /// The start of a command such as `pip install`.
    pub fn pip(&self, verb: &str) -> Command {
        let python = self.environment.join("bin/python");
        let mut pip;
        if self.has_uv {
            pip = self.uv(&["pip", verb, "--python"]);
            pip.arg(python);
        } else if self.environment.join("bin/pip").exists() {
            pip = run_as::command(python);
            pip.args(["-I", "-m", "pip", verb]);
        } else {
            pip = run_as::command("python3");
            pip.args(["-I", "-m", "pip", "--python"]);
            pip.arg(python).arg(verb);
        }
        pip.env("PIP_DISABLE_PIP_VERSION_CHECK", "1");
        pip
    }

    pub(crate) fn uv(&self, arguments: &[&str]) -> Command {
        let mut uv = run_as::command("uv");
        uv.args(arguments);
        if let Some(cache) = &self.uv_cache {
            uv.env("UV_CACHE_DIR", cache);
        }
        uv
    }
}

/// Returns `3.12` for `3.12.4`.
pub fn minor_version(version: &str) -> String {
    Vec::from_iter(version.split('.').take(2)).join(".")
}
