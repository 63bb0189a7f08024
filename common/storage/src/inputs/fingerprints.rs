//! The files of a project that tasks read, as far as their commands name them.
//!
//! The stored form has a line for each file: `HASH SIZE CHANGED PATH`. In place of the hash, `-`
//! stands for a large file, and `?` for one that changed while its run went on. The size
//! of a file that can be executed ends with `x`.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dagmar_common::envelope::{self, EnvelopeError, Kind};
use dagmar_common::graph::Task;
use dagmar_common::ids::Digest;

use crate::blob_store::hash;
use crate::inputs::paths::{leads_out, resolved};
use crate::inputs::references::{InputContext, InputReferences};
use crate::inputs::upstream::Written;
use crate::manifest::{CodeManifest, ManifestContent};

const VERSION: u16 = 1;
/// Larger files are known by their size and the time of their last change.
const HASHED_BYTES_MAX: u64 = 4 << 20;
/// Links that lead to links are followed so far.
const LINKS_IN_A_ROW_MAX: usize = 4;
/// Links of a project are followed to this many files; others count under their own names alone.
const LINKED_MAX: usize = 400_000;
/// The beginning of a fact, which is no file.
pub(crate) const FACT: char = '/';
/// The beginnings of facts, before a name.
pub const VARIABLE: &str = "variable ";
pub const SECRET: &str = "secret ";
/// Before the name of a package, ` of ` and its interpreter or the folder of its environment.
pub const PACKAGE: &str = "package ";
/// Before the name of an interpreter.
pub const PYTHON: &str = "version of ";
const FACTS: &[&str] = &[VARIABLE, SECRET, PACKAGE, PYTHON];
const UNHASHED: &str = "-";
const UNSTABLE: &str = "?";
const PROGRAM: &str = "x";

/// The fact under a key. No file has such a path as `/variable STAGE`.
pub(crate) fn fact_of(key: &str) -> Option<&str> {
    let fact = key.strip_prefix(FACT)?;
    FACTS.iter().any(|kind| fact.starts_with(kind)).then_some(fact)
}

/// A file as it was at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileFingerprint {
    /// None for a large file.
    pub(crate) hash: Option<Digest>,
    pub(crate) size: u64,
    /// The time of the last change, in nanoseconds.
    pub(crate) changed: i64,
    /// Whether the file can be executed; None for a fact.
    pub(crate) is_program: Option<bool>,
}

/// Files by path relative to the project; None for one that changed while its run went on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InputFingerprints(pub(crate) BTreeMap<String, Option<FileFingerprint>>);

impl FileFingerprint {
    fn of(
        path: &Path,
        metadata: &Metadata,
        known: Option<&FileFingerprint>,
    ) -> io::Result<FileFingerprint> {
        // No program can set back the time of the last change of a file, unlike that of the last
        // write. Yet each new link to a large file, such as those of the catalog, changes it.
        let (seconds, rest) = if metadata.len() > HASHED_BYTES_MAX {
            (metadata.mtime(), metadata.mtime_nsec())
        } else {
            (metadata.ctime(), metadata.ctime_nsec())
        };
        let changed = seconds.saturating_mul(1_000_000_000) + rest;
        let is_program = Some(metadata.mode() & 0o111 != 0);
        let source = FileFingerprint { hash: None, size: metadata.len(), changed, is_program };
        let is_known =
            |known: &&FileFingerprint| (known.size, known.changed) == (source.size, changed);
        // A link may lead to another file now, of the same size and time.
        let is_real = |_: &&FileFingerprint| fs::canonicalize(path).is_ok_and(|real| real == path);
        if let Some(known) = known.filter(is_known).filter(is_real) {
            return Ok(FileFingerprint { is_program, ..*known });
        }
        if source.size > HASHED_BYTES_MAX {
            return Ok(source);
        }
        Ok(FileFingerprint { hash: Some(hash(File::open(path)?.take(source.size))?), ..source })
    }

