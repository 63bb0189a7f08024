//! Recent requests and their replies, so that a repeated request gets the original reply.

use std::collections::BTreeMap;

use dagmar_common::ids::{Digest, RequestId};
use dagmar_common::time::{LogTime, Span};

use super::column::Freeze;
use super::fifo::Fifo;
use crate::effect::Reply;

#[derive(Clone, Debug, Default)]
pub(crate) struct Requests {
    pub known: Memory,
}

/// Remembered requests, by id and in order of arrival.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memory {
    pub rows: Fifo<AnsweredRequest, 256>,
    /// Derived from the rows.
    places: BTreeMap<RequestId, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AnsweredRequest {
    pub at: LogTime,
    pub request: RequestId,
    /// Digest of the request's content: the same id with other content is refused.
    pub content: Digest,
    pub reply: Reply,
}

impl Requests {
    pub fn remember(&mut self, now: LogTime, request: RequestId, content: Digest, reply: Reply) {
        self.known.push(AnsweredRequest { at: now, request, content, reply });
    }

    pub fn forget_old(&mut self, now: LogTime, memory: Span) {
        while let Some(oldest) = self.known.rows.first() {
            if oldest.at + memory > now {
                return;
            }
            self.known.places.remove(&oldest.request);
            self.known.rows.pop();
        }
    }

    /// Returns a copy that later writes do not change. Lookups need [`Requests::derive`] first.
    pub fn freeze(&mut self) -> Self {
        Requests { known: Memory { rows: self.known.rows.freeze(), places: BTreeMap::new() } }
    }

    /// Rebuilds what is derived from the rows.
    pub fn derive(&mut self) {
        let Memory { rows, places } = &mut self.known;
        *places = rows.iter().map(|(place, row)| (row.request, place)).collect();
    }

    /// Whether the index by id matches the rows.
    pub fn is_true(&self) -> bool {
        let Memory { rows, places } = &self.known;
        let found =
            |(place, row): (u64, &AnsweredRequest)| places.get(&row.request) == Some(&place);
        rows.len() == places.len() as u64 && rows.iter().all(found)
    }
}

impl Memory {
    pub fn get(&self, request: &RequestId) -> Option<&AnsweredRequest> {
        self.rows.get(*self.places.get(request)?)
    }

    pub fn push(&mut self, row: AnsweredRequest) {
        let request = row.request;
        let place = self.rows.push(row);
        self.places.insert(request, place);
    }
}

impl Freeze for AnsweredRequest {}
