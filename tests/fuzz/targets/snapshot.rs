//! Snapshots: a restored state writes the same snapshot again.

use dagmar_state_machine::State;
use dagmar_types::envelope::{EnvelopeKind, HEADER_BYTES, seal};

/// The rule level of [`GOLDEN_SNAPSHOT`], which is also the version of its envelope.
pub const LEVEL: u16 = 12;
/// One chunk in its envelope.
pub const GOLDEN_SNAPSHOT: &[u8] = include_bytes!("../../golden/files/snapshot-v12.bin");

/// Encoded chunks without their envelope.
pub fn seeds() -> Vec<Vec<u8>> {
    vec![GOLDEN_SNAPSHOT[HEADER_BYTES..].to_vec()]
}

pub fn check(bytes: &[u8]) {
    let Ok(state) = State::restore([seal(EnvelopeKind::SnapshotChunk, LEVEL, bytes)]) else {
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