    pub(crate) fn is_same(&self, other: &FileFingerprint) -> bool {
        let programs = self.is_program.zip(other.is_program);
        programs.is_none_or(|(one, other)| one == other)
            && match (self.hash, other.hash) {
                (Some(one), Some(other)) => one == other,
                _ => self.size == other.size && self.changed == other.changed,
            }
    }
}

impl InputFingerprints {
    /// Reads the files that these tasks name. Those that have not changed since `known` are not
    /// read again.
    pub fn read<'t>(
        root: &Path,
        tasks: impl Iterator<Item = &'t Task>,
        given: &InputContext,
        known: &InputFingerprints,
    ) -> Self {
        let mut found = InputFingerprints::default();
        let mut by_directory: BTreeMap<&str, InputReferences> = BTreeMap::new();
        for task in tasks {
            let own = task.surroundings.working_dir.as_deref().unwrap_or_default();
            by_directory.entry(own).or_default().merge(&InputReferences::by(task, given));
        }
        for (own, mut named) in by_directory {
            let mut add = |path: &Path, name: &str| {
                if !name.contains(char::is_control) && !found.0.contains_key(name) {
                    let known = known.0.get(name).and_then(Option::as_ref);
                    let source = FileFingerprint::of(path, &fs::metadata(path)?, known);
                    // A file outside of the project may belong to another user.
                    let source = if leads_out(name) { source.ok() } else { Some(source?) };
                    found.0.insert(name.to_owned(), source);
                }
                Ok(())
            };
            if let Err(error) = named.each((root, own), given, &mut add) {
                tracing::warn!("some files of {} cannot be read: {error}", root.display());
            }
            let facts = given.facts.iter().filter(|(fact, _)| {
                fact.strip_prefix(VARIABLE).is_none_or(|name| named.words.contains(name))
            });
            found.0.extend(facts.map(|(fact, hash)| entry_of(fact, *hash)));
        }
        found
    }

    /// The files of a project that steps get copies of.
    pub fn of(manifest: &CodeManifest) -> InputFingerprints {
        let file = |entry: &crate::ManifestEntry| match entry.content {
            ManifestContent::File { blob, size, is_program } => {
                let is_program = Some(is_program);
                let source = FileFingerprint { hash: Some(blob), size, changed: 0, is_program };
                Some((entry.path.to_str()?.to_owned(), Some(source)))
            }
            ManifestContent::Link { .. } => None,
        };
        let mut all = InputFingerprints(manifest.entries().iter().filter_map(file).collect());
        let mut room = LINKED_MAX;
        for entry in (0..LINKS_IN_A_ROW_MAX).flat_map(|_| manifest.entries()) {
            if let ManifestContent::Link { target } = &entry.content {
                room -= all.add_linked(&entry.path, target, room);
            }
        }
        all
    }

    /// Adds the names that a link gives to files, `most` of them. Returns their number.
    fn add_linked(&mut self, link: &Path, target: &Path, most: usize) -> usize {
        let target = resolved("", &link.with_file_name(target).to_string_lossy());
        if link.starts_with(&target) {
            return 0;
        }
        let folder = format!("{target}/");
        let inside = self.0.range(folder.clone()..).take_while(|(it, _)| it.starts_with(&folder));
        let found = self.0.get_key_value(&target).into_iter().chain(inside).take(most);
        let renamed = |name: &str| format!("{}{}", link.display(), &name[target.len()..]);
        let found: Vec<_> = found.map(|(name, source)| (renamed(name), *source)).collect();
        let count = found.len();
        self.0.extend(found);
        count
    }

    /// Adds what steps may find beside copies of a project.
    pub fn with_facts(mut self, given: &InputContext) -> InputFingerprints {
        self.0.extend(given.facts.iter().map(|(fact, hash)| entry_of(fact, *hash)));
        self
    }

    /// The files of a run that has ended, of which `self` were there when it began. A file that has
    /// changed meanwhile is marked, unless one of the tasks writes it.
    pub fn until<'t>(
        &self,
        end: InputFingerprints,
        tasks: impl Iterator<Item = &'t Task>,
    ) -> InputFingerprints {
        let mut all = end;
        let written: Vec<Written> = tasks.map(Written::by).filter(|it| !it.is_empty()).collect();
        let changed = self.0.iter().filter(|(name, began)| {
            let ended = all.0.get(*name).copied().flatten();
            !began.zip(ended).is_some_and(|(began, ended)| began.is_same(&ended))
        });
        let changed: Vec<&String> = changed.map(|(name, _)| name).collect();
        for name in changed.into_iter().filter(|name| !written.iter().any(|by| by.has(name))) {
            all.0.insert(name.clone(), None);
        }
        all
    }

    /// Adds files of an earlier part of the same run, which win.
    pub fn after(&mut self, earlier: InputFingerprints) {
        self.0.extend(earlier.0);
    }

    /// The files that are still there, and not the same any more.
    pub fn edited<'s>(&'s self, now: &'s InputFingerprints) -> impl Iterator<Item = &'s str> {
        self.0.iter().filter_map(|(name, then)| {
            let is_same = then.zip(*now.0.get(name)?).is_some_and(|(then, now)| then.is_same(&now));
            (!is_same).then_some(name.as_str())
        })
    }

    /// Marks files as changed while their run went on.
    pub fn with_edited<'n>(mut self, names: impl Iterator<Item = &'n str>) -> InputFingerprints {
        self.0.extend(names.map(|name| (name.to_owned(), None)));
        self
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn encode(&self) -> Vec<u8> {
        let line = |(path, source): (&String, &Option<FileFingerprint>)| match source {
            None => format!("{UNSTABLE} 0 0 {path}\n"),
            Some(FileFingerprint { hash, size, changed, is_program }) => {
                let hash = hash.map_or(UNHASHED.to_owned(), |hash| hash.to_string());
                let program = if *is_program == Some(true) { PROGRAM } else { "" };
                format!("{hash} {size}{program} {changed} {path}\n")
            }
        };
        let lines: String = self.0.iter().map(line).collect();
        envelope::seal(Kind::Sources, VERSION, lines.as_bytes())
    }

    pub fn decode(bytes: &[u8]) -> Result<InputFingerprints, EnvelopeError> {
        let (_, lines) = envelope::open(Kind::Sources, VERSION, bytes)?;
        let file = |line: &str| {
            let mut parts = line.splitn(4, ' ');
            let hash = parts.next()?;
            let is_stable = hash != UNSTABLE;
            let (size, changed) = (parts.next()?, parts.next()?.parse().ok()?);
            let (size, is_program) = match size.strip_suffix(PROGRAM) {
                Some(size) => (size, true),
                None => (size, false),
            };
            let (hash, size) = (Digest::from_hex(hash), size.parse().ok()?);
            let path = parts.next()?.to_owned();
            let is_program = fact_of(&path).is_none().then_some(is_program);
            let source = FileFingerprint { hash, size, changed, is_program };
            Some((path, is_stable.then_some(source)))
        };
        let lines = std::str::from_utf8(lines).map_err(|_| EnvelopeError::Foreign)?;
        let files: Option<_> = lines.lines().map(file).collect();
        files.map(InputFingerprints).ok_or(EnvelopeError::Foreign)
    }
}

