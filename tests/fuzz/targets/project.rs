//! Manifests of code snapshots: decoding and encoding are inverse, and no path escapes.

use std::path::Component;

use dagmar_common::envelope::{EnvelopeKind, HEADER_BYTES, seal};
use dagmar_common::ids::Digest;
use dagmar_storage::{CodeManifest, ManifestContent, ManifestEntry};

/// An encoded manifest without its envelope.
pub fn seeds() -> Vec<Vec<u8>> {
    let file = |path: &str, is_program| {
        let content =
            ManifestContent::File { blob: Digest::of(b"text"), size: 4, is_executable: is_program };
        ManifestEntry { path: path.into(), content }
    };
    let link = ManifestEntry {
        path: "a/link".into(),
        content: ManifestContent::Link { target: "../b/c".into() },
    };
    let manifest = CodeManifest::new(vec![file("a/run.sh", true), file("b/c", false), link]);
    vec![manifest.expect("the manifest is valid").encode()[HEADER_BYTES..].to_vec()]
}

pub fn check(bytes: &[u8]) {
    let Ok(manifest) = CodeManifest::decode(&seal(EnvelopeKind::CodeSnapshot, 1, bytes)) else {
        return;
    };
    assert_eq!(CodeManifest::decode(&manifest.encode()).as_ref(), Ok(&manifest));
    let mut components = manifest.entries().iter().flat_map(|entry| entry.path.components());
    assert!(components.all(|component| matches!(component, Component::Normal(_))), "{manifest:?}");
}
