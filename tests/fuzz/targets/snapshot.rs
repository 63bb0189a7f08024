//! Snapshots: a restored state writes the same snapshot again.

use dagmar_common::envelope::{EnvelopeKind, HEADER_BYTES, seal};
use dagmar_coordinator_core::State;

/// The rule level of [`GOLDEN_SNAPSHOT`], which is also the version of its envelope.
pub const LEVEL: u16 = 2;
/// One chunk in its envelope.
pub const GOLDEN_SNAPSHOT: &[u8] = include_bytes!("../../golden/files/snapshot-v2.bin");
/// The same as 0.1.0 wrote it, which an upgrade reads.
const LEVEL_1_SNAPSHOT: &[u8] = include_bytes!("../../golden/files/snapshot-v1.bin");

/// Encoded chunks without their envelope.
pub fn seeds() -> Vec<Vec<u8>> {
    let chunks = [LEVEL_1_SNAPSHOT, GOLDEN_SNAPSHOT];
    chunks.map(|chunk| chunk[HEADER_BYTES..].to_vec()).into()
}

pub fn check(bytes: &[u8]) {
    for level in 1..=LEVEL {
        check_at(level, bytes);
    }
}

fn check_at(level: u16, bytes: &[u8]) {
    let Ok(state) = State::restore([seal(EnvelopeKind::SnapshotChunk, level, bytes)]) else {
        return;
    };
    let written = encode(state);
    let restored = State::restore(&written).expect("a written snapshot can be restored");
    assert_eq!(encode(restored), written);
}

fn encode(mut state: State) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    let written = state.freeze().write(&mut |chunk| {
        chunks.push(chunk.to_vec());
        Ok(())
    });
    written.expect("writing to memory cannot fail");
    chunks
}
