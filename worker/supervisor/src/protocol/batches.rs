//! Buffers of encoded messages, so that many can be sent with one write.
//!
//! Requests go from the worker daemon to its supervisor process, and events go the other way.

use super::encoding::encode_into;
use super::frames::{append_frame, bodies};
use super::{Event, Request, VERSION};

/// The memory that a cleared batch keeps for reuse. What a burst needed beyond it is returned.
const REQUEST_CAPACITY_KEPT: usize = 1 << 20;
const EVENT_CAPACITY_KEPT: usize = 256 << 10;

/// Encoded requests that are sent together.
#[derive(Debug, Default)]
pub struct RequestBatch(Vec<u8>);

/// Encoded events that are sent together.
#[derive(Debug, Default)]
pub struct EventBatch(Vec<u8>);

impl RequestBatch {
    pub fn push(&mut self, request: &Request<'_>) {
        append_frame(&mut self.0, |out| encode_into(&(VERSION, request), out));
    }

    pub fn append(&mut self, other: &RequestBatch) {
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
        self.0.shrink_to(REQUEST_CAPACITY_KEPT);
    }
}

impl EventBatch {
    pub fn push(&mut self, event: &Event<'_>) {
        append_frame(&mut self.0, |out| encode_into(&(VERSION, event), out));
    }

    pub fn append(&mut self, other: &EventBatch) {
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
        self.0.shrink_to(EVENT_CAPACITY_KEPT);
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
