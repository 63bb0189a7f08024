//! Fingerprints of the files and environment inputs that tasks reference.
//!
//! The encoding has one line per file: `HASH SIZE CHANGED PATH`. The hash is `-` for a large file,
//! and `?` for one that was modified during its run. The size of an executable ends with `x`.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dagmar_common::data::FileContent;
use dagmar_common::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_common::graph::Task;
use dagmar_common::ids::Digest;

use crate::blob_store::hash;
use crate::inputs::paths::{is_outside, resolve};
use crate::inputs::references::{InputContext, InputReferences};
use crate::inputs::upstream::WrittenFiles;
use crate::tree::{EntryKind, Tree};

const VERSION: u16 = 1;
/// Larger files are identified by size and modification time.
const HASHED_BYTES_MAX: u64 = 4 << 20;
/// The longest chain of symbolic links that is followed.
const LINK_DEPTH_MAX: usize = 4;
/// The limit on files added through links. Further ones are known only by their real paths.
const LINKED_FILES_MAX: usize = 400_000;
/// The limit on files that are also artifacts. The catalog has the hashes of the others, and a
/// retry compares those with the working tree.
const ARTIFACT_FILES_MAX: usize = 1_000;
/// Marks the key of an environment input, as opposed to a file.
pub(crate) const ENVIRONMENT_KEY_PREFIX: char = '/';
/// The kinds of environment input. Each prefix is followed by a name.
pub const VARIABLE_PREFIX: &str = "variable ";
pub const SECRET_PREFIX: &str = "secret ";
/// Followed by the package, ` of `, and its interpreter or virtual environment.
pub const PACKAGE_PREFIX: &str = "package ";
/// Followed by an interpreter.
pub const PYTHON_PREFIX: &str = "version of ";
const ENVIRONMENT_KINDS: &[&str] = &[VARIABLE_PREFIX, SECRET_PREFIX, PACKAGE_PREFIX, PYTHON_PREFIX];
const UNHASHED: &str = "-";
const UNSTABLE: &str = "?";
const EXECUTABLE_SUFFIX: &str = "x";

/// The environment input in a key such as `/variable STAGE`; None for the path of a file.
pub(crate) fn environment_input(key: &str) -> Option<&str> {
    let input = key.strip_prefix(ENVIRONMENT_KEY_PREFIX)?;
    ENVIRONMENT_KINDS.iter().any(|kind| input.starts_with(kind)).then_some(input)
}

/// The state of a file at one point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileFingerprint {
    /// None for a large file.
    pub(crate) hash: Option<Digest>,
    pub(crate) size: u64,
    /// The time of the last change, in nanoseconds.
    pub(crate) changed_at: i64,
    /// None for an environment input.
    pub(crate) is_executable: Option<bool>,
}

/// Fingerprints by project-relative path; None for a file that was modified during its run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InputFingerprints(pub(crate) BTreeMap<String, Option<FileFingerprint>>);

impl FileFingerprint {
    fn of(
        path: &Path,
        metadata: &Metadata,
        cached: Option<&FileFingerprint>,
    ) -> io::Result<FileFingerprint> {
        // Unlike mtime, ctime cannot be set back. But each new hard link changes it, and the
        // catalog links large files.
        let (seconds, nanos) = if metadata.len() > HASHED_BYTES_MAX {
            (metadata.mtime(), metadata.mtime_nsec())
        } else {
            (metadata.ctime(), metadata.ctime_nsec())
        };
        let changed_at = seconds.saturating_mul(1_000_000_000) + nanos;
        let is_executable = Some(metadata.mode() & 0o111 != 0);
        let fingerprint =
            FileFingerprint { hash: None, size: metadata.len(), changed_at, is_executable };
        let is_unchanged = |cached: &&FileFingerprint| {
            (cached.size, cached.changed_at) == (fingerprint.size, changed_at)
        };
        // A symbolic link may now point to another file with the same size and time.
        let is_canonical =
            |_: &&FileFingerprint| fs::canonicalize(path).is_ok_and(|canonical| canonical == path);
        if let Some(cached) = cached.filter(is_unchanged).filter(is_canonical) {
            return Ok(FileFingerprint { is_executable, ..*cached });
        }
        if fingerprint.size > HASHED_BYTES_MAX {
            return Ok(fingerprint);
        }
        Ok(FileFingerprint {
            hash: Some(hash(File::open(path)?.take(fingerprint.size))?),
            ..fingerprint
        })
    }

