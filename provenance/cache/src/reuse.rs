//! Decides whether a cached result can be reused, given the current state of the paths that its
//! step wrote. The step's [`Trace`] records what it read and wrote.
//!
//! A step often looks at a path before it writes there: it tests whether a model exists, lists a
//! directory to choose the next version, or reads a table to add rows. What it learned is a
//! [`Precondition`]. Each such path must now be as the step found it, or as this same result left
//! it. Anything else may be newer data, which a cache hit would roll back.
//!
//! If the step has changed a file that it had read, or appended to one, that update is never
//! repeated in the working tree. If such files are still as the step left them, the step is up to
//! date.

use dagmar_inputs::FileView;
use dagmar_storage::trace::{FileState, Precondition, Salt, Trace, TracedPath};
use dagmar_types::collections::SortedSet;

use crate::Conflict;

/// Where a result would be reused.
#[derive(Clone, Copy)]
pub struct ReuseSite<'a> {
    pub view: &'a dyn FileView,
    pub salt: Option<&'a Salt>,
    /// False if the step would run in a copy of the project, which is discarded afterwards.
    pub is_in_place: bool,
    /// The result is from the latest execution of this step and item, in an earlier run.
    pub is_latest_execution: bool,
    /// Another step, item or iteration may have left the files of the result for this one.
    pub is_left_by_other: bool,
}

/// The paths that are as a result left them, and no longer as its step found them.
#[derive(Debug, Default)]
pub struct OwnFiles<'a> {
    /// The files that the step has updated. If there are any, the step is up to date.
    pub updated: Vec<&'a TracedPath>,
    /// Whether the paths include a file or a link that the step looked up, but did not update.
    has_tested_file: bool,
    directories: SortedSet<&'a TracedPath>,
}

impl<'a> OwnFiles<'a> {
    /// Checks the preconditions of a trace.
    ///
    /// The caller compares the trace's inputs. For a run in the working tree, it must leave out the
    /// files that the step [has updated](Trace::has_updated), because they are checked here.
    pub fn check(trace: &'a Trace, site: ReuseSite<'_>) -> Result<OwnFiles<'a>, Conflict> {
        let mut own = OwnFiles::default();
        for Precondition { path, found } in &trace.preconditions {
            // Every copy starts with the content before the update, which is an ordinary input.
            if found.is_update() && !site.is_in_place {
                continue;
            }
            let current = state_at(path, site.view)?;
            if found.holds(&current, site.salt) {
                continue;
            }

            // A deletion does not count: without its flag file, a step may take another branch.
            let is_as_left = current != FileState::Absent
                && trace
                    .written_state(path)
                    .is_some_and(|left| left.matches(&current, site.salt) == Some(true));
            if found.is_update() {
                if !is_as_left {
                    return Err(Conflict::Updated(path.clone()));
                }
                if !site.is_latest_execution {
                    return Err(Conflict::NotLatest(path.clone()));
                }
                own.updated.push(path);
            } else if !is_as_left {
                return Err(Conflict::NotAsFound(path.clone()));
            } else if current == FileState::Directory {
                own.directories.insert(path);
            } else {
                own.has_tested_file = true;
            }

            // The second iteration of a loop must build on the files of the first one.
            if site.is_left_by_other {
                return Err(Conflict::AlreadyUsed(path.clone()));
            }
        }
        Ok(own)
    }

    /// Checks that a hit may change the `restored` paths. A step that finds its own files might
    /// skip its work, so a hit then touches nothing. If it would find only its own directories, a
    /// hit may put back what is missing in them.
    pub fn check_restoring(
        &self,
        restored: &[&TracedPath],
        trace: &Trace,
        view: &dyn FileView,
    ) -> Result<(), Conflict> {
        for path in restored {
            check_would_replace(path, trace, view)?;
        }

        let has_own_file = !self.updated.is_empty() || self.has_tested_file;
        if !has_own_file && self.directories.is_empty() {
            return Ok(());
        }

        let mut refilled = SortedSet::new();
        for &path in restored {
            let mut ancestors = path.as_path().ancestors().map(TracedPath::new);
            let directory = ancestors.find(|ancestor| self.directories.contains(ancestor));
            if has_own_file || directory.is_none() || state_at(path, view)? != FileState::Absent {
                return Err(Conflict::NotAsLeft(path.clone()));
            }
            refilled.extend(directory);
        }

        // A directory with other entries may be somebody else's, under the same name.
        for directory in &refilled {
            check_has_only_own_entries(directory, trace, view)?;
        }
        Ok(())
    }
}

