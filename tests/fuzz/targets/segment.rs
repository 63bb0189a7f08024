//! Archives: decoding and encoding of manifests and segments are inverse, and entries stay bounded.

use dagmar_run_log::archive_format::{
    ArchiveDecodeError, MANIFEST_VERSION, SEGMENT_VERSION, SegmentInfo, SegmentWriter,
    open_manifest, read_segment, seal_manifest,
};
use dagmar_run_log::{RunLogEntry, unfold};
use dagmar_types::envelope::{EnvelopeKind, HEADER_BYTES, seal};
use dagmar_types::ids::Digest;
use dagmar_types::limits::FOLDED_FRAMES_MAX;

const MANIFEST: &[u8] = include_bytes!("../../golden/files/manifest-v7.bin");
const SEGMENT: &[u8] = include_bytes!("../../golden/files/segment-v7.bin");

/// Encoded segments without their envelope.
pub fn seeds() -> Vec<Vec<u8>> {
    [MANIFEST, SEGMENT]
        .map(|sealed| sealed[HEADER_BYTES..].to_vec())
        .into()
}

/// The entries of a valid archive.
pub fn run_log() -> Vec<RunLogEntry> {
    read(SEGMENT).expect("the golden segment is readable")
}

pub fn check(bytes: &[u8]) {
    if let Ok(manifest) = open_manifest(&seal(EnvelopeKind::Manifest, MANIFEST_VERSION, bytes)) {
        let sealed = seal_manifest(&manifest);
        assert_eq!(open_manifest(&sealed), Ok(manifest));
    }
    let Ok(entries) = read(&seal(EnvelopeKind::Segment, SEGMENT_VERSION, bytes)) else {
        return;
    };

    let mut writer = SegmentWriter::default();
    for entry in &entries {
        assert_eq!(writer.push(entry), None, "one segment is rewritten as two");
    }
    let decoded = writer
        .finish()
        .map_or(Ok(Vec::new()), |(_, bytes)| read(&bytes));
    assert_eq!(decoded.as_ref(), Ok(&entries));

    for entry in entries {
        let inner = if let RunLogEntry::Repeated(alike) = &entry {
            alike.nodes.len() + 1
        } else {
            1
        };

        let mut count = 0;
        let spread = unfold(entry, &mut |_| {
            count += 1;
            Ok::<(), ArchiveDecodeError>(())
        });
        assert_eq!(spread, Ok(()));
        assert!(
            count <= inner * FOLDED_FRAMES_MAX as usize,
            "one entry expands to {count}"
        );
    }
}

fn read(sealed: &[u8]) -> Result<Vec<RunLogEntry>, ArchiveDecodeError> {
    let digest = Digest::of(sealed);
    let length = sealed.len() as u64;
    let mut entries = Vec::new();
    let name = SegmentInfo {
        digest,
        bytes: length,
        entries: 0,
    };
    read_segment(&name, sealed, &mut |entry| {
        entries.push(entry);
        Ok::<(), ArchiveDecodeError>(())
    })?;
    Ok(entries)
}
