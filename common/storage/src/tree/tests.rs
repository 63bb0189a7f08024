use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};

use dagmar_types::artifact::{Artifact, ArtifactTree, PathPattern};
use dagmar_types::collections::SortedMap;
use dagmar_types::data::Pack;
use tempfile::TempDir;

use super::*;
use crate::BlobStore;
use crate::references::{BlobUse, References};

struct Fixture {
    dir: TempDir,
    store: BlobStore,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(&dir.path().join("store")).unwrap();
        Fixture { dir, store }
    }

    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: impl AsRef<Path>, content: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// `count` distinct files of 10 kB.
    fn write_many(&self, dir: &str, count: usize) {
        for n in 0..count {
            self.write(format!("{dir}/{n:05}"), format!("{n:10}").repeat(1_000));
        }
    }

    fn put(&self, name: &str, earlier: Option<&StoredTree>) -> StoredTree {
        let root = self.path(name);
        let mut sink = self.store.writer().unwrap();
        let mut writer = TreeWriter::new(&mut sink, PackSize::DATA);
        for (_, file) in earlier.iter().flat_map(|stored| stored.tree.files()) {
            writer.reuse(file);
        }

        let mut walk = Walk::new(&root);
        walk.may_follow = Box::new(|_| true);
        for found in walk {
            let (path, found) = found.unwrap();
            let kind = match found {
                Found::File => {
                    let file = File::open(root.join(&path)).unwrap();
                    writer.add_file(path, file).unwrap();
                    continue;
                }
                Found::Link(target) => EntryKind::Link(target.into()),
                Found::EmptyDir => EntryKind::EmptyDir,
                Found::Unsupported(reason) => panic!("{}", reason.error(&path)),
            };

            writer
                .add_entry(Entry {
                    path: path.into(),
                    kind,
                })
                .unwrap();
        }

        let stored = writer
            .finish(&mut |path| File::open(root.join(path)))
            .unwrap();
        sink.commit().unwrap();
        stored
    }

    fn get(&self, stored: &StoredTree, into: &str) -> Result<(), Error> {
        let tree = Tree::load(&self.store, &stored.reference)?;
        Unpacker::new(&self.store, Existing::Keep).unpack(&tree, &self.path(into))
    }

    fn stored_bytes(&self) -> u64 {
        self.store
            .sizes(&self.store.list().unwrap())
            .iter()
            .map(|(_, size)| size)
            .sum()
    }

    fn artifact(&self, base: &str, files: &[(&str, &str)]) -> Artifact {
        let dir = TempDir::new_in(self.dir.path()).unwrap();
        for (name, text) in files.iter() {
            self.write(dir.path().join(name), text);
        }
        let tree = self.put(dir.path().to_str().unwrap(), None).reference;
        Artifact::Tree(ArtifactTree {
            base: base.into(),
            tree,
            paths: tree.hash,
            is_stored: true,
        })
    }

    fn texts(&self, tree: &Tree) -> String {
        let mut reader = ContentReader::new(&self.store);
        let texts = tree.entries().iter().map(|entry| {
            let text = entry
                .content()
                .map(|content| reader.read(content).unwrap())
                .unwrap_or_default();
            format!(
                "{}={}",
                entry.path.display(),
                String::from_utf8(text).unwrap()
            )
        });
        texts.collect::<Vec<_>>().join(" ")
    }
}

fn link(path: &str, target: &str) -> Entry {
    Entry {
        path: Path::new(path).into(),
        kind: EntryKind::Link(Path::new(target).into()),
    }
}

fn empty_file(path: &str) -> Entry {
    let hash = Digest::of(b"");
    let location = FileLocation::Unstored;
    Entry::file(
        path,
        FileContent {
            hash,
            size: 0,
            is_executable: false,
            location,
        },
    )
}

#[test]
fn every_kind_of_entry_round_trips() {
    let fixture = Fixture::new();
    let odd = Path::new("in").join(OsStr::from_bytes(b"caf\xe9 \n*"));
    fixture.write(&odd, "odd");
    fixture.write("in/a/large", vec![7; 1 << 20]);
    fixture.write("in/a.txt", "");
    fixture.write("in/run", "#!/bin/sh");
    fixture.write("outside/weights", "followed");
    fs::set_permissions(fixture.path("in/run"), Permissions::from_mode(0o755)).unwrap();
    fs::create_dir_all(fixture.path("in/empty/deep")).unwrap();
    symlink("../run", fixture.path("in/a/inner")).unwrap();
    symlink("../outside/weights", fixture.path("in/file")).unwrap();
    symlink(fixture.path("outside"), fixture.path("in/dir")).unwrap();
    let stored = fixture.put("in", None);
    fixture.get(&stored, "out").unwrap();
    assert_eq!(fixture.put("out", None).reference, stored.reference);
    assert_eq!(stored.reference.files, 6);
    assert_eq!(
        fs::read_link(fixture.path("out/a/inner")).unwrap(),
        Path::new("../run")
    );
    assert_eq!(
        fs::read(fixture.path("out/dir/weights")).unwrap(),
        b"followed"
    );
    assert!(!fixture.path("out/file").is_symlink() && fixture.path("out/empty/deep").is_dir());
    assert_ne!(
        fs::metadata(fixture.path("out/run"))
            .unwrap()
            .permissions()
            .mode()
            & 0o100,
        0
    );
}

