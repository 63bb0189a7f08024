//! Computes which packages to install and remove, so that an existing Python environment (`found`)
//! matches the one that a run has recorded (`wanted`). `installer` carries out the changes.

use dagmar_environment::python::installer::minor_version;
use dagmar_types::graph::PythonPin;
use dagmar_types::project_environment::{PackageOrigin, ProjectEnvironment};

use super::archives::ProjectArchives;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PackageChanges {
    /// The arguments of the installer for each package.
    pub(crate) install: Vec<Vec<String>>,
    /// Like `install`, but with options that must not apply to the packages from an index.
    pub(crate) install_from_archives: Vec<Vec<String>>,
    /// The names of the packages that the run did not have. An optional import could find them.
    pub(crate) remove: Vec<String>,
}

impl PackageChanges {
    pub fn between(
        found: &ProjectEnvironment,
        wanted: &ProjectEnvironment,
        archives: &ProjectArchives,
    ) -> PackageChanges {
        let mut changes = PackageChanges::default();
        for (name, package) in &wanted.packages {
            // The project's code changes without a new version, so an installed copy of it may have
            // been made from other sources than the recorded ones.
            let is_copy_of_project = matches!(
                package.origin,
                PackageOrigin::Project {
                    editable: false,
                    ..
                }
            );
            if is_copy_of_project || found.packages.get(name) != Some(package) {
                match archives.requirement(name, package) {
                    Some(arguments) => changes.install_from_archives.push(arguments),
                    None => changes.install.extend(package.requirement(name)),
                }
            }
        }
        for (name, package) in &found.packages {
            if !wanted.packages.contains_key(name) && PythonPin::is_package(name, &package.version)
            {
                changes.remove.push(name.clone());
            }
        }
        changes
    }
}

/// Whether `found` can become `wanted` by a change of its packages alone.
pub(super) fn can_start_from(found: &ProjectEnvironment, wanted: &ProjectEnvironment) -> bool {
    found.kind == wanted.kind && minor_version(&found.version) == minor_version(&wanted.version)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn environment(description: Json) -> ProjectEnvironment {
        serde_json::from_value(description).unwrap()
    }

    #[test]
    fn only_what_differs_is_installed_and_only_from_its_origin() {
        let index = |version: &str| json!({ "version": version, "origin": "index" });
        let project = |editable: bool| {
            let origin = json!({ "project": { "path": "lib", "editable": editable } });
            json!({ "version": "1", "origin": origin })
        };
        let found = environment(json!({ "packages": {
            "same": index("1"),
            "upgraded": index("2"),
            "added": index("1"),
            "linked": project(true),
            "copied": project(false),
        }}));
        let wanted = environment(json!({ "packages": {
            "same": index("1"),
            "upgraded": index("1"),
            "removed": index("1"),
            "linked": project(true),
            "copied": project(false),
            "private": { "version": "1", "origin": "other" },
        }}));

        let changes = PackageChanges::between(&found, &wanted, &ProjectArchives::default());
        assert_eq!(
            changes.install.concat(),
            ["./lib", "removed==1", "upgraded==1"]
        );
        assert_eq!(changes.remove, ["added"]);
        assert_eq!(
            wanted.packages_missing_in(&found),
            ["private 1", "removed 1", "upgraded 1"]
        );
    }

    #[test]
    fn an_environment_of_another_python_is_not_copied() {
        let wanted = environment(json!({ "version": "3.12.4" }));
        let is_copied = |found| can_start_from(&environment(found), &wanted);
        assert!(is_copied(json!({ "version": "3.12.9" })));
        assert!(!is_copied(json!({ "version": "3.11.4" })));
        assert!(!is_copied(json!({ "version": "3.12.4", "kind": "conda" })));
    }
}
