//! The software with which a step ran: its operating system, and its Python with all packages.
//!
//! An environment is stored as a blob with its JSON, and the metadata of each step names that blob.

use serde_json::{Value as Json, json};

use crate::collections::SortedMap;
use crate::graph::PythonPin;
use crate::ids::Digest;
use crate::project_environment::ProjectEnvironment;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostEnvironment {
    /// Such as `Debian GNU/Linux 12 (bookworm)`.
    pub os: String,
    /// Such as `x86_64`.
    pub architecture: String,
    /// None if the step had no interpreter.
    pub python: Option<PythonInstallation>,
    /// The Python environments that the step could use in its project, by paths such as `.venv`.
    pub project_environments: SortedMap<String, ProjectEnvironment>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PythonInstallation {
    /// Such as `3.12.4`.
    pub version: String,
    /// Versions by normalized name.
    pub packages: SortedMap<String, String>,
    /// Whether Dagmar has built it, and can build it again.
    pub is_managed: bool,
}

impl HostEnvironment {
    /// The key of an environment in the JSON run log.
    pub fn run_log_key(blob: Digest) -> String {
        format!("{:.16}", blob.to_string())
    }

    /// The form in the catalog and in the run log.
    pub fn to_json(&self) -> Json {
        let python = self.python.as_ref().map(|python| {
            let PythonInstallation {
                version,
                packages,
                is_managed,
            } = python;
            json!({ "version": version, "managed": is_managed, "packages": packages })
        });
        let mut json =
            json!({ "os": self.os, "architecture": self.architecture, "python": python });
        if !self.project_environments.is_empty() {
            json["project_environments"] = json!(self.project_environments);
        }
        json
    }

    pub fn from_json(json: &Json) -> Option<HostEnvironment> {
        let text = |json: &Json| Some(json.as_str()?.to_owned());
        let python = match &json["python"] {
            Json::Null => None,
            python => {
                let packages = python["packages"]
                    .as_object()?
                    .iter()
                    .map(|(name, version)| Some((name.clone(), text(version)?)));
                Some(PythonInstallation {
                    version: text(&python["version"])?,
                    packages: packages.collect::<Option<_>>()?,
                    is_managed: python["managed"].as_bool()?,
                })
            }
        };

        let os = text(&json["os"])?;
        let architecture = text(&json["architecture"])?;
        let project_environments = json["project_environments"].clone();
        Some(HostEnvironment {
            os,
            architecture,
            python,
            project_environments: serde_json::from_value(project_environments).unwrap_or_default(),
        })
    }
}

impl PythonInstallation {
    /// The versions with which to build this installation again; None if they form no valid pin.
    /// A record is untrusted, so packages that would pass for options or URLs are left out.
    pub fn pin(&self) -> Option<PythonPin> {
        // A release candidate such as `3.14.0rc1` counts as its release.
        let is_suffix = |character: char| !character.is_ascii_digit() && character != '.';
        let version = self.version.split(is_suffix).next()?.to_owned();
        let mut packages = self.packages.clone();
        packages.retain(|name, version| PythonPin::is_package(name, version));
        Some(PythonPin { version, packages }).filter(PythonPin::is_valid)
    }
}

/// The normalized name and the version of a package, from an entry of `site-packages` such as
/// `Jinja2-3.1.4.dist-info` or `six-1.16.0-py3.11.egg-info`.
pub fn parse_package_entry(entry: &str) -> Option<(String, String)> {
    let stem = entry
        .strip_suffix(".dist-info")
        .or_else(|| entry.strip_suffix(".egg-info"))?;
    let mut parts = stem.split('-');
    let name = parts.next()?;
    let version = parts.next()?;
    // Skip half-removed packages: pip renames `pandas` to `~andas` before it deletes it.
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        .then(|| (normalize(name), version.to_owned()))
}

/// A name as PEP 503 normalizes it.
fn normalize(name: &str) -> String {
    let words = name.split(['-', '_', '.']).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn installation(version: &str, packages: &[(&str, &str)]) -> PythonInstallation {
        let packages = packages
            .iter()
            .map(|(name, version)| ((*name).into(), (*version).into()));
        PythonInstallation {
            version: version.into(),
            packages: packages.collect(),
            is_managed: true,
        }
    }

    #[test]
    fn an_environment_is_read_back_from_its_json() {
        for python in [None, Some(installation("3.12.4", &[("six", "1.17.0")]))] {
            let environment = HostEnvironment {
                os: "Linux".into(),
                architecture: "x86_64".into(),
                python,
                project_environments: [(".venv".into(), ProjectEnvironment::default())].into(),
            };
            assert_eq!(
                HostEnvironment::from_json(&environment.to_json()),
                Some(environment)
            );
        }
        assert_eq!(HostEnvironment::from_json(&json!([])), None);
    }

    #[test]
    fn a_pin_cannot_pass_options_or_urls_to_the_installer() {
        let packages = [
            ("torch", "2.1.0+cu118"),
            ("--index-url", "1"),
            ("a", "1\n--index-url=http://example.com"),
            ("b @ file:///b", "1"),
            ("c", ""),
        ];
        let pin = installation("3.14.0rc1", &packages).pin().unwrap();
        assert_eq!(pin.version, "3.14.0");
        assert_eq!(Vec::from_iter(pin.packages.keys()), ["torch"]);
        assert_eq!(installation("/tmp/python", &[]).pin(), None);
    }
}