#[test]
fn a_changed_file_is_all_that_is_stored_again() {
    let fixture = Fixture::new();
    fixture.write_many("in", 3_000);
    let first = fixture.put("in", None);
    assert!(first.blobs.len() < 30, "{} blobs", first.blobs.len());

    let before = fixture.stored_bytes();
    fixture.write("in/01500", "changed");
    let second = fixture.put("in", Some(&first));
    assert_eq!(
        second.tree.content_blobs().difference(&first.blobs).count(),
        1
    );
    assert!(
        fixture.stored_bytes() - before < 200_000,
        "one file, one leaf and the branch"
    );
    assert_eq!(
        second.reference.hash,
        fixture.put("in", None).reference.hash
    );

    fixture.get(&second, "out").unwrap();
    assert_eq!(fs::read(fixture.path("out/01500")).unwrap(), b"changed");
}

#[test]
fn packs_that_are_mostly_unused_missing_or_corrupt_are_not_reused() {
    let fixture = Fixture::new();
    fixture.write_many("all", 50);
    fixture.write_many("few", 5);
    let all = fixture.put("all", None);
    let [pack] = Vec::from_iter(all.tree.content_blobs())[..] else {
        panic!("one pack")
    };

    assert!(!fixture.put("few", Some(&all)).blobs.contains(&pack));
    fixture.store.remove(&[pack]).unwrap();
    fixture
        .get(&fixture.put("all", Some(&all)), "after removal")
        .unwrap();
    fs::write(fixture.store.path(pack), "corrupt").unwrap();
    fixture
        .get(&fixture.put("all", Some(&all)), "after corruption")
        .unwrap();
}

#[test]
fn a_flipped_byte_in_any_blob_is_detected() {
    let fixture = Fixture::new();
    fixture.write_many("in", 3);
    fixture.write("in/large", vec![7; 1 << 20]);
    for blob in fixture.put("in", None).blobs {
        let stored = fixture.put("in", None);
        let mut bytes = fs::read(fixture.store.path(blob)).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(fixture.store.path(blob), bytes).unwrap();
        assert_eq!(
            fixture.get(&stored, &blob.to_string()).unwrap_err().code,
            Code::Damaged
        );
    }
}

#[test]
fn a_listing_cannot_lie_about_a_packed_file() {
    let fixture = Fixture::new();
    fixture.write_many("in", 2);
    let stored = fixture.put("in", None);
    let files: Vec<_> = stored
        .tree
        .files()
        .map(|(_, content)| content.clone())
        .collect();
    let forged = FileContent {
        hash: files[1].hash,
        ..files[0].clone()
    };
    assert!(ContentReader::new(&fixture.store).read(&forged).is_err());

    let claimed = TreeRef {
        hash: Digest::of(b"another directory"),
        ..stored.reference
    };
    assert!(Tree::load(&fixture.store, &claimed).is_err());
}

#[test]
fn the_files_of_a_missing_pack_may_be_blobs_of_their_own() {
    let fixture = Fixture::new();
    fixture.write_many("in", 2);
    let stored = fixture.put("in", None);
    let hashes: Vec<_> = stored
        .tree
        .files()
        .map(|(_, content)| content.hash)
        .collect();
    assert!(
        hashes
            .iter()
            .all(|hash| StoredContents::new(&fixture.store).holds(*hash))
    );

    fixture
        .store
        .remove(&Vec::from_iter(stored.tree.content_blobs()))
        .unwrap();
    assert!(!StoredContents::new(&fixture.store).holds(hashes[0]));
    assert_eq!(
        fixture.get(&stored, "out").unwrap_err().code,
        Code::NotFound
    );

    let mut writer = fixture.store.writer().unwrap();
    writer.add_file(&fixture.path("in/00000")).unwrap();
    writer.add_file(&fixture.path("in/00001")).unwrap();
    writer.commit().unwrap();
    fixture.get(&stored, "out").unwrap();
}

