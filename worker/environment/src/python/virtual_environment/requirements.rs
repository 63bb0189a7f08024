//! Reads the file that declares the packages of an environment: a script with a header, a lockfile,
//! or a list such as `requirements.txt`.

use std::io;
use std::path::{Path, PathBuf};

use dagmar_storage::package_files::{self, INCLUDES_MAX, LIST_BYTES_MAX};

use super::local::LocalPackage;
use super::lockfile::{LockFormat, MissingPackage};
use super::read_text;
use super::script::Script;

/// How deeply lists can include each other with `-r` or `-c`.
const INCLUDE_DEPTH_MAX: usize = 8;

/// Where the packages of an environment come from.
#[derive(Default)]
pub struct Requirements {
    /// The text in the files that decides the packages. It is part of the environment's identity.
    pub(crate) content: String,
    /// The list or the lockfile; None for a script.
    pub(crate) file: Option<PathBuf>,
    pub(crate) format: Option<LockFormat>,
    pub(crate) script: Option<Script>,
    /// The packages that have a path.
    pub(crate) local: Vec<LocalPackage>,
    pub(crate) missing: Vec<MissingPackage>,
}

impl Requirements {
    /// `packages` are those that the task itself lists. Paths of packages are
    /// relative to `base`. `is_copy` means that `project` is removed with the trial.
    pub fn read(
        file: Option<PathBuf>,
        packages: &[String],
        project: &Path,
        base: &Path,
        is_copy: bool,
    ) -> io::Result<Self> {
        let mut list = ExpandedList::default();
        if let Some(path) = &file {
            if package_files::is_script(path) {
                return Script::read_requirements(path, base);
            }
            if let Some(format) = LockFormat::of(path) {
                return format.read_requirements(path, project);
            }
            list.append(path)?;
        }

        let project_copy = is_copy.then_some(project);
        let local = packages
            .iter()
            .flat_map(|package| package.lines())
            .chain(list.text.lines())
            .filter_map(|line| LocalPackage::from_requirement(line, base, project_copy))
            .collect();
        Ok(Requirements {
            content: list.text,
            file,
            local,
            ..Requirements::default()
        })
    }
}

/// A list of requirements together with all lists that it includes.
#[derive(Default)]
struct ExpandedList {
    text: String,
    file_count: usize,
    /// The number of includes that lead to the file being read.
    depth: usize,
}

impl ExpandedList {
    /// Appends the lines of the files that `file` includes, and then its own.
    fn append(&mut self, file: &Path) -> io::Result<()> {
        self.file_count += 1;
        self.check_limits()?;

        let content = read_text(file)?;
        self.depth += 1;
        for included in package_files::includes(file, &content) {
            self.append(&included)?;
        }
        self.depth -= 1;

        self.text
            .extend(content.lines().flat_map(|line| [line, "\n"]));
        Ok(())
    }

    fn check_limits(&self) -> io::Result<()> {
        if self.file_count > INCLUDES_MAX || self.text.len() as u64 > LIST_BYTES_MAX {
            return Err(io::Error::other(
                "too many included files; check for a circular include",
            ));
        }
        if self.depth > INCLUDE_DEPTH_MAX {
            return Err(io::Error::other(format!(
                "includes are nested more than {INCLUDE_DEPTH_MAX} levels deep; check for a \
                 circular include"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn includes_beyond_the_depth_limit_are_an_error() {
        let directory = tempfile::TempDir::new().unwrap();
        let file = |level: usize| directory.path().join(format!("{level}.txt"));
        for level in 0..=INCLUDE_DEPTH_MAX {
            fs::write(file(level), format!("-r {}.txt", level + 1)).unwrap();
        }
        fs::write(file(INCLUDE_DEPTH_MAX + 1), "numpy").unwrap();

        let mut at_limit = ExpandedList::default();
        at_limit.append(&file(1)).unwrap();
        assert!(at_limit.text.starts_with("numpy\n"));

        let error = ExpandedList::default().append(&file(0)).unwrap_err();
        assert!(error.to_string().contains("levels deep"), "{error}");
    }
}
