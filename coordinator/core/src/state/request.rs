//! Recent requests and their replies, so that a repeated request gets the original reply.

use std::collections::BTreeMap;

use dagmar_common::ids::{Digest, RequestId};
use dagmar_common::time::{LogTime, Span};

use super::column::Freeze;
use super::fifo::Fifo;
use crate::effect::Reply;

#[derive(Clone, Debug, Default)]
pub(crate) struct Requests {
    pub known: RequestLog,
}

/// Remembered requests, by id and in order of arrival.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestLog {
    pub rows: Fifo<AnsweredRequest, 256>,
    /// Derived from the rows.
    index_by_id: BTreeMap<RequestId, u64>,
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
            self.known.index_by_id.remove(&oldest.request);
            self.known.rows.pop();
        }
    }

    /// Returns a copy that later writes do not change. Lookups need [`Requests::derive`] first.
    pub fn freeze(&mut self) -> Self {
        Requests {
            known: RequestLog { rows: self.known.rows.freeze(), index_by_id: BTreeMap::new() },
        }
    }

    /// Rebuilds what is derived from the rows.
    pub fn derive(&mut self) {
        let RequestLog { rows, index_by_id } = &mut self.known;
        *index_by_id = rows.iter().map(|(index, row)| (row.request, index)).collect();
    }

    /// Whether the index by id matches the rows.
    pub fn is_consistent(&self) -> bool {
        let RequestLog { rows, index_by_id } = &self.known;
        let found =
            |(index, row): (u64, &AnsweredRequest)| index_by_id.get(&row.request) == Some(&index);
        rows.len() == index_by_id.len() as u64 && rows.iter().all(found)
    }
}

impl RequestLog {
    pub fn get(&self, request: &RequestId) -> Option<&AnsweredRequest> {
        self.rows.get(*self.index_by_id.get(request)?)
    }

    pub fn push(&mut self, row: AnsweredRequest) {
        let request = row.request;
        let index = self.rows.push(row);
        self.index_by_id.insert(request, index);
    }
}

impl Freeze for AnsweredRequest {}
