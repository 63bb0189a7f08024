//! The paths that the command of a task names.

use std::path::PathBuf;

use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{PYTHON_PATH_VARIABLE, Task};

use crate::{without_dots, working_directory};

/// How many words of a command, or directories of a search path, are looked up in a snapshot.
const WORDS_MAX: usize = 2_000;
/// How many of the packages around a module are looked up.
const PACKAGES_MAX: usize = 16;

/// The directories in which a step looks for modules after its own, relative to the project.
pub fn search_path(task: &Task) -> Vec<PathBuf> {
    let directory = working_directory(task);
    let variable = |name: &str| task.environment.env.iter().find(|(key, _)| key == name);
    [PYTHON_PATH_VARIABLE, "PYTHONPATH"]
        .into_iter()
        .filter_map(variable)
        .flat_map(|(_, directories)| directories.split(':'))
        .take(WORDS_MAX)
        .map(|entry| without_dots(&directory.join(entry)))
        .collect()
}

/// The distinct words of a command, as paths in the project.
pub fn named_paths<'a>(task: &Task, texts: impl IntoIterator<Item = &'a str>) -> Vec<PathBuf> {
    // Try each text as a whole, then word by word in case it is a script, and then what it has in
    // quotes, in case that is a path with spaces.
    let words = texts.into_iter().flat_map(|text| {
        let quoted = text.split(['"', '\'']).skip(1).step_by(2);
        std::iter::once(text)
            .chain(words_without_outputs(text))
            .chain(quoted)
    });

    let directory = working_directory(task);
    // A `cd` may have been undone, as at the end of `(cd sql; make)`, so both directories count.
    let mut entered = directory.clone();
    let mut previous = "";
    let mut paths = Vec::new();
    let mut seen = SortedSet::new();
    for word in words.filter(|word| !word.is_empty()).take(WORDS_MAX) {
        let word = word.trim_start_matches("$PWD/");
        let mut candidates = vec![directory.join(word), entered.join(word)];
        if matches!(previous, "-m" | "-um") {
            let mut bases = vec![directory.clone(), entered.clone(), entered.join("src")];
            bases.extend(search_path(task));
            candidates
                .extend(module_files(&bases, word).take(WORDS_MAX.saturating_sub(paths.len())));
        }
        for path in candidates.iter().map(|path| without_dots(path)) {
            if seen.insert(path.clone()) {
                paths.push(path);
            }
        }
        if previous == "cd" {
            entered = without_dots(&entered.join(word));
        }
        previous = word;
    }
    paths
}

/// The words of a script, without those to which it redirects output.
fn words_without_outputs(script: &str) -> impl Iterator<Item = &str> {
    let is_separator = |c: char| c.is_whitespace() || ";|&<()=`'\"".contains(c);
    script
        .split('>')
        .enumerate()
        .flat_map(move |(index, text)| {
            let words = text.trim_start().split(is_separator);
            words.skip(usize::from(index > 0))
        })
}

/// The files that `python -m` may run for a module, if it looks in these directories.
fn module_files(directories: &[PathBuf], module: &str) -> impl Iterator<Item = PathBuf> {
    let location = PathBuf::from(module.replace('.', "/"));
    let mut files = vec![location.with_extension("py"), location.join("__main__.py")];
    let packages = location
        .ancestors()
        .filter(|path| path.file_name().is_some());
    for package in packages.take(PACKAGES_MAX) {
        files.push(package.join("__init__.py"));
    }
    directories
        .iter()
        .flat_map(move |directory| Vec::from_iter(files.iter().map(|file| directory.join(file))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_a_command_are_relative_to_its_directory() {
        let mut task = Task::default();
        task.environment.working_dir = Some("jobs".to_owned());
        let paths = named_paths(&task, ["./a.sh --sql='../b.sql'<c|./a.sh"]);
        assert_eq!(
            paths[1..],
            ["jobs/a.sh", "jobs/--sql", "b.sql", "jobs/c"].map(PathBuf::from)
        );

        let paths = named_paths(&task, ["sh \"my job.sh\" && cd sql && sh $PWD/d.sh"]);
        for path in ["jobs/my job.sh", "jobs/sql/d.sh"] {
            assert!(paths.contains(&path.into()), "{path}");
        }
    }

    #[test]
    fn a_module_stands_for_its_files_and_a_redirection_for_none() {
        let paths = named_paths(&Task::default(), ["python -m a.b >> log 2>&1 c >d"]);
        for path in [
            "a/b.py",
            "a/b/__main__.py",
            "a/__init__.py",
            "src/a/b.py",
            "c",
        ] {
            assert!(paths.contains(&path.into()), "{path}");
        }
        for path in ["log", "d"] {
            assert!(!paths.contains(&path.into()), "{path}");
        }
    }
}
