//! Updates that die or are overtaken at each of their changes.

use std::fs;
use std::sync::Arc;

use object_store::memory::InMemory;
use tempfile::TempDir;

use super::*;
use crate::NoBlobs;

/// The paths and the contents of three generations.
const GENERATIONS: [&[(&str, &str)]; 3] = [
    &[("kept", "k"), ("model", "0"), ("old", "0"), ("x", "0")],
    &[("kept", "k"), ("model", "1"), ("new", "1"), ("x/y", "1")],
    &[("kept", "k"), ("model", "2"), ("x", "2")],
];

/// A store that calls `event` before one of its changes.
struct Interrupted<'a> {
    store: &'a mut dyn MirrorStore,
    changes_before: i32,
    event: &'a dyn Fn() -> Result<(), Error>,
}

impl Interrupted<'_> {
    fn before_change(&mut self) -> Result<(), Error> {
        self.changes_before -= 1;
        if self.changes_before == -1 {
            (self.event)()?;
        }
        Ok(())
    }
}

impl MirrorStore for Interrupted<'_> {
    fn read_manifest(&mut self, path: &Path) -> Result<Option<Vec<u8>>, Error> {
        self.store.read_manifest(path)
    }

    fn write_manifest(&mut self, path: &Path, bytes: Vec<u8>) -> Result<(), Error> {
        self.before_change()?;
        self.store.write_manifest(path, bytes)
    }

    fn has_manifest_changed(&mut self, path: &Path) -> Result<bool, Error> {
        self.store.has_manifest_changed(path)
    }

    fn list(&mut self, folder: &Path) -> Result<Option<Vec<String>>, Error> {
        self.store.list(folder)
    }

    fn inspect(&mut self, paths: &[PathBuf]) -> Result<Vec<Option<FoundEntry>>, Error> {
        self.store.inspect(paths)
    }

    fn write(&mut self, writes: &[MirrorWrite<'_>]) -> Result<(), Error> {
        for write in writes.chunks(1) {
            self.before_change()?;
            self.store.write(write)?;
        }
        Ok(())
    }

    fn remove(&mut self, paths: &[PathBuf]) -> Result<(), Error> {
        for path in paths.chunks(1) {
            self.before_change()?;
            self.store.remove(path)?;
        }
        Ok(())
    }
}

fn deliver(store: &mut dyn MirrorStore, uid: &str, generation: usize) -> Result<(), Error> {
    let sources = TempDir::new().unwrap();
    let mut entries = SortedMap::new();
    for (name, text) in GENERATIONS[generation] {
        let path = sources.path().join(text);
        fs::write(&path, text).unwrap();
        let hash = Digest::of(text.as_bytes());
        entries.insert(PathBuf::from(name), MirrorEntry::Local { path, hash });
    }
    let mirror = Mirror {
        kind: MirrorKind::Catalog,
        run_id: "r",
        uid,
        generation: generation as u32,
        entries,
        unreadable: Vec::new(),
        inherited: [].into(),
        blobs: &NoBlobs,
    };
    assert!(mirror.update(store)?.blocked.is_empty());
    Ok(())
}

fn assert_has(store: &mut dyn MirrorStore, folder: &str, generation: usize) {
    let folder = Path::new(folder);
    let files = GENERATIONS[generation];
    let names = store.list(folder).unwrap().unwrap();
    assert_eq!(names.len(), files.len(), "{names:?}");
    for (name, text) in files {
        let found = store.inspect(&[folder.join(name)]).unwrap().remove(0);
        assert_eq!(found.unwrap().hash, Digest::of(text.as_bytes()), "{name}");
    }
}

fn client_of(objects: &Arc<InMemory>) -> MirrorBucket {
    let location = BucketLocation::parse("s3://bucket/prefix").unwrap();
    MirrorBucket::with_client(&location, objects.clone()).unwrap()
}

#[test]
fn an_update_may_die_at_any_point() {
    for changes_before in 0..8 {
        let root = TempDir::new().unwrap();
        let mut directory = MirrorDirectory::open(root.path(), "r", "a").unwrap();
        let mut bucket = client_of(&Arc::default());
        let stores: [&mut dyn MirrorStore; 2] = [&mut directory, &mut bucket];
        for store in stores {
            deliver(store, "a", 0).unwrap();
            let mut dying = Interrupted {
                store: &mut *store,
                changes_before,
                event: &|| Err(Error::new(Code::Unreachable, "died")),
            };
            deliver(&mut dying, "a", 1).unwrap_err();
            deliver(store, "a", 2).unwrap();
            // This one comes too late.
            deliver(store, "a", 1).unwrap();
            assert_has(store, "r", 2);
        }
    }
}

#[test]
fn an_update_that_is_overtaken_leaves_nothing_behind() {
    for changes_before in 0..6 {
        let objects = Arc::default();
        let mut slow = Interrupted {
            store: &mut client_of(&objects),
            changes_before,
            event: &|| deliver(&mut client_of(&objects), "a", 2),
        };
        deliver(&mut slow, "a", 0).unwrap();
        assert_has(&mut slow, "r", 2);
    }
}

#[test]
fn two_runs_that_race_for_a_name_both_arrive() {
    let objects = Arc::default();
    let mut slow = Interrupted {
        store: &mut client_of(&objects),
        changes_before: 0,
        event: &|| deliver(&mut client_of(&objects), "b", 2),
    };
    deliver(&mut slow, "a", 0).unwrap();
    assert_has(&mut slow, "r", 2);
    assert_has(&mut slow, "r~a", 0);
}

#[test]
fn a_forged_manifest_removes_nothing_outside_its_mirror() {
    let root = TempDir::new().unwrap();
    let mut store = MirrorDirectory::open(root.path(), "r", "a").unwrap();
    deliver(&mut store, "a", 0).unwrap();
    let victim = root.path().join("victim");
    fs::write(&victim, "0").unwrap();
    let manifest = root.path().join(".dagmar-copies/r.catalog");
    let text = fs::read_to_string(&manifest).unwrap();
    fs::write(&manifest, text.replace("old", "../victim")).unwrap();

    assert_eq!(deliver(&mut store, "a", 1).unwrap_err().code, Code::Damaged);
    assert!(victim.exists());
}
