//! Finds the wheels and source archives that a project brings along, such as `wheels/*.whl`.
//!
//! After `pip install --find-links wheels NAME`, a package looks as if it came from an index, where
//! its name may belong to somebody else. So an archive in the project always takes precedence.

use std::path::Path;

use dagmar_types::collections::SortedMap;
use dagmar_types::graph::PythonPin;
use dagmar_types::project_environment::{CONFIG_FILE, InstalledPackage, PackageOrigin};
use walkdir::WalkDir;

/// The directory of each archive, relative to the project, by its normalized `NAME-VERSION`.
#[derive(Default)]
pub(super) struct ProjectArchives(SortedMap<String, String>);

impl ProjectArchives {
    pub fn find(project: &Path) -> ProjectArchives {
        let entries = WalkDir::new(project).sort_by_file_name().into_iter();
        let outside_environments = entries.filter_entry(|entry| {
            !entry.file_type().is_dir() || !entry.path().join(CONFIG_FILE).exists()
        });
        let mut directories = SortedMap::new();
        for entry in outside_environments.flatten() {
            if let Some(release) = entry.file_name().to_str().and_then(release_of)
                && let Ok(path) = entry.path().strip_prefix(project)
                && let Some(directory) = path.parent().and_then(Path::to_str)
            {
                directories.insert(release, directory.to_owned());
            }
        }
        ProjectArchives(directories)
    }

    /// The arguments that install a package from its archive, unless its exact origin is known.
    pub fn requirement(&self, name: &str, package: &InstalledPackage) -> Option<Vec<String>> {
        let version = &package.version;
        let may_be_archive = matches!(package.origin, PackageOrigin::Index | PackageOrigin::Other);
        if !may_be_archive || !PythonPin::is_package(name, version) {
            return None;
        }
        let directory = self.0.get(&normalize(&format!("{name}-{version}")))?;
        Some(vec![
            "--no-index".to_owned(),
            format!("--find-links=./{directory}"),
            format!("{name}=={version}"),
        ])
    }
}

/// The normalized `NAME-VERSION` of the file `NAME-VERSION.tar.gz` or `NAME-VERSION-TAGS.whl`.
fn release_of(file_name: &str) -> Option<String> {
    if let Some(release) = file_name.strip_suffix(".tar.gz") {
        return Some(normalize(release));
    }
    let wheel = file_name.strip_suffix(".whl")?;
    let (tags_start, _) = wheel.match_indices('-').nth(1)?;
    Some(normalize(&wheel[..tags_start]))
}

fn normalize(release: &str) -> String {
    release.to_lowercase().replace(['_', '.'], "-")
}