#[test]
fn trees_that_would_escape_are_rejected_when_built_and_when_loaded() {
    let fixture = Fixture::new();
    for entries in [
        vec![empty_file("../x")],
        vec![empty_file("/etc/x")],
        vec![empty_file("a/./b")],
        vec![empty_file("a"), empty_file("a")],
        vec![link("a", "/etc")],
        vec![link("a/b", "../../x")],
        vec![link("a", "."), link("b", "a/..")],
        vec![link("a", "b"), empty_file("a/x")],
    ] {
        assert!(Tree::new(entries.clone()).is_err(), "{entries:?}");
        let mut writer = fixture.store.writer().unwrap();
        let root = Tree {
            entries,
            ..Tree::default()
        }
        .store_listing(&mut writer)
        .unwrap()
        .reference
        .root;
        writer.commit().unwrap();
        assert_eq!(
            Tree::load_root(&fixture.store, root).unwrap_err().code,
            Code::BadProject
        );
    }
}

#[test]
fn links_in_the_target_directory_do_not_lead_outside() {
    let fixture = Fixture::new();
    fixture.write("outside/secret", "x");
    fs::create_dir_all(fixture.path("into/a")).unwrap();
    symlink("../outside", fixture.path("into/out")).unwrap();
    symlink("..", fixture.path("into/a/up")).unwrap();
    for existing in [Existing::Keep, Existing::ReplaceFiles, Existing::ReplaceAll] {
        for entry in [
            empty_file("out/secret"),
            empty_file("out/new/x"),
            link("a/up/l", "../outside"),
        ] {
            let tree = Tree::new(vec![entry]).unwrap();
            let unpacked =
                Unpacker::new(&fixture.store, existing).unpack(&tree, &fixture.path("into"));
            assert!(
                unpacked.unwrap_err().message.contains("is outside"),
                "{tree:?}"
            );
        }
    }
    assert_eq!(fs::read_dir(fixture.path("outside")).unwrap().count(), 1);
    assert_eq!(fs::read(fixture.path("outside/secret")).unwrap(), b"x");
}

#[test]
fn a_walk_reports_what_a_tree_cannot_hold() {
    let fixture = Fixture::new();
    fixture.write("in/a/file", "");
    fixture.write("secret", "");
    symlink(fixture.path("in"), fixture.path("in/a/cycle")).unwrap();
    symlink("/nowhere", fixture.path("in/dangling")).unwrap();
    symlink("../secret", fixture.path("in/escaping")).unwrap();
    let root = fixture.path("in").canonicalize().unwrap();
    let mut walk = Walk::new(&root);
    walk.may_follow = Box::new(move |target| target.starts_with(&root));
    let found: Vec<Found> = walk.map(|found| found.unwrap().1).collect();
    let reasons = [
        Unsupported::Cyclic,
        Unsupported::Dangling,
        Unsupported::Escaping,
    ];
    let [cyclic, dangling, escaping] = reasons.map(Found::Unsupported);
    assert_eq!(found, [cyclic, Found::File, dangling, escaping]);
}

#[test]
fn the_last_artifact_with_a_path_wins() {
    let fixture = Fixture::new();
    let artifacts = [
        fixture.artifact(
            "out",
            &[
                ("a", "1"),
                ("b", "1"),
                ("d/x", "1"),
                ("f", "1"),
                ("g/old", "1"),
            ],
        ),
        fixture.artifact(
            "",
            &[
                ("out/b", "2"),
                ("out/d", "2"),
                ("out/f/y", "2"),
                ("out/g", "2"),
            ],
        ),
        fixture.artifact("out/g", &[("new", "3")]),
        fixture.artifact("empty", &[]),
    ];
    let at = |path| fixture.texts(&overlay(&fixture.store, &artifacts, Path::new(path)).unwrap());
    assert_eq!(
        at(""),
        "empty= out/a=1 out/b=2 out/d=2 out/f/y=2 out/g/new=3"
    );
    assert_eq!(
        (at("out/d/x"), at("out/g")),
        (String::new(), "out/g/new=3".to_owned())
    );

    let selected = select(
        &fixture.store,
        &artifacts,
        &PathPattern::new("out/?").unwrap(),
    );
    assert_eq!(fixture.texts(&selected.unwrap()), "out/a=1 out/b=2 out/d=2");
}

#[test]
fn a_link_that_is_selected_without_its_target_becomes_a_file() {
    let fixture = Fixture::new();
    fixture.write("in/v2/weights", "w");
    symlink("v2/weights", fixture.path("in/latest")).unwrap();
    let tree = fixture.put("in", None).reference;
    let artifacts = [Artifact::Tree(ArtifactTree {
        base: "model".into(),
        tree,
        paths: tree.hash,
        is_stored: true,
    })];
    let get = |text| select(&fixture.store, &artifacts, &PathPattern::new(text).unwrap()).unwrap();
    assert_eq!(fixture.texts(&get("model/latest")), "model/latest=w");
    assert_eq!(
        fixture.texts(&get("model")),
        "model/latest= model/v2/weights=w"
    );
}

