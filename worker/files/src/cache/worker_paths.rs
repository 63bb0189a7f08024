//! Lets workers with different data directories share their results.
//!
//! A worker can point `HOME` and `XDG_CACHE_HOME` into its data directory. Leaving these variables
//! out of the key would not be enough: a second worker would then check the settings in the home of
//! the first, and not those that its own step would read. So a trace has `/$HOME/.gitconfig` for
//! such a file, and each worker checks the file in its own directory.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use dagmar_storage::trace::{Trace, TracedPath};

use super::canonical;

const VARIABLES: [&str; 2] = ["HOME", "XDG_CACHE_HOME"];

/// The directories that a worker provides to its steps. A local run has none.
#[derive(Default)]
pub struct WorkerPaths(Vec<ProvidedDirectory>);

struct ProvidedDirectory {
    variable: &'static str,
    /// The path below the data directory.
    relative: PathBuf,
    /// The path as the tracer reports it on this worker.
    actual: PathBuf,
    /// The path that stands for it in a trace.
    portable: PathBuf,
}

impl WorkerPaths {
    pub fn new(data_dir: &Path, inherited: &[(OsString, OsString)]) -> WorkerPaths {
        let mut directories = Vec::new();
        for (name, value) in inherited {
            // The data directory can itself be the home of the daemon's user. That is the
            // operator's choice, and counts like any other value.
            if let Some(variable) = VARIABLES.into_iter().find(|known| name == known)
                && let Ok(relative) = Path::new(value).strip_prefix(data_dir)
                && relative != Path::new("")
            {
                directories.push(ProvidedDirectory {
                    variable,
                    relative: relative.to_owned(),
                    // A step may have replaced the last part by a link, so it is not resolved.
                    actual: canonical(data_dir).join(relative),
                    portable: format!("/${variable}").into(),
                });
            }
        }
        WorkerPaths(directories)
    }

    /// The value by which a variable counts in a key.
    pub fn value_in_key<'a>(&'a self, name: &OsStr, value: &'a OsStr) -> &'a OsStr {
        let provided = self.0.iter().find(|directory| name == directory.variable);
        provided.map_or(value, |directory| directory.relative.as_os_str())
    }

    /// Renames the paths of a new trace, so that any worker can check them.
    pub fn make_portable(&self, trace: &mut Trace) {
        if self.0.is_empty() {
            return;
        }
        let inputs = trace.inputs.iter_mut().map(|input| &mut input.path);
        let writes = trace.writes.iter_mut().map(|write| &mut write.path);
        let preconditions = trace.preconditions.iter_mut();
        let tested = preconditions.map(|precondition| &mut precondition.path);
        for path in inputs.chain(writes).chain(tested) {
            for directory in &self.0 {
                if let Some(portable) = rebase(path, &directory.actual, &directory.portable) {
                    *path = portable;
                }
            }
        }

        trace.inputs.sort_unstable();
        trace.writes.sort_by(|a, b| a.path.cmp(&b.path));
        trace.preconditions.sort_by(|a, b| a.path.cmp(&b.path));
    }

    /// Where a path of a trace is on this worker.
    pub fn locate<'p>(&self, path: &'p TracedPath) -> Cow<'p, TracedPath> {
        self.0
            .iter()
            .find_map(|directory| rebase(path, &directory.portable, &directory.actual))
            .map_or(Cow::Borrowed(path), Cow::Owned)
    }
}

/// Replaces the directory at the start of a path. None if the path is not in `from`.
fn rebase(path: &TracedPath, from: &Path, to: &Path) -> Option<TracedPath> {
    let rest = path.as_path().strip_prefix(from).ok()?;
    // `join` would append a slash if `rest` is empty.
    let mut rebased = to.to_owned();
    rebased.extend(rest);
    Some(TracedPath::new(rebased))
}

#[cfg(test)]
mod tests {
    use dagmar_storage::trace::{FileState, Input, Observation};

    use super::*;

    fn worker(data_dir: &str, home: &str) -> WorkerPaths {
        WorkerPaths::new(data_dir.as_ref(), &[("HOME".into(), home.into())])
    }

    #[test]
    fn only_a_home_below_the_data_directory_counts_by_its_relative_path() {
        for (name, value, expected) in [
            ("HOME", "/one/steps", "steps"),
            ("HOME", "/one", "/one"),
            ("HOME", "/other/steps", "/other/steps"),
            ("PATH", "/one/steps", "/one/steps"),
        ] {
            let paths = worker("/one", value);
            assert_eq!(paths.value_in_key(name.as_ref(), value.as_ref()), expected);
        }
    }

    #[test]
    fn another_worker_checks_the_files_in_its_own_home() {
        let inputs = ["/one/data", "/one/steps", "/one/steps/.rc"].map(|path| Input {
            path: TracedPath::new(path),
            observed: Observation::State(FileState::Absent),
        });
        let mut trace = Trace {
            inputs: inputs.into(),
            ..Trace::default()
        };
        worker("/one", "/one/steps").make_portable(&mut trace);

        let other = worker("/two", "/two/steps");
        let locate = |input: &Input| other.locate(&input.path).to_string();
        let checked: Vec<String> = trace.inputs.iter().map(locate).collect();
        assert_eq!(checked, ["/two/steps", "/two/steps/.rc", "/one/data"]);
    }
}
