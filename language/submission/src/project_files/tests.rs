use dagmar_types::context::RunContext;
use dagmar_types::graph::Graph;
use git2::{IndexEntry, Repository};
use tempfile::TempDir;

use super::*;
use crate::ProjectDir;

struct Fixture {
    project: ProjectDir,
    _dir: TempDir,
}

impl Fixture {
    fn with(names: &str) -> Fixture {
        let dir = TempDir::new().unwrap();
        let project = ProjectDir::new(&dir.path().canonicalize().unwrap(), None);
        let fixture = Fixture { project, _dir: dir };
        for name in names.split_whitespace() {
            fixture.write(name, name.as_bytes());
        }
        fixture
    }

    fn write(&self, name: &str, content: &[u8]) {
        let path = self.project.root().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Makes a directory a repository that tracks these files.
    fn init(&self, directory: &str, tracked: &str) -> Repository {
        let repository = Repository::init(self.project.root().join(directory)).unwrap();
        let mut index = repository.index().unwrap();
        for name in tracked.split_whitespace() {
            index.add_path(Path::new(name)).unwrap();
        }
        index.write().unwrap();
        repository
    }

    fn list(&self, purpose: Purpose) -> String {
        let exclusions = Exclusions::of(&self.project, &Graph::default(), &RunContext::default());
        let checkout = Checkout::open(self.project.root());
        let found = ProjectFiles::list(&exclusions, checkout.as_ref(), purpose);
        let names = found.files.iter().map(|(path, _)| path.to_str().unwrap());
        Vec::from_iter(names).join(" ")
    }

    fn uploaded(&self) -> String {
        self.list(Purpose::Upload)
    }

    fn recorded(&self) -> String {
        self.list(Purpose::Record(SnapshotLimits::default()))
    }
}

/// The repository must have a tracked file.
fn add_submodule(repository: &Repository, path: &str) {
    let mut index = repository.index().unwrap();
    let entry = IndexEntry {
        mode: 0o160_000,
        path: path.into(),
        ..index.get(0).unwrap()
    };
    index.add(&entry).unwrap();
    index.write().unwrap();
}

#[test]
fn outside_git_ignored_files_are_neither_uploaded_nor_recorded() {
    let fixture = Fixture::with("a.py a.log out/model sub/b.log sub/keep.log");
    fixture.write(".gitignore", b"*.log\n/out/\n");
    fixture.write("sub/.gitignore", b"!keep.log\n");
    assert_eq!(fixture.uploaded(), "a.py sub/keep.log");
    assert_eq!(
        fixture.recorded(),
        ".gitignore a.py sub/.gitignore sub/keep.log"
    );
}

#[test]
fn outside_git_no_rule_uploads_hidden_files_or_credentials() {
    let fixture = Fixture::with(
        "a.py .python-version .config/tool.toml .env prod.env/a.example keys/id_rsa store/x \
         .dagmar/runs/r/manifest r.tar clone/b.py clone/.hidden clone/test.env",
    );
    fixture.write(".gitignore", b"!*\n");
    fixture.write("store/.gitignore", b"*\n");
    fixture.write("key", b"-----BEGIN EC PRIVATE KEY-----\n");
    fixture.init("clone", ".hidden test.env");
    assert_eq!(fixture.uploaded(), "a.py clone/b.py");
}

#[test]
fn bytecode_is_uploaded_only_without_its_source() {
    let all = "__pycache__/a.x.pyc __pycache__/b.x.pyc a.py a.x.pyc c/__pycache__/d.x.pyc c/d.py";
    let fixture = Fixture::with(all);
    for tracked in ["", all] {
        fixture.init("", tracked);
        assert_eq!(
            fixture.uploaded(),
            "__pycache__/b.x.pyc a.py a.x.pyc c/d.py"
        );
    }
}

#[test]
fn generated_directories_are_uploaded_but_not_recorded() {
    let fixture = Fixture::with("a.js node_modules/m.js env/pyvenv.cfg");
    let all = "a.js env/pyvenv.cfg node_modules/m.js";
    for tracked in ["", all] {
        fixture.init("", tracked);
        assert_eq!(fixture.uploaded(), all);
        assert_eq!(fixture.recorded(), "a.js");
    }
}

#[test]
fn in_git_only_tracked_credentials_are_uploaded() {
    let fixture = Fixture::with(".env test.env .aws/config .ssh/notes.example");
    fixture.init("", "test.env");
    fixture.init(".ssh", "notes.example");
    assert_eq!(fixture.uploaded(), "test.env");
}

#[test]
fn nothing_that_git_ignores_is_uploaded() {
    let fixture = Fixture::with("a.py DUMP.SQL after excluded");
    let repository = fixture.init("", "");
    let mut config = repository.config().unwrap();
    config.set_bool("core.ignorecase", true).unwrap();
    fixture.write(".gitignore", b"*.sql\n# caf\xe9\nafter\n");
    fixture.write(".git/info/exclude", b"excluded\n");
    assert_eq!(fixture.uploaded(), ".gitignore a.py");
}

#[test]
fn a_nested_repository_has_its_own_index_and_rules() {
    let fixture = Fixture::with("clone/a.log clone/b clone/excluded clone/tracked");
    fixture.write(".gitignore", b"*.log\n");
    fixture.init("", "");
    fixture.init("clone", "tracked");
    fixture.write("clone/.git/info/exclude", b"excluded\ntracked\n");

    let expected = ".gitignore clone/a.log clone/b clone/tracked";
    assert_eq!(fixture.uploaded(), expected);
    assert_eq!(fixture.recorded(), expected);
}

#[test]
fn a_nested_repository_does_not_escape_the_outer_rules() {
    let fixture = Fixture::with("ignored/a part/a part/b.log part/.env");
    fixture.write(".gitignore", b"ignored/*\n*.log\n");
    fixture.init("", "part/a");
    fixture.init("ignored", "a");
    fixture.init("part", ".env");
    assert_eq!(fixture.uploaded(), ".gitignore part/a");
}

#[test]
fn a_negation_below_an_ignored_directory_uploads_no_nested_repository() {
    let fixture = Fixture::with("data/customers.csv data/raw/x.dvc");
    fixture.write(".gitignore", b"data/*\n!*.dvc\n");
    fixture.init("", "");
    fixture.init("data", "customers.csv raw/x.dvc");
    assert_eq!(fixture.uploaded(), ".gitignore");
}

#[test]
fn a_tracked_state_directory_of_another_project_is_uploaded() {
    let fixture = Fixture::with("fixtures/.dagmar/manifest");
    fixture.init("", "fixtures/.dagmar/manifest");
    assert_eq!(fixture.uploaded(), "fixtures/.dagmar/manifest");
}

#[test]
fn submodules_are_listed_even_in_an_ignored_directory() {
    let fixture = Fixture::with("vendor/other vendor/lib/.flake8 absent/a absent/.hidden");
    fixture.write(".gitignore", b"vendor\n");
    let repository = fixture.init("", ".gitignore");
    add_submodule(&repository, "vendor/lib");
    add_submodule(&repository, "absent");
    fixture.init("vendor/lib", ".flake8");
    assert_eq!(fixture.uploaded(), ".gitignore absent/a vendor/lib/.flake8");
}
