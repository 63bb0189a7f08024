//! What a step has asked `importlib.metadata` about the installed packages.

use bincode::{Decode, Encode};
use dagmar_types::collections::SortedSet;

use super::EntryName;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PackageQuery {
    /// The step has gone through all packages.
    pub has_all: bool,
    /// The packages that it has looked for, in lower case and without separators.
    pub names: SortedSet<String>,
    /// The groups of entry points that it has collected from all packages.
    pub groups: SortedSet<String>,
}

impl PackageQuery {
    pub fn add_name(&mut self, name: &str) {
        self.names.insert(normalize(name));
    }

    /// Whether an entry such as `six-1.0.dist-info` or `six.egg-info` has been asked for.
    pub(super) fn selects(&self, entry: &EntryName) -> bool {
        if !is_package_metadata(entry) {
            return false;
        }
        let entry = entry.as_os_str().to_string_lossy();
        let stem = entry.rsplit_once('.').map_or(&*entry, |(stem, _)| stem);
        let name = stem.split_once('-').map_or(stem, |(name, _)| name);
        self.has_all || self.names.contains(&normalize(name))
    }
}

/// Versions of Python differ in which separators they take as equal, so this drops them all.
fn normalize(name: &str) -> String {
    name.to_lowercase().replace(['-', '_', '.'], "")
}

pub(super) fn is_package_metadata(name: &EntryName) -> bool {
    // Both `*.dist-info` and `*.egg-info`, which Python finds in any case.
    name.as_bytes().to_ascii_lowercase().ends_with(b"-info")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::EntryType;

    #[test]
    fn a_package_is_selected_in_any_spelling_and_version() {
        let mut query = PackageQuery::default();
        query.add_name("Ruamel-YAML");
        for (entry, is_selected) in [
            ("ruamel.yaml-0.1.dist-info", true),
            ("ruamel_yaml-2-py3.11.EGG-INFO", true),
            ("ruamel.yaml.egg-info", true),
            ("ruamel.yaml.clib-0.1.dist-info", false),
            ("ruamel_yaml.py", false),
        ] {
            let name = EntryName::new(entry.as_ref(), EntryType::Directory);
            assert_eq!(query.selects(&name), is_selected, "{entry}");
        }
    }
}
