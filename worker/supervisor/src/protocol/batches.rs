//! Buffers of encoded messages, so that many can be sent with one write.
//!
//! Requests go from the worker daemon to its supervisor process, and events go the other way.

use super::encoding::encode_into;
use super::frames::{append_frame, bodies};
use super::{Event, Request, VERSION};

/// Encoded messages that are sent together. Once it is cleared, the batch keeps `CAPACITY_KEPT`
/// bytes of memory for reuse. What a burst needed beyond that is returned.
#[derive(Debug, Default)]
pub struct Batch<const CAPACITY_KEPT: usize>(Vec<u8>);

pub type RequestBatch = Batch<{ 1 << 20 }>;
pub type EventBatch = Batch<{ 256 << 10 }>;

impl<const CAPACITY_KEPT: usize> Batch<CAPACITY_KEPT> {
    pub fn append(&mut self, other: &Self) {
        self.0.extend_from_slice(&other.0);
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn clear(&mut self) {
        self.0.clear();
        self.0.shrink_to(CAPACITY_KEPT);
    }
}

impl RequestBatch {
    pub fn push(&mut self, request: &Request<'_>) {
        append_frame(&mut self.0, |out| encode_into(&(VERSION, request), out));
    }
}

impl EventBatch {
    pub fn push(&mut self, event: &Event<'_>) {
        append_frame(&mut self.0, |out| encode_into(&(VERSION, event), out));
    }

    pub(super) fn events(&self) -> impl Iterator<Item = Event<'_>> {
        bodies(&self.0).filter_map(|body| Event::decode(body).ok())
    }

    /// Empties the batch and returns only its `Output` events.
    pub fn take_outputs(&mut self) -> EventBatch {
        let batch = std::mem::take(self);
        let mut outputs = EventBatch::default();
        for event in batch.events() {
            if matches!(event, Event::Output { .. }) {
                outputs.push(&event);
            }
        }
        outputs
    }
}
