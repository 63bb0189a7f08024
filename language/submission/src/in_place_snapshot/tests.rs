use std::os::unix::fs::symlink;

use dagmar_storage::{BlobStore, upload};
use dagmar_types::collections::SortedSet;
use git2::Repository;
use tempfile::TempDir;

use super::*;

struct Fixture {
    project: ProjectDir,
    store: BlobStore,
    limits: SnapshotLimits,
    has_secret: fn(&Path) -> bool,
    _dir: TempDir,
}

impl Fixture {
    /// Each file has its name as its content.
    fn with(names: &str) -> Fixture {
        let dir = TempDir::new().unwrap();
        let project = ProjectDir::new(&dir.path().canonicalize().unwrap(), None);
        let store = BlobStore::open(&project.state().join("catalog")).unwrap();
        let fixture = Fixture {
            project,
            store,
            limits: SnapshotLimits::default(),
            has_secret: |_| false,
            _dir: dir,
        };
        for name in names.split_whitespace() {
            fixture.write(name, name);
        }
        fixture
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.project.root().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn track(&self, names: &str) {
        let repository = Repository::init(self.project.root()).unwrap();
        let mut index = repository.index().unwrap();
        for name in names.split_whitespace() {
            index.add_path(Path::new(name)).unwrap();
        }
        index.write().unwrap();
    }

    fn snapshot(&self) -> (Option<StoredTree>, Gaps) {
        let root = self.project.root();
        let limits = self.limits;
        let mut gaps = Gaps::default();
        let exclusions = Exclusions::of(&self.project, &Graph::default(), &RunContext::default());
        let Some(files) = list(
            Checkout::open(root).as_ref(),
            &exclusions,
            limits,
            &mut gaps,
        ) else {
            return (None, gaps);
        };

        let memo = HashMemo::new(&self.project.state().join(MEMO_DIR), root);
        // All files count as settled.
        let listed_at = SystemTime::now() + Duration::from_secs(60);
        let writer = SnapshotWriter {
            root,
            files: &files,
            limits,
            listed_at,
            memo,
            has_secret: &self.has_secret,
        };
        let mut written = None;
        let mut write =
            |sink: &mut dyn BlobSink| writer.write(sink).map(|snapshot| written = Some(snapshot));
        upload::into_store(&self.store, &|_| {}, &mut write).unwrap();
        let (stored, skipped) = written.unwrap();
        skipped.report(&mut gaps);
        (Some(stored), gaps)
    }

    fn paths(&self) -> String {
        let tree = self.snapshot().0.unwrap().tree;
        Vec::from_iter(
            tree.entries()
                .iter()
                .map(|entry| entry.path.to_str().unwrap()),
        )
        .join(" ")
    }
}

#[test]
fn outside_git_hidden_files_are_recorded_but_no_credentials_and_no_environments() {
    let fixture = Fixture::with(
        "a.py .python-version .config/tool.toml .config/gh/hosts.yml .env .cache/x x.log \
         env/pyvenv.cfg env/bin/python web/node_modules/m.js lib/__pycache__/a.pyc",
    );
    fixture.write(".gitignore", "*.log\n");
    fixture.write("key", "-----BEGIN EC PRIVATE KEY-----\n");
    symlink("a.py", fixture.project.root().join("inside")).unwrap();
    symlink("/etc", fixture.project.root().join("outside")).unwrap();
    for _ in ["read", "remembered"] {
        assert_eq!(
            fixture.paths(),
            ".config/tool.toml .gitignore .python-version a.py inside"
        );
    }

    let gaps = fixture.snapshot().1;
    let expected = [
        ".config/gh/hosts.yml, .env, key (credentials)",
        "outside (links that leave the project)",
    ];
    assert_eq!(gaps.all, expected);
    assert_eq!(gaps.warning(), None);
}

#[test]
fn in_git_tracked_files_are_recorded_unless_they_are_credentials() {
    let fixture = Fixture::with("a.py .env old.log new.log gone .ci/run sub/new sub/keep.log");
    fixture.write(".gitignore", "*.log\n");
    fixture.write("sub/.gitignore", "!keep.log\n");
    fixture.track("a.py .env old.log gone");
    fs::remove_file(fixture.project.root().join("gone")).unwrap();
    let expected = ".ci/run .gitignore a.py old.log sub/.gitignore sub/keep.log sub/new";
    assert_eq!(fixture.paths(), expected);
}

#[test]
fn large_files_are_recorded_by_hash_up_to_a_total() {
    let mut fixture = Fixture::with("a large the-largest");
    fixture.limits.file_bytes = 4;
    fixture.limits.hashed_bytes = 12;
    let (stored, gaps) = fixture.snapshot();
    let tree = stored.unwrap().tree;
    let large = tree.resolve_file(Path::new("large")).unwrap();
    assert_eq!(
        (large.hash, large.is_available()),
        (Digest::of(b"large"), false)
    );
    assert!(!fixture.store.contains(large.hash));
    assert_eq!(tree.get(Path::new("the-largest")), None);
    assert!(
        gaps.warning()
            .unwrap()
            .contains("the-largest (large files exceed")
    );
}

#[test]
fn an_oversized_project_keeps_only_its_tracked_files() {
    let few_files = SnapshotLimits {
        files: 2,
        ..SnapshotLimits::default()
    };
    let few_bytes = SnapshotLimits {
        stored_bytes: 12,
        ..SnapshotLimits::default()
    };
    for limits in [few_files, few_bytes] {
        let fixture = Fixture {
            limits,
            ..Fixture::with("a.py data/1 data/2")
        };
        let (stored, gaps) = fixture.snapshot();
        assert!(stored.is_none() && gaps.all[0].starts_with("all files ("));
        fixture.track("a.py");
        assert_eq!(fixture.paths(), "a.py");
        assert!(fixture.snapshot().1.all[0].starts_with("all untracked files ("));
    }
}

#[test]
fn only_changes_are_stored_and_no_pack_keeps_an_old_version() {
    let fixture = Fixture::with("a b c");
    let first = fixture.snapshot().0.unwrap();
    assert_eq!(fixture.snapshot().0.unwrap().reference, first.reference);

    fixture.write("a", "second");
    let second = fixture.snapshot().0.unwrap();
    assert!(second.blobs.is_disjoint(&first.blobs));
    fixture.write("a", "the third");
    let third = fixture.snapshot().0.unwrap();
    let new: SortedSet<Digest> = third.blobs.difference(&second.blobs).copied().collect();
    assert_eq!(new, [Digest::of(b"the third"), third.reference.root].into());
}

#[test]
fn collected_blobs_are_stored_again() {
    let fixture = Fixture::with("a b");
    fixture.snapshot();
    fixture
        .store
        .remove(&fixture.store.list().unwrap())
        .unwrap();
    let stored = fixture.snapshot().0.unwrap();
    assert!(
        stored
            .blobs
            .iter()
            .all(|blob| fixture.store.contains(*blob))
    );
}

#[test]
fn a_file_that_another_pipeline_recorded_is_still_searched_for_secrets() {
    let mut fixture = Fixture::with("a.py debug.log");
    assert_eq!(fixture.paths(), "a.py debug.log");

    fixture.has_secret = |path| path == Path::new("debug.log");
    assert_eq!(fixture.paths(), "a.py");
}