fn entry_of(fact: &str, hash: Option<Digest>) -> (String, Option<FileFingerprint>) {
    let source = hash.map(|hash| FileFingerprint {
        hash: Some(hash),
        size: 0,
        changed: 0,
        is_program: None,
    });
    (format!("{FACT}{fact}"), source)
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

    fn differing(then: &InputFingerprints, now: &InputFingerprints, task: &Task) -> Vec<String> {
        InputComparison::new([then, now], &InputContext::default(), &|_, _| None)
            .differing(task, &|_| false)
    }

    #[test]
    fn files_that_a_command_names_are_its_sources() {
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
        let own = Task { reads: vec!["data/*".into(), "b.txt".into()], ..script("tool") };
        let read = read(root, &own);
        assert_eq!(read.0.keys().collect::<Vec<_>>(), ["b.txt", "data/c"]);
        let expected = ["file b.txt", "file data/c"];
        assert_eq!(differing(&read, &InputFingerprints::default(), &own), expected);
    }

    #[test]
    fn files_count_wherever_they_lie_and_however_a_command_spells_them() {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("project");
        fs::create_dir_all(root.join("sub/my dir")).unwrap();
        for name in ["my file.txt", "a(1).txt", "sub/my dir/a.txt", "sub/b.txt", "../out.txt"] {
            fs::write(root.join(name), name).unwrap();
        }
        let outside = dir.path().join("out.txt").to_str().unwrap().to_owned();
        let folder = dir.path().to_str().unwrap();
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
            ("", format!("cd {folder} && cat out.txt"), &outside),
        ];
        for (own, text, name) in cases {
            let mut task = script(&text);
            task.surroundings.working_dir = Some(own.to_owned()).filter(|own| !own.is_empty());
            let then = read(&root, &task);
            assert!(then.0.contains_key(name), "{text}: {then:?}");
            fs::write(root.join(name), "changed").unwrap();
            let changed = format!("file {name}");
            assert!(differing(&then, &read(&root, &task), &task).contains(&changed), "{text}");
            fs::write(root.join(name), name).unwrap();
        }
        let (task, program) = (script("./sub/b.txt"), fs::Permissions::from_mode(0o755));
        let then = read(&root, &task);
        assert_eq!(InputFingerprints::decode(&then.encode()).as_ref(), Ok(&then));
        fs::set_permissions(root.join("sub/b.txt"), program).unwrap();
        assert_eq!(differing(&then, &read(&root, &task), &task), ["file sub/b.txt"]);
    }

    #[test]
    fn a_file_that_changed_during_its_run_is_never_the_same() {
        let dir = TempDir::new().unwrap();
        let root = dir.path();
        let task = script("sort a.txt b.txt > c.txt");
        let read = || read(root, &task);
        let none = Vec::<String>::new();
        fs::write(root.join("a.txt"), "a").unwrap();
        fs::write(root.join("b.txt"), "b").unwrap();
        let began = read();
        fs::write(root.join("c.txt"), "ab").unwrap();
        let kept = began.until(read(), [&task].into_iter());
        assert_eq!(InputFingerprints::decode(&kept.encode()).as_ref(), Ok(&kept));
        assert_eq!(differing(&kept, &read(), &task), none);
        let other = script("sort b.txt");
        assert_eq!(differing(&kept, &InputFingerprints::default(), &other), ["file b.txt"]);

        fs::write(root.join("b.txt"), "changed").unwrap();
        assert_eq!(differing(&kept, &read(), &task), ["file b.txt"]);
        let changed = began.until(read(), [&task].into_iter());
        let told = "file b.txt, which was written while that run went on";
        assert_eq!(differing(&changed, &read(), &task), [told]);
        fs::write(root.join("c.txt"), "old").unwrap();
        let began = read();
        fs::write(root.join("c.txt"), "new").unwrap();
        let written = began.until(read(), [&task].into_iter());
        assert_eq!(differing(&written, &read(), &task), none, "the step writes it");
        fs::write(root.join("c.txt"), "ab").unwrap();
        let put = Catalog { put: vec!["b*".to_owned()], ..Catalog::default() };
        let task = Task { catalog: put, ..task.clone() };
        assert_eq!(differing(&kept, &read(), &task), none, "it is a result");
    }
}
