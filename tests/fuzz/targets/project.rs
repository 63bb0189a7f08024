//! Manifests of code snapshots: decoding and encoding are inverse, and no path leads out.

use std::path::Component;

use dagmar_common::envelope::{HEAD_BYTES, Kind, seal};
use dagmar_common::ids::Digest;
use dagmar_storage::{CodeManifest, ManifestContent, ManifestEntry};

/// An encoded manifest without its envelope.
pub fn seeds() -> Vec<Vec<u8>> {
    let file = |path: &str, is_program| {
        let content = ManifestContent::File { blob: Digest::of(b"text"), size: 4, is_program };
        ManifestEntry { path: path.into(), content }
    };
    let link = ManifestEntry {
        path: "a/link".into(),
        content: ManifestContent::Link { target: "../b/c".into() },
    };
    let manifest = CodeManifest::new(vec![file("a/run.sh", true), file("b/c", false), link]);
    vec![manifest.expect("it is a project").encode()[HEAD_BYTES..].to_vec()]
}

pub fn check(bytes: &[u8]) {
    let Ok(manifest) = CodeManifest::decode(&seal(Kind::CodeSnapshot, 1, bytes)) else { return };
    assert_eq!(CodeManifest::decode(&manifest.encode()).as_ref(), Ok(&manifest));
    let mut steps = manifest.entries().iter().flat_map(|entry| entry.path.components());
    assert!(steps.all(|step| matches!(step, Component::Normal(_))), "{manifest:?}");
}
