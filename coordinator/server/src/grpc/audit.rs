//! `dagmar.v1.AuditService`: searches the audit log, and takes the records of other coordinators.

use std::ops::Range;
use std::sync::Arc;

use dagmar_access::audit::segments::{self, AuditPage, AuditQuery, AuditSegments};
use dagmar_access::auth::caller::Caller;
use dagmar_proto::convert::{MalformedMessage, timestamp, wall_time};
use dagmar_proto::transport::RpcServer;
use dagmar_proto::v1;
use dagmar_proto::v1::audit_service_server::AuditService;
use dagmar_raft_io::handle::DriverHandle;
use dagmar_state_machine::audit::{AuditKey, AuditOutcome, AuditRecord};
use dagmar_state_machine::command::Command;
use dagmar_types::error::Error;
use dagmar_types::namespace::Namespace;
use dagmar_types::role::Role;
use dagmar_types::time::WallTime;
use tonic::Request;

use crate::grpc::handlers::blocking;

const PAGE_SIZE_MAX: usize = 1_000;

pub struct AuditGrpc {
    driver: Arc<DriverHandle>,
    segments: AuditSegments,
}

impl AuditGrpc {
    pub fn server(driver: DriverHandle, segments: AuditSegments) -> RpcServer {
        AuditService::into_server(AuditGrpc {
            driver: Arc::new(driver),
            segments,
        })
    }
}

impl AuditService for AuditGrpc {
    async fn list_audit_records(
        &self,
        request: Request<v1::ListAuditRecordsRequest>,
    ) -> Result<v1::ListAuditRecordsResponse, Error> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let range = key_range(&request)?;
        let page_size = match request.page_size as usize {
            0 => PAGE_SIZE_MAX,
            size => size.min(PAGE_SIZE_MAX),
        };
        let filter = |record: &AuditRecord| may_read(&caller, record) && matches(&request, record);

        // One more record shows whether there is a next page.
        let query = AuditQuery {
            range,
            filter,
            limit: page_size + 1,
        };
        // The newest records are still in the state, until the archiver moves them to a segment.
        let backlog = blocking(&self.driver, |driver| {
            Ok(driver.read(|state| Vec::from_iter(state.audit().records().cloned()))?)
        });
        let AuditPage { records, warnings } = self.segments.search(&backlog.await?, &query).await?;
        let has_more = records.len() > page_size;
        let records: Vec<_> = records
            .into_values()
            .rev()
            .take(page_size)
            .map(record_to_wire)
            .collect();
        let next_page_token = match records.last() {
            Some(last) if has_more => last.id.clone(),
            _ => String::new(),
        };
        Ok(v1::ListAuditRecordsResponse {
            records,
            next_page_token,
            warnings,
        })
    }

    async fn append_audit_records(
        &self,
        request: Request<v1::AppendAuditRecordsRequest>,
    ) -> Result<v1::AppendAuditRecordsResponse, Error> {
        let records = segments::decode(&request.get_ref().segment)
            .map_err(|_| MalformedMessage("segment"))?;
        blocking(&self.driver, |driver| {
            driver.propose_durably(&Command::Audit(records))
        })
        .await?;
        Ok(v1::AppendAuditRecordsResponse {})
    }
}

/// The keys to search. Pages go from the newest record to the oldest, so the page token, which is
/// the id of the previous page's last record, replaces the end of the range.
fn key_range(request: &v1::ListAuditRecordsRequest) -> Result<Range<AuditKey>, MalformedMessage> {
    let first_key_at = |time| AuditKey { time, nonce: 0 };
    let start = first_key_at(request.start_time.as_ref().map_or(WallTime(0), wall_time));
    let end = if request.page_token.is_empty() {
        let end_time = request.end_time.as_ref().map(wall_time);
        first_key_at(end_time.unwrap_or(WallTime(i64::MAX)))
    } else {
        parse_id(&request.page_token).ok_or(MalformedMessage("page_token"))?
    };
    Ok(start..end)
}

fn may_read(caller: &Caller, record: &AuditRecord) -> bool {
    let role = record
        .namespace
        .as_ref()
        .map_or(caller.cluster_role(), |namespace| caller.role_in(namespace));
    role == Some(Role::Admin)
}

/// Applies the filters of a request. A filter that is not set accepts every record.
fn matches(request: &v1::ListAuditRecordsRequest, record: &AuditRecord) -> bool {
    let accepts = |wanted: &str, actual: &str| wanted.is_empty() || wanted == actual;
    let namespace = record.namespace.as_ref().map_or("", Namespace::as_str);
    let accepts_outcome = match request.outcome() {
        v1::AuditOutcome::Unspecified => true,
        wanted => wanted == outcome_to_wire(record.outcome),
    };

    accepts(&request.caller, &record.caller)
        && accepts(&request.method, &record.method)
        && accepts(&request.namespace, namespace)
        && accepts_outcome
}

fn record_to_wire(record: AuditRecord) -> v1::AuditRecord {
    v1::AuditRecord {
        id: format!("{}-{:016x}", record.key.time.0, record.key.nonce),
        time: Some(timestamp(record.key.time)),
        caller: record.caller,
        address: record.address,
        namespace: record
            .namespace
            .as_ref()
            .map(Namespace::to_string)
            .unwrap_or_default(),
        method: record.method,
        details: record.details.into_iter().collect(),
        outcome: outcome_to_wire(record.outcome).into(),
        reason: record.reason,
        count: record.count,
    }
}

fn parse_id(id: &str) -> Option<AuditKey> {
    let (time, nonce) = id.split_once('-')?;
    let nonce = u64::from_str_radix(nonce, 16).ok()?;
    Some(AuditKey {
        time: WallTime(time.parse().ok()?),
        nonce,
    })
}

fn outcome_to_wire(outcome: AuditOutcome) -> v1::AuditOutcome {
    match outcome {
        AuditOutcome::Succeeded => v1::AuditOutcome::Succeeded,
        AuditOutcome::Denied => v1::AuditOutcome::Denied,
        AuditOutcome::Failed => v1::AuditOutcome::Failed,
    }
}
