//! Recent requests and their replies, so that a repeated request gets the original reply.

use dagmar_state_types::cow_table::Freeze;
use dagmar_state_types::deadlines::Deadlines;
use dagmar_state_types::fields;
use dagmar_state_types::fifo::Fifo;
use dagmar_state_types::per_namespace::TrackedPerNamespace;
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_state_types::stored::{Pack, Reader, RestoreError, Writer};
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{Digest, RequestId};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span};

/// Identifies a request that a client may repeat.
pub(crate) struct RequestKey {
    pub(crate) namespace: Namespace,
    pub(crate) id: RequestId,
    /// Digest of the request's content: the same id with other content is refused.
    pub(crate) content: Digest,
}

/// The remembered requests of all namespaces.
#[derive(Debug, Default)]
pub(crate) struct RequestTable {
    pub(crate) logs: TrackedPerNamespace<RequestLog>,
    /// Derived: when the next request of each namespace expires.
    next_expiry: Deadlines<Namespace, LogTime>,
}

/// Remembered requests, by id and in order of arrival.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestLog {
    pub(crate) rows: Fifo<CompletedRequest, 256>,
    /// Derived from the rows.
    index_by_id: SortedMap<RequestId, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CompletedRequest {
    at: LogTime,
    request: RequestId,
    content: Digest,
    reply: Reply,
}

impl RequestTable {
    pub fn reply_to(&self, namespace: &Namespace, request: RequestId) -> Option<&Reply> {
        Some(&self.logs[namespace].get(request)?.reply)
    }

    /// None if the id of the request is new.
    pub fn reply_to_repetition(&self, request: &RequestKey) -> Option<Reply> {
        let completed = self.logs[&request.namespace].get(request.id)?;
        Some(if completed.content == request.content {
            completed.reply.clone()
        } else {
            Reply::Refused(Refusal::RequestReused)
        })
    }

    pub fn record(&mut self, now: LogTime, request: RequestKey, reply: &Reply) {
        // Such a request is repeated under the same id once the obstacle is gone.
        let is_temporary = matches!(
            reply,
            Reply::RetryLater
                | Reply::Refused(
                    Refusal::NotStaged
                        | Refusal::StaleHistory
                        | Refusal::Limit(_)
                        | Refusal::Maintenance
                )
        );
        if !is_temporary {
            self.logs[&request.namespace].push(CompletedRequest {
                at: now,
                request: request.id,
                content: request.content,
                reply: reply.clone(),
            });
        }
    }

    /// An entry must not visit every namespace. So this looks only at those whose requests have
    /// changed since the last entry, and at those in which one is due to expire.
    pub fn forget_expired(&mut self, now: LogTime, rules: &Ruleset) {
        let mut namespaces = self.logs.take_changed();
        while let Some(namespace) = self.next_expiry.pop_due(now) {
            namespaces.insert(namespace);
        }
        for namespace in namespaces {
            let next_expiry = self.logs.get_untracked(&namespace).and_then(|log| {
                log.expire(now, rules.request_dedup_ttl, rules.request_dedup_count)
            });
            match next_expiry {
                Some(time) => self.next_expiry.set(namespace, time),
                None => self.next_expiry.remove(&namespace),
            }
        }
    }

    /// The new rules may keep requests for a shorter time.
    pub fn on_new_rules(&mut self) {
        self.logs.mark_all_changed();
    }

    pub fn remove_namespace(&mut self, namespace: &Namespace) {
        self.logs.remove(namespace);
    }

    /// Returns a copy for a snapshot, without what is derived.
    pub fn freeze(&mut self) -> Self {
        let logs = self.logs.freeze(|log| RequestLog {
            rows: log.rows.freeze(),
            index_by_id: SortedMap::new(),
        });
        RequestTable::from_logs(logs)
    }

    fn from_logs(logs: TrackedPerNamespace<RequestLog>) -> Self {
        RequestTable {
            logs,
            next_expiry: Deadlines::default(),
        }
    }

    /// Whether the indexes by id match the rows.
    pub fn is_consistent(&self) -> bool {
        self.logs.values().all(|RequestLog { rows, index_by_id }| {
            rows.len() == index_by_id.len() as u64
                && rows
                    .iter()
                    .all(|(index, row)| index_by_id.get(&row.request) == Some(&index))
        })
    }
}

impl RequestLog {
    fn get(&self, request: RequestId) -> Option<&CompletedRequest> {
        self.rows.get(*self.index_by_id.get(&request)?)
    }

    fn push(&mut self, row: CompletedRequest) {
        let request = row.request;
        let index = self.rows.push(row);
        self.index_by_id.insert(request, index);
    }

    /// Forgets the requests that are older than `ttl`, and all but the newest `kept`. Returns when
    /// the next one expires.
    fn expire(&mut self, now: LogTime, ttl: Span, kept: u32) -> Option<LogTime> {
        loop {
            let oldest = self.rows.first()?;
            if oldest.at + ttl > now && self.rows.len() <= u64::from(kept) {
                return Some(oldest.at + ttl);
            }
            self.index_by_id.remove(&oldest.request);
            self.rows.pop();
        }
    }
}

impl Freeze for CompletedRequest {}

fields!(CompletedRequest {
    at,
    request,
    content,
    reply
});

impl Pack for RequestLog {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.varint(self.rows.len());
        for (_, row) in self.rows.iter() {
            row.pack(writer);
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut log = RequestLog::default();
        for _ in 0..reader.varint()? {
            log.push(Pack::unpack(reader)?);
        }
        Ok(log)
    }
}

impl Pack for RequestTable {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.logs.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Pack::unpack(reader).map(RequestTable::from_logs)
    }
}
