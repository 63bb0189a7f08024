//! Log entries: decoding and encoding are inverse, and any entry leaves a valid state.

use dagmar_state_machine::State;
use dagmar_state_machine::command::LogPosition;
use dagmar_state_machine::stored::{decode_batch, encode_batch};
use dagmar_state_types::effect::ApplyOutput;
use dagmar_state_types::payload::{decode_parameters, encode_parameters};
use dagmar_types::envelope::{EnvelopeKind, HEADER_BYTES, seal};
use dagmar_types::ids::LogIndex;

use super::snapshot::{GOLDEN_SNAPSHOT, LEVEL};

const GOLDEN_BATCH: &[u8] = include_bytes!("../../golden/files/batch-v12.bin");

/// Encoded batches without their envelope.
pub fn seeds() -> Vec<Vec<u8>> {
    let body = &GOLDEN_BATCH[HEADER_BYTES..];
    decode_batch(&sealed(body)).expect("the seed reaches the state machine");
    vec![body.to_vec()]
}

fn sealed(body: &[u8]) -> Vec<u8> {
    seal(EnvelopeKind::Batch, LEVEL, body)
}

pub fn check(bytes: &[u8]) {
    if let Ok(parameters) = decode_parameters(bytes) {
        let decoded = decode_parameters(&encode_parameters(&parameters));
        assert_eq!(decoded, Ok(parameters));
    }
    let Ok(batch) = decode_batch(&sealed(bytes)) else {
        return;
    };

    let mut encoded = Vec::new();
    encode_batch(&batch, &mut encoded);
    assert_eq!(decode_batch(&encoded).as_ref(), Ok(&batch));

    let mut state = State::restore([GOLDEN_SNAPSHOT]).expect("it is valid");
    let index = LogIndex(state.last_applied().0 + 1);
    let mut applied = ApplyOutput::default();
    let commands = batch.commands.len();
    state.apply(
        LogPosition {
            index,
            term: batch.term,
        },
        batch,
        &mut applied,
    );
    assert_eq!(applied.replies.len(), commands);
    assert_eq!(state.check(), Ok(()));
}