    pub(crate) fn is_same(&self, other: &FileFingerprint) -> bool {
        let modes = self.is_executable.zip(other.is_executable);
        modes.is_none_or(|(left, other)| left == other)
            && match (self.hash, other.hash) {
                (Some(left), Some(other)) => left == other,
                _ => self.size == other.size && self.changed_at == other.changed_at,
            }
    }
}

impl InputFingerprints {
    /// Fingerprints the files that these tasks reference. Files unchanged since `cached` are not
    /// hashed again.
    pub fn read<'t>(
        root: &Path,
        tasks: impl Iterator<Item = &'t Task>,
        context: &InputContext,
        cached: &InputFingerprints,
    ) -> Self {
        let mut fingerprints = InputFingerprints::default();
        let mut by_directory: BTreeMap<&str, InputReferences> = BTreeMap::new();
        let (mut written, mut artifact_files) = (Vec::new(), 0);
        for task in tasks {
            written.extend((!task.catalog.put.is_empty()).then(|| WrittenFiles::of_task(task)));
            let working_dir = task.environment.working_dir.as_deref().unwrap_or_default();
            by_directory
                .entry(working_dir)
                .or_default()
                .merge(&InputReferences::of_task(task, context));
        }
        for (working_dir, mut references) in by_directory {
            let mut add = |path: &Path, name: &str| {
                if !name.contains(char::is_control) && !fingerprints.0.contains_key(name) {
                    if written.iter().any(|files| files.is_artifact(name)) {
                        artifact_files += 1;
                        if artifact_files > ARTIFACT_FILES_MAX {
                            return Ok(());
                        }
                    }
                    let cached = cached.0.get(name).and_then(Option::as_ref);
                    let fingerprint = FileFingerprint::of(path, &fs::metadata(path)?, cached);
                    // A file outside of the project may belong to another user.
                    let fingerprint =
                        if is_outside(name) { fingerprint.ok() } else { Some(fingerprint?) };
                    fingerprints.0.insert(name.to_owned(), fingerprint);
                }
                Ok(())
            };
            if let Err(error) = references.visit_files((root, working_dir), context, &mut add) {
                tracing::warn!("cannot read some files in {}: {error}", root.display());
            }
            let environment = context.environment.iter().filter(|(input, _)| {
                input
                    .strip_prefix(VARIABLE_PREFIX)
                    .is_none_or(|name| references.words.contains(name))
            });
            fingerprints.0.extend(environment.map(|(input, hash)| environment_entry(input, *hash)));
        }
        fingerprints
    }

    /// The fingerprints of a code snapshot.
    pub fn of_snapshot(snapshot: &Tree) -> InputFingerprints {
        let file = |(path, content): (&Path, &FileContent)| {
            let (hash, is_executable) = (Some(content.hash), Some(content.is_executable));
            let fingerprint =
                FileFingerprint { hash, size: content.size, changed_at: 0, is_executable };
            Some((path.to_str()?.to_owned(), Some(fingerprint)))
        };
        let mut fingerprints = InputFingerprints(snapshot.files().filter_map(file).collect());
        let mut budget = LINKED_FILES_MAX;
        for entry in (0..LINK_DEPTH_MAX).flat_map(|_| snapshot.entries()) {
            if let EntryKind::Link(target) = &entry.kind {
                budget -= fingerprints.add_linked(&entry.path, target, budget);
            }
        }
        fingerprints
    }

    /// Adds up to `limit` files under the paths that a link gives them, and returns their number.
    fn add_linked(&mut self, link: &Path, target: &Path, limit: usize) -> usize {
        let target = resolve("", &link.with_file_name(target).to_string_lossy());
        if link.starts_with(&target) {
            return 0;
        }
        let dir = format!("{target}/");
        let inside = self.0.range(dir.clone()..).take_while(|(key, _)| key.starts_with(&dir));
        let entries = self.0.get_key_value(&target).into_iter().chain(inside).take(limit);
        let renamed = |name: &str| format!("{}{}", link.display(), &name[target.len()..]);
        let entries: Vec<_> =
            entries.map(|(name, fingerprint)| (renamed(name), *fingerprint)).collect();
        let count = entries.len();
        self.0.extend(entries);
        count
    }

    /// Adds the environment inputs, which a snapshot does not contain.
    pub fn with_environment(mut self, context: &InputContext) -> InputFingerprints {
        self.0.extend(
            context.environment.iter().map(|(input, hash)| environment_entry(input, *hash)),
        );
        self
    }

    /// Combines the fingerprints from the start of a run (`self`) with those from its end. A file
    /// that changed in between is marked as modified, unless one of the tasks writes it.
    pub fn merge_end_of_run<'t>(
        &self,
        end: InputFingerprints,
        tasks: impl Iterator<Item = &'t Task>,
    ) -> InputFingerprints {
        let mut fingerprints = end;
        let written: Vec<WrittenFiles> =
            tasks.map(WrittenFiles::of_task).filter(|files| !files.is_empty()).collect();
        let changed = self.0.iter().filter(|(name, at_start)| {
            let at_end = fingerprints.0.get(*name).copied().flatten();
            !at_start.zip(at_end).is_some_and(|(at_start, at_end)| at_start.is_same(&at_end))
        });
        let changed: Vec<&String> = changed.map(|(name, _)| name).collect();
        for name in
            changed.into_iter().filter(|name| !written.iter().any(|writes| writes.contains(name)))
        {
            fingerprints.0.insert(name.clone(), None);
        }
        fingerprints
    }

    /// Adds the fingerprints from an earlier part of the same run, which take precedence.
    pub fn merge_earlier(&mut self, earlier: InputFingerprints) {
        self.0.extend(earlier.0);
    }

    /// The files that still exist, but have changed.
    pub fn edited<'s>(&'s self, new: &'s InputFingerprints) -> impl Iterator<Item = &'s str> {
        self.0.iter().filter_map(|(name, old)| {
            let is_same = old.zip(*new.0.get(name)?).is_some_and(|(old, new)| old.is_same(&new));
            (!is_same).then_some(name.as_str())
        })
    }

    /// Marks files as modified during their run.
    pub fn with_edited<'n>(mut self, names: impl Iterator<Item = &'n str>) -> InputFingerprints {
        self.0.extend(names.map(|name| (name.to_owned(), None)));
        self
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn encode(&self) -> Vec<u8> {
        let line = |(path, fingerprint): (&String, &Option<FileFingerprint>)| match fingerprint {
            None => format!("{UNSTABLE} 0 0 {path}\n"),
            Some(FileFingerprint { hash, size, changed_at, is_executable }) => {
                let hash = hash.map_or(UNHASHED.to_owned(), |hash| hash.to_string());
                let mode = if *is_executable == Some(true) { EXECUTABLE_SUFFIX } else { "" };
                format!("{hash} {size}{mode} {changed_at} {path}\n")
            }
        };
        let lines: String = self.0.iter().map(line).collect();
        envelope::seal(EnvelopeKind::Sources, VERSION, lines.as_bytes())
    }

    pub fn decode(bytes: &[u8]) -> Result<InputFingerprints, EnvelopeError> {
        let (_, lines) = envelope::open(EnvelopeKind::Sources, VERSION, bytes)?;
        let file = |line: &str| {
            let mut parts = line.splitn(4, ' ');
            let hash = parts.next()?;
            let is_stable = hash != UNSTABLE;
            let (size, changed_at) = (parts.next()?, parts.next()?.parse().ok()?);
            let (size, is_executable) = match size.strip_suffix(EXECUTABLE_SUFFIX) {
                Some(size) => (size, true),
                None => (size, false),
            };
            let (hash, size) = (Digest::from_hex(hash), size.parse().ok()?);
            let path = parts.next()?.to_owned();
            let is_executable = environment_input(&path).is_none().then_some(is_executable);
            let fingerprint = FileFingerprint { hash, size, changed_at, is_executable };
            Some((path, is_stable.then_some(fingerprint)))
        };
        let lines = std::str::from_utf8(lines).map_err(|_| EnvelopeError::BadMagic)?;
        let files: Option<_> = lines.lines().map(file).collect();
        files.map(InputFingerprints).ok_or(EnvelopeError::BadMagic)
    }
}

