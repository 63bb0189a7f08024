//! Recent requests and their replies, so that a repeated request gets the original reply.

use dagmar_common::collections::SortedMap;
use dagmar_common::ids::{Digest, RequestId};
use dagmar_common::time::{LogTime, Span};

use super::cow_table::Freeze;
use super::fifo::Fifo;
use crate::effect::Reply;

#[derive(Clone, Debug, Default)]
pub(crate) struct Requests {
    pub log: RequestLog,
}

/// Remembered requests, by id and in order of arrival.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestLog {
    pub rows: Fifo<CompletedRequest, 256>,
    /// Derived from the rows.
    index_by_id: SortedMap<RequestId, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CompletedRequest {
    pub at: LogTime,
    pub request: RequestId,
    /// Digest of the request's content: the same id with other content is refused.
    pub content: Digest,
    pub reply: Reply,
}

impl Requests {
    pub fn insert(&mut self, now: LogTime, request: RequestId, content: Digest, reply: Reply) {
        self.log.push(CompletedRequest {
            at: now,
            request,
            content,
            reply,
        });
    }

    /// Forgets the requests that are older than `ttl`, and all but the newest `kept`. Returns when
    /// the next one expires.
    pub fn expire(&mut self, now: LogTime, ttl: Span, kept: u32) -> Option<LogTime> {
        loop {
            let oldest = self.log.rows.first()?;
            if oldest.at + ttl > now && self.log.rows.len() <= u64::from(kept) {
                return Some(oldest.at + ttl);
            }
            self.log.index_by_id.remove(&oldest.request);
            self.log.rows.pop();
        }
    }

    /// Returns a copy that later writes do not change. Lookups need [`Requests::rebuild_indexes`] first.
    pub fn freeze(&mut self) -> Self {
        Requests {
            log: RequestLog {
                rows: self.log.rows.freeze(),
                index_by_id: SortedMap::new(),
            },
        }
    }

    /// Rebuilds what is derived from the rows.
    pub fn rebuild_indexes(&mut self) {
        let RequestLog { rows, index_by_id } = &mut self.log;
        *index_by_id = rows
            .iter()
            .map(|(index, row)| (row.request, index))
            .collect();
    }

    /// Whether the index by id matches the rows.
    pub fn is_consistent(&self) -> bool {
        let RequestLog { rows, index_by_id } = &self.log;
        rows.len() == index_by_id.len() as u64
            && rows
                .iter()
                .all(|(index, row)| index_by_id.get(&row.request) == Some(&index))
    }
}

impl RequestLog {
    pub fn get(&self, request: &RequestId) -> Option<&CompletedRequest> {
        self.rows.get(*self.index_by_id.get(request)?)
    }

    pub fn push(&mut self, row: CompletedRequest) {
        let request = row.request;
        let index = self.rows.push(row);
        self.index_by_id.insert(request, index);
    }
}

impl Freeze for CompletedRequest {}