fn state_at(path: &TracedPath, view: &dyn FileView) -> Result<FileState, Conflict> {
    view.state(path)
        .ok_or_else(|| Conflict::Unknown(path.clone()))
}

/// Users replace an output by a link, for example to a larger disk. The step would write through
/// the link, whereas a hit would remove it. And `mkdir -p` fails where a file is in its way.
fn check_would_replace(
    path: &TracedPath,
    trace: &Trace,
    view: &dyn FileView,
) -> Result<(), Conflict> {
    let is_in_the_way = match (trace.written_state(path), state_at(path, view)?) {
        (Some(FileState::File { .. } | FileState::Directory), FileState::Link(_)) => true,
        (Some(FileState::Directory), FileState::File { .. }) => trace.prior(path).is_none(),
        _ => false,
    };
    if is_in_the_way {
        return Err(Conflict::NotAsLeft(path.clone()));
    }
    Ok(())
}

fn check_has_only_own_entries(
    directory: &TracedPath,
    trace: &Trace,
    view: &dyn FileView,
) -> Result<(), Conflict> {
    let names = view
        .list(directory)
        .ok_or_else(|| Conflict::Unknown(directory.clone()))?;
    for name in &names {
        if trace.written_state(&directory.join(name)).is_none() {
            return Err(Conflict::NotAsFound(directory.clone()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use dagmar_storage::trace::{EntryName, EntryType, Prior, Write};
    use dagmar_types::ids::Digest;

    use super::*;

    const ABSENT: Prior = Prior::State(FileState::Absent);

    /// Paths with their contents: `/` is a directory, `@` a link, `-` nothing, and `?` unknown.
    struct Files<'a>(&'a [(&'a str, &'a str)]);

    impl FileView for Files<'_> {
        fn state(&self, wanted: &TracedPath) -> Option<FileState> {
            let found = self.0.iter().find(|(name, _)| path(name) == *wanted);
            let text = found.map_or("-", |(_, text)| text);
            (text != "?").then(|| state(text))
        }

        fn list(&self, directory: &TracedPath) -> Option<Vec<EntryName>> {
            let paths = self.0.iter().map(|(name, _)| Path::new(name));
            paths
                .filter(|path| path.parent() == Some(directory.as_path()))
                .map(|path| Some(EntryName::new(path.file_name()?, EntryType::File)))
                .collect()
        }
    }

    fn path(name: &str) -> TracedPath {
        TracedPath::new(name)
    }

    fn state(text: &str) -> FileState {
        match text {
            "-" => FileState::Absent,
            "/" => FileState::Directory,
            "@" => FileState::Link(Vec::new()),
            _ => FileState::File {
                hash: Digest::of(text.as_bytes()),
                size: 1,
                is_executable: false,
            },
        }
    }

    /// The trace of a step that knew `found` about the path `a`.
    fn trace(found: Prior, writes: &[(&str, &str)]) -> Trace {
        let writes = writes.iter().map(|(name, text)| Write {
            path: path(name),
            state: state(text),
            mode: 0,
        });
        Trace {
            preconditions: vec![Precondition {
                path: path("a"),
                found,
            }],
            writes: writes.collect(),
            ..Trace::default()
        }
    }

    fn site(view: &dyn FileView) -> ReuseSite<'_> {
        ReuseSite {
            view,
            salt: None,
            is_in_place: true,
            is_latest_execution: true,
            is_left_by_other: false,
        }
    }

    fn verdict(trace: &Trace, site: ReuseSite<'_>) -> Result<&'static str, Conflict> {
        let own = OwnFiles::check(trace, site)?;
        Ok(match (own.updated.len(), own.has_tested_file) {
            (0, false) => "as found",
            (0, true) => "as left",
            _ => "up to date",
        })
    }

    #[test]
    fn a_path_must_be_as_the_step_found_or_left_it() {
        let other = || Err(Conflict::NotAsFound(path("a")));
        let changed = || Err(Conflict::Updated(path("a")));
        let cases = [
            (ABSENT, "new", "-", Ok("as found")),
            (ABSENT, "new", "new", Ok("as left")),
            (ABSENT, "new", "better", other()),
            (ABSENT, "new", "?", Err(Conflict::Unknown(path("a")))),
            (ABSENT, "-", "lock", other()),
            (Prior::State(state("old")), "new", "old", Ok("as found")),
            (Prior::State(state("old")), "new", "-", other()),
            (Prior::Present, "-", "flag", Ok("as found")),
            (Prior::Present, "-", "-", other()),
            (Prior::Unknown, "new", "new", Ok("as left")),
            (Prior::Unknown, "new", "old", other()),
            (Prior::Content, "new", "new", Ok("up to date")),
            (Prior::Content, "new", "old", changed()),
            (Prior::Content, "new", "-", changed()),
            (Prior::Content, "-", "-", changed()),
        ];
        for (found, left, now, expected) in cases {
            let trace = trace(found, &[("a", left)]);
            let actual = verdict(&trace, site(&Files(&[("a", now)])));
            assert_eq!(actual, expected, "{now}: {trace:?}");
        }
    }

    #[test]
    fn only_the_latest_execution_is_up_to_date_and_only_once_and_in_place() {
        let updated = trace(Prior::Content, &[("a", "new")]);
        let created = trace(ABSENT, &[("a", "new")]);
        let files = Files(&[("a", "new")]);
        assert!(updated.has_updates() && !created.has_updates());
        assert!(updated.has_updated(&path("a")));
        assert!(!updated.has_updated(&path("b")) && !created.has_updated(&path("a")));

        let mut older = site(&files);
        older.is_latest_execution = false;
        assert_eq!(
            verdict(&updated, older),
            Err(Conflict::NotLatest(path("a")))
        );
        assert_eq!(verdict(&created, older), Ok("as left"));

        let mut copy = site(&files);
        copy.is_in_place = false;
        assert_eq!(verdict(&updated, copy), Ok("as found"));
        assert_eq!(verdict(&created, copy), Ok("as left"));

        let mut used = site(&files);
        used.is_left_by_other = true;
        for trace in [&updated, &created] {
            assert_eq!(verdict(trace, used), Err(Conflict::AlreadyUsed(path("a"))));
        }
        used.view = &Files(&[]);
        assert_eq!(verdict(&created, used), Ok("as found"));
    }

    fn restore(trace: &Trace, restored: &str, files: &[(&str, &str)]) -> Result<(), Conflict> {
        let files = Files(files);
        OwnFiles::check(trace, site(&files))?.check_restoring(&[&path(restored)], trace, &files)
    }

    #[test]
    fn a_hit_that_finds_its_own_files_touches_nothing() {
        let writes = [("a", "done"), ("b", "made")];
        let created = trace(ABSENT, &writes);
        let refused = Err(Conflict::NotAsLeft(path("b")));
        assert_eq!(restore(&created, "b", &[("b", "edited")]), Ok(()));
        assert_eq!(restore(&created, "b", &[("a", "done")]), refused);
        assert_eq!(
            restore(&created, "b", &[("a", "done"), ("b", "edited")]),
            refused
        );

        let updated = trace(Prior::Content, &writes);
        assert_eq!(restore(&updated, "b", &[("a", "done")]), refused);
    }

    #[test]
    fn a_link_is_not_replaced_by_a_file_or_a_directory() {
        for (left, is_restored) in [("made", false), ("/", false), ("@", true), ("-", true)] {
            let restored = restore(&trace(ABSENT, &[("b", left)]), "b", &[("b", "@")]);
            assert_eq!(restored.is_ok(), is_restored, "{left}");
        }
    }

    #[test]
    fn an_own_directory_gets_its_missing_files_unless_it_has_other_entries() {
        let trace = trace(
            ABSENT,
            &[("a", "/"), ("a/x", "1"), ("a/y", "2"), ("b", "3")],
        );
        assert_eq!(restore(&trace, "a/x", &[("a", "/"), ("a/y", "2")]), Ok(()));

        let edited = [("a", "/"), ("a/x", "edited")];
        for name in ["a/x", "b"] {
            assert_eq!(
                restore(&trace, name, &edited),
                Err(Conflict::NotAsLeft(path(name)))
            );
        }

        let foreign = [("a", "/"), ("a/z", "4")];
        assert_eq!(
            restore(&trace, "a/x", &foreign),
            Err(Conflict::NotAsFound(path("a")))
        );
    }
}
