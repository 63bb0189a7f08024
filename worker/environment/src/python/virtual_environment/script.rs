//! The environment that the header of a script describes (PEP 723).

use std::io;
use std::path::{Path, PathBuf};

use dagmar_storage::files::if_exists;
use dagmar_storage::package_files::script_lock;
use dagmar_types::script_metadata;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::local::LocalPackage;
use super::read_text;
use super::requirements::Requirements;

/// Steps get this package from their worker, so only its dependency below is installed.
pub const SDK_PACKAGE: &str = "dagmar";
const SDK_REQUIREMENT: &str = "cloudpickle>=3";

/// What the builder needs to know about a script.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Script {
    pub(crate) path: PathBuf,
    /// Such as `>=3.11`; empty for any version.
    pub(crate) requires_python: String,
    pub(crate) dependencies: Vec<String>,
    /// Whether `uv lock --script` has written a lockfile beside it.
    pub(crate) is_locked: bool,
    has_uv_settings: bool,
    /// The packages under `tool.uv.sources` that have a path.
    sources: Vec<PathBuf>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Header {
    requires_python: String,
    dependencies: Vec<String>,
    tool: Tools,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Tools {
    uv: UvSettings,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct UvSettings {
    sources: Table,
    #[serde(flatten)]
    others: Table,
}

impl Script {
    /// Reads the header and the lockfile of a script. Its code does not affect the environment.
    pub fn read_requirements(path: &Path, base: &Path) -> io::Result<Requirements> {
        let metadata = script_metadata::extract(&read_text(path)?)
            .ok_or_else(|| io::Error::other("it has no `# /// script` header"))?;
        let mut header: Header = toml::from_str(&metadata).map_err(io::Error::other)?;
        let lock = if_exists(read_text(&script_lock(path)))?;

        for dependency in &mut header.dependencies {
            if is_sdk(dependency) {
                SDK_REQUIREMENT.clone_into(dependency);
            }
        }
        let mut uv = header.tool.uv;
        uv.sources.remove(SDK_PACKAGE);
        let sources = uv.sources.values().flat_map(source_paths);

        let script = Script {
            path: path.to_owned(),
            requires_python: header.requires_python,
            dependencies: header.dependencies,
            is_locked: lock.is_some(),
            has_uv_settings: !uv.sources.is_empty() || !uv.others.is_empty(),
            sources: sources.map(|source| path.with_file_name(source)).collect(),
        };
        Ok(Requirements {
            content: metadata + lock.as_deref().unwrap_or_default(),
            local: script.local_packages(base),
            script: Some(script),
            ..Requirements::default()
        })
    }

    /// Whether the list of dependencies alone would give other packages than `uv run` does.
    pub fn needs_uv(&self) -> bool {
        self.is_locked || self.has_uv_settings
    }

    /// The packages that have a path. The environment gets copies of them.
    fn local_packages(&self, base: &Path) -> Vec<LocalPackage> {
        let mut packages = Vec::new();
        for dependency in &self.dependencies {
            packages.extend(LocalPackage::from_requirement(dependency, base, None));
        }
        for path in self.sources.iter().filter(|path| path.exists()).cloned() {
            packages.push(LocalPackage { path, link: None });
        }
        packages
    }
}

/// A package has one source, or a list of them for different platforms.
fn source_paths(source: &Value) -> Vec<&str> {
    match source {
        Value::Array(sources) => sources.iter().flat_map(source_paths).collect(),
        _ => Vec::from_iter(source.get("path").and_then(Value::as_str)),
    }
}

fn is_sdk(requirement: &str) -> bool {
    let ends_name = |character: char| !character.is_alphanumeric() && !"-_.".contains(character);
    let name = requirement.trim_start().split(ends_name).next();
    name.is_some_and(|name| name.eq_ignore_ascii_case(SDK_PACKAGE))
}