fn environment_entry(input: &str, hash: Option<Digest>) -> (String, Option<FileFingerprint>) {
    let fingerprint = hash.map(|hash| FileFingerprint {
        hash: Some(hash),
        size: 0,
        changed_at: 0,
        is_executable: None,
    });
    (format!("{ENVIRONMENT_KEY_PREFIX}{input}"), fingerprint)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use dagmar_common::graph::{Catalog, Function, Shell, TaskCommand};
    use tempfile::TempDir;

    use super::*;
    use crate::InputComparison;

    fn script(text: &str) -> Task {
        let function = TaskCommand::Script { text: text.to_owned(), shell: Shell::Sh };
        Task { function: Function::Process(function), ..Task::default() }
    }

    fn read(root: &Path, task: &Task) -> InputFingerprints {
        InputFingerprints::read(
            root,
            [task].into_iter(),
            &InputContext::default(),
            &InputFingerprints::default(),
        )
    }

    fn differing(old: &InputFingerprints, new: &InputFingerprints, task: &Task) -> Vec<String> {
        InputComparison::new([old, new], &InputContext::default(), &|_, _| None)
            .changed_inputs(task, &|_| false)
    }

    #[test]
    fn only_the_first_files_of_a_large_artifact_are_fingerprinted() {
        let dir = TempDir::new().unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        let total = ARTIFACT_FILES_MAX + 10;
        (0..total).for_each(|n| fs::write(dir.path().join(format!("data/{n}")), "").unwrap());
        let reader = script("cat data/*");
        assert_eq!(read(dir.path(), &reader).0.len(), total);
        let catalog = Catalog { put: vec!["data".to_owned()], ..Catalog::default() };
        assert_eq!(read(dir.path(), &Task { catalog, ..reader }).0.len(), ARTIFACT_FILES_MAX);
    }

    #[test]
    fn files_that_a_command_references_are_its_inputs() {
        let dir = TempDir::new().unwrap();
        let root = dir.path();
        fs::create_dir_all(root.join("data/.hidden")).unwrap();
        for name in ["a.txt", "b.txt", "data/c", "data/.hidden/d", "run.py", "other.py"] {
            fs::write(root.join(name), name).unwrap();
        }
        let files = |text: &str| read(root, &script(text)).0.into_keys().collect::<Vec<_>>();
        assert_eq!(files("sort a.txt>none.txt; cat ../x /none/x.txt"), ["a.txt"]);
        assert_eq!(files("tool --in=b.txt './data'"), ["b.txt", "data/c"]);
        assert_eq!(files("python run.py"), ["other.py", "run.py"]);
        assert_eq!(files("python3 -m run"), ["other.py", "run.py"]);
        assert_eq!(files("cat *.txt"), ["a.txt", "b.txt"]);
        assert_eq!(files("cat b*"), ["b.txt"]);
        assert_eq!(files("cat $PWD/a.txt \"$name\""), ["a.txt"]);
        assert_eq!(files("cd data && cat \"$name\""), ["data/c"]);
        let all = ["a.txt", "b.txt", "data/c", "other.py", "run.py"];
        for text in ["make -s", "grep -r one .", "x=1 make", "cat *", "if ls; then echo; fi"] {
            assert_eq!(files(text), all, "{text}");
        }
        assert!(files("echo $((2 * 3)); . /none").is_empty());
        let declared = script("tool");
        let read = read(root, &declared);
        assert_eq!(read.0.keys().collect::<Vec<_>>(), ["b.txt", "data/c"]);
        let expected = ["file b.txt", "file data/c"];
        assert_eq!(differing(&read, &InputFingerprints::default(), &declared), expected);
    }

    #[test]
    fn inputs_are_found_in_any_location_and_quoting() {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("project");
        fs::create_dir_all(root.join("sub/my dir")).unwrap();
        for name in ["my file.txt", "a(1).txt", "sub/my dir/a.txt", "sub/b.txt", "../out.txt"] {
            fs::write(root.join(name), name).unwrap();
        }
        let outside = dir.path().join("out.txt").to_str().unwrap().to_owned();
        let outer_dir = dir.path().to_str().unwrap();
        let cases = [
            ("", "cat 'my file.txt'".to_owned(), "my file.txt"),
            ("", "cat my\\ file.txt".to_owned(), "my file.txt"),
            ("", "x=\"$(cat \"a(1).txt\")\"".to_owned(), "a(1).txt"),
            ("", "cat \"$dir/a(1).txt\"".to_owned(), "a(1).txt"),
            ("", "cat 'sub/my dir/a.txt'".to_owned(), "sub/my dir/a.txt"),
            ("sub", "cat 'my dir/a.txt'".to_owned(), "sub/my dir/a.txt"),
            ("sub", "cat ../a\\(1\\).txt".to_owned(), "a(1).txt"),
            ("sub", "cat ../../out.txt".to_owned(), "../out.txt"),
            ("", "cat ../o*.txt".to_owned(), "../out.txt"),
            ("", format!("cat {outside}"), &outside),
            ("", format!("cd {outer_dir} && cat out.txt"), &outside),
        ];
        for (working_dir, text, name) in cases {
            let mut task = script(&text);
            task.environment.working_dir =
                Some(working_dir.to_owned()).filter(|working_dir| !working_dir.is_empty());
            let old = read(&root, &task);
            assert!(old.0.contains_key(name), "{text}: {old:?}");
            fs::write(root.join(name), "changed").unwrap();
            let changed = format!("file {name}");
            assert!(differing(&old, &read(&root, &task), &task).contains(&changed), "{text}");
            fs::write(root.join(name), name).unwrap();
        }
        let (task, mode) = (script("./sub/b.txt"), fs::Permissions::from_mode(0o755));
        let old = read(&root, &task);
        assert_eq!(InputFingerprints::decode(&old.encode()).as_ref(), Ok(&old));
        fs::set_permissions(root.join("sub/b.txt"), mode).unwrap();
        assert_eq!(differing(&old, &read(&root, &task), &task), ["file sub/b.txt"]);
    }

    #[test]
    fn a_file_modified_during_its_run_always_counts_as_changed() {
        let dir = TempDir::new().unwrap();
        let root = dir.path();
        let task = script("sort a.txt b.txt > c.txt");
        let read = || read(root, &task);
        let none = Vec::<String>::new();
        fs::write(root.join("a.txt"), "a").unwrap();
        fs::write(root.join("b.txt"), "b").unwrap();
        let at_start = read();
        fs::write(root.join("c.txt"), "ab").unwrap();
        let recorded = at_start.merge_end_of_run(read(), [&task].into_iter());
        assert_eq!(InputFingerprints::decode(&recorded.encode()).as_ref(), Ok(&recorded));
        assert_eq!(differing(&recorded, &read(), &task), none);
        let other = script("sort b.txt");
        assert_eq!(differing(&recorded, &InputFingerprints::default(), &other), ["file b.txt"]);

        fs::write(root.join("b.txt"), "changed").unwrap();
        assert_eq!(differing(&recorded, &read(), &task), ["file b.txt"]);
        let changed = at_start.merge_end_of_run(read(), [&task].into_iter());
        let expected = "file b.txt (modified during that run)";
        assert_eq!(differing(&changed, &read(), &task), [expected]);
        fs::write(root.join("c.txt"), "old").unwrap();
        let at_start = read();
        fs::write(root.join("c.txt"), "new").unwrap();
        let written = at_start.merge_end_of_run(read(), [&task].into_iter());
        assert_eq!(differing(&written, &read(), &task), none, "the step writes it");
        fs::write(root.join("c.txt"), "ab").unwrap();
        let put = Catalog { put: vec!["b*".to_owned()], ..Catalog::default() };
        let task = Task { catalog: put, ..task.clone() };
        assert_eq!(differing(&recorded, &read(), &task), none, "it is an artifact");
    }
}