#[test]
fn any_part_of_a_large_listing_can_be_read_and_all_blobs_are_referenced() {
    let fixture = Fixture::new();
    let entries = (0..20_000).map(|n| empty_file(&format!("{}/{n}", n % 7)));
    let mut writer = fixture.store.writer().unwrap();
    let stored = Tree::new(entries.collect())
        .unwrap()
        .store_listing(&mut writer)
        .unwrap();
    writer.commit().unwrap();
    assert!(stored.blobs.len() > 4);

    for (path, expected) in [
        ("", 20_000),
        ("3", 2_857),
        ("0/0", 1),
        ("6/19998", 1),
        ("7", 0),
    ] {
        let mut count = 0;
        let mut visit = |_| {
            count += 1;
            Ok(())
        };
        for_each_entry(
            &fixture.store,
            stored.reference.root,
            Path::new(path),
            &mut visit,
        )
        .unwrap();
        assert_eq!(count, expected, "{path}");
    }

    let mut visited = SortedMap::new();
    let mut visit = |used: BlobUse| {
        visited.insert(used.blob(), used);
    };
    References::new(&fixture.store, &mut visit)
        .tree(stored.reference.root)
        .unwrap();
    assert!(visited.keys().eq(&stored.blobs));
}

#[test]
fn links_are_followed_only_as_far_as_a_path_can_reach() {
    let link = |path: &str, target: &str| Entry {
        path: Path::new(path).into(),
        kind: EntryKind::Link(Path::new(target).into()),
    };
    let long = "x/".repeat(1_500);
    let to_b = format!("b/{long}");
    let to_c = format!("c/{long}");
    let links = vec![
        link("a", &to_b),
        link("b", &to_c),
        link("d/e", "../f"),
        link("f", "g"),
    ];
    let tree = Tree::new(links).unwrap();
    for (path, expected) in [("d/e/z", Some("g/z")), ("d/ee", Some("d/ee")), ("a", None)] {
        assert_eq!(
            tree.follow_links(Path::new(path)),
            expected.map(PathBuf::from),
            "{path}"
        );
    }
}

/// Readers of a record take `BadProject` for a forged listing, and go on without its files.
#[test]
fn a_combined_listing_over_the_limit_is_not_mistaken_for_an_invalid_one() {
    let entry = Entry {
        path: PathBuf::from("x".repeat(1 << 20)).into(),
        kind: EntryKind::EmptyDir,
    };
    let error = Tree::collect(&crate::NoBlobs, || Ok(Some(entry.clone()))).unwrap_err();
    assert_eq!(error.code, Code::Usage, "{error}");
}

#[test]
fn a_process_hashes_a_packed_file_only_once() {
    verified_files::HASHED_BYTES.set(0);
    let fixture = Fixture::new();
    fixture.write_many("data", 3);
    fixture.get(&fixture.put("data", None), "copy").unwrap();
    assert_eq!(verified_files::HASHED_BYTES.get(), 0);

    let bytes = b"a pack from another host";
    let pack = Pack {
        blob: Digest::of(bytes),
        size: bytes.len() as u32,
    };
    let mut writer = fixture.store.writer().unwrap();
    writer.append(pack.blob, bytes, true).unwrap();
    writer.commit().unwrap();
    let read_at = |offset| {
        ContentReader::new(&fixture.store).read(&FileContent {
            hash: Digest::of(b"pack"),
            size: 4,
            is_executable: false,
            location: FileLocation::Packed {
                pack: pack.into(),
                offset,
            },
        })
    };
    for _ in 0..3 {
        assert_eq!(read_at(2).unwrap(), b"pack");
    }
    assert_eq!(verified_files::HASHED_BYTES.get(), 4);

    // A wrong place is refused every time.
    for _ in 0..2 {
        assert!(read_at(7).is_err());
    }
}

#[test]
fn remembered_files_hide_neither_an_edit_nor_a_forged_listing_nor_corruption() {
    let fixture = Fixture::new();
    fixture.write("data/a", "first");
    fixture.write("data/b", "other");
    let tree = fixture.put("data", None).tree;
    let (_, content) = tree.files().next().unwrap();
    let read = |content| ContentReader::new(&fixture.store).read(content);

    fixture.write("data/a", "wrong");
    let unpacker = Unpacker::new(&fixture.store, Existing::ReplaceFiles);
    unpacker.unpack(&tree, &fixture.path("data")).unwrap();
    assert_eq!(fs::read(fixture.path("data/a")).unwrap(), b"first");

    let mut forged = content.clone();
    forged.hash = Digest::of(b"other");
    assert!(read(&forged).is_err());

    let mut holds_pack_open = ContentReader::new(&fixture.store);
    holds_pack_open.read(content).unwrap();
    fs::write(fixture.store.path(content.blob().unwrap()), "wrongother").unwrap();
    assert!(holds_pack_open.read(content).is_err());
    assert!(read(content).is_err());
}
