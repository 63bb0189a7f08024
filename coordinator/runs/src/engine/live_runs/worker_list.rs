//! Lists the workers of a cluster for the API.
//!
//! A long list is read in parts, between which the Raft thread does its other work. Each part
//! continues after the name of the last worker, so a worker that stays is listed exactly once,
//! whichever others join or leave meanwhile.

use std::ops::ControlFlow;

use dagmar_proto::convert::{duration, enforcement_to_wire, worker_id, worker_id_bytes};
use dagmar_proto::v1;
use dagmar_raft_io::handle::ROWS_PER_READ;
use dagmar_scheduler::query::{
    Exclusion, WorkerCondition, WorkerCounts, WorkerPosition, WorkerQuery, WorkerView,
};
use dagmar_state_machine::State;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{SecretLocation, TERMINATION_TIME};
use dagmar_types::ids::WorkerNo;
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::time::{LogTime, Span};

use super::LiveRuns;

/// The workers that one request asks for their usage.
const ASKED_WORKERS_MAX: usize = 100;

/// Who a list of workers is for.
pub enum Audience {
    /// Somebody with a role in the cluster itself, who sees everything.
    Cluster,
    /// A member of only some namespaces, which the predicate selects. Whatever concerns only other
    /// namespaces is hidden.
    Namespaces(Box<dyn Fn(&Namespace) -> bool + Send>),
}

/// The page that is being built. `query.after` advances with each part.
struct Listing {
    audience: Audience,
    query: WorkerQuery,
    page_size: usize,
    now: LogTime,
    response: v1::ListWorkersResponse,
}

impl LiveRuns {
    pub fn list_workers(
        &self,
        audience: Audience,
        request: v1::ListWorkersRequest,
    ) -> Result<v1::ListWorkersResponse, Error> {
        let listing = Listing {
            audience,
            query: WorkerQuery {
                name_prefix: request.name_prefix,
                only_unavailable: request.only_unavailable,
                after: parse_page_token(&request.page_token)?,
                ..WorkerQuery::default()
            },
            page_size: match request.page_size {
                0 => usize::MAX,
                size => size as usize,
            },
            // This read also waits until the local state is current, so the parts need not.
            now: self.read_with_time(|_, now| now)?,
            response: v1::ListWorkersResponse::default(),
        };
        let driver = self.handle.monotonic();
        let listing = driver.read_in_parts(listing, |state, listing| listing.read_part(state))?;
        let mut response = listing.response;
        if request.include_usage {
            self.add_usage(&mut response.workers);
        }
        Ok(response)
    }

    fn add_usage(&self, workers: &mut [v1::WorkerSummary]) {
        let id_of = |worker: &v1::WorkerSummary| Some(worker_id(&worker.worker_id).ok()?.short());
        let asked = workers.iter().take(ASKED_WORKERS_MAX).filter_map(id_of);
        let queries = asked.map(|id| (id, v1::InspectionQuery::default()));
        let inspections = self.logs.inspect(queries.collect());
        for worker in workers {
            worker.usage = id_of(worker).and_then(|id| inspections.get(&id)?.total);
        }
    }
}

impl Audience {
    /// None if nothing is hidden.
    fn visible_namespaces<'a>(&self, state: &'a State) -> Option<Vec<&'a Namespace>> {
        let Audience::Namespaces(is_visible) = self else {
            return None;
        };
        let names = state.namespaces().names();
        Some(names.filter(|name| is_visible(name)).collect())
    }
}

impl Listing {
    /// Adds the next workers to the response. Breaks when the page is complete.
    fn read_part(&mut self, state: &State) -> ControlFlow<()> {
        let visible = self.audience.visible_namespaces(state);
        let is_visible = |served: &NamespaceSet| match &visible {
            Some(names) => names.iter().any(|name| served.contains(name)),
            None => true,
        };

        // Ask for one more worker, to learn whether the list continues.
        let wanted = ROWS_PER_READ.min(self.page_size - self.response.workers.len());
        self.query.limit = wanted + 1;
        let positions = state.worker_page(&self.query, is_visible);
        let has_more = positions.len() > wanted;
        for position in positions.into_iter().take(wanted) {
            if let Some(worker) = state.worker(position.number) {
                self.response.workers.push(match &visible {
                    Some(names) => redacted_summary(names, state, &worker, self.now),
                    None => summary(state, &worker, self.now),
                });
            }
            self.query.after = Some(position);
        }
        if has_more && self.response.workers.len() < self.page_size {
            return ControlFlow::Continue(());
        }

        if has_more && let Some(last) = &self.query.after {
            self.response.next_page_token = format!("{}:{}", last.number.0, last.name);
        }
        self.response.totals = Some(totals(&state.worker_counts(is_visible)));
        ControlFlow::Break(())
    }
}

/// Parses `NUMBER:NAME`, the last worker of the previous page. The first page has an empty token.
fn parse_page_token(token: &str) -> Result<Option<WorkerPosition>, Error> {
    if token.is_empty() {
        return Ok(None);
    }
    if let Some((number, name)) = token.split_once(':')
        && let Ok(number) = number.parse()
    {
        return Ok(Some(WorkerPosition {
            name: name.into(),
            number: WorkerNo(number),
        }));
    }
    Err(Error::new(Code::Usage, "invalid page token")
        .with_help("pass the next_page_token of the previous response, or none for the first page"))
}

fn totals(counts: &WorkerCounts) -> v1::WorkerTotals {
    let all = counts.all();
    let connected = counts.of(&[WorkerCondition::Connected]);
    let lost = counts.of(&[WorkerCondition::Lost]);
    v1::WorkerTotals {
        worker_count: all.workers,
        ready_count: connected.workers - connected.draining,
        unavailable_count: all.workers - connected.workers,
        cpu_millis: all.cpu_millis - lost.cpu_millis,
        cpu_millis_used: all.used_cpu_millis - lost.used_cpu_millis,
    }
}

/// Like [`summary`], but without the details that concern namespaces outside `visible`.
fn redacted_summary(
    visible: &[&Namespace],
    state: &State,
    worker: &WorkerView<'_>,
    now: LogTime,
) -> v1::WorkerSummary {
    let served: Vec<_> = visible
        .iter()
        .filter(|namespace| worker.namespaces.contains(namespace))
        .collect();
    // The label of a secret is visible only to the namespaces to which the secret is granted.
    let visible_label = |(key, value): &(String, String)| {
        let value = served
            .iter()
            .find_map(|namespace| SecretLocation::label_in(namespace, key, value))?;
        Some(v1::Label {
            key: key.clone(),
            value: value.to_owned(),
        })
    };

    let mut summary = summary(state, worker, now);
    summary.exclusions.retain(|exclusion| {
        visible
            .iter()
            .any(|name| name.as_str() == exclusion.namespace)
    });
    summary.labels = worker.labels.iter().filter_map(visible_label).collect();
    if *worker.namespaces != NamespaceSet::All {
        summary.namespaces = served.iter().map(ToString::to_string).collect();
    }
    if let Some(reason) = &mut summary.unhealthy_reason {
        *reason = state.redact_fault(worker.namespaces, reason).to_owned();
    }
    summary
}

fn status_of(worker: &WorkerView<'_>) -> v1::WorkerStatus {
    match worker.ready_session {
        Some(_) if worker.unhealthy_reason.is_some() => v1::WorkerStatus::Unhealthy,
        Some(_) => v1::WorkerStatus::Ready,
        None if worker.is_lost => v1::WorkerStatus::Lost,
        None => v1::WorkerStatus::Disconnected,
    }
}

fn exclusion_summary(exclusion: Exclusion<'_>, now: LogTime) -> v1::WorkerExclusion {
    let series = exclusion.series;
    v1::WorkerExclusion {
        namespace: exclusion.namespace.to_string(),
        failure_count: series.count,
        latest_error: series.latest_error.to_string(),
        time_until_test: Some(duration(Span(series.next_test.0.saturating_sub(now.0)))),
    }
}

fn summary(state: &State, worker: &WorkerView<'_>, now: LogTime) -> v1::WorkerSummary {
    let amount = |(name, amount): (&String, &u64)| v1::ResourceAmount {
        name: name.clone(),
        amount: *amount,
    };
    // The time at which a worker shuts down is stored as a resource, but shown separately.
    let termination = worker
        .resources
        .iter()
        .find(|(name, _)| name == TERMINATION_TIME);
    v1::WorkerSummary {
        worker_id: worker_id_bytes(worker.id),
        name: worker.name.to_string(),
        status: status_of(worker).into(),
        time_since_contact: worker
            .suspended_since
            .map(|since| duration(Span(now.0.saturating_sub(since.0)))),
        draining: worker.is_draining,
        cpu_millis: worker.cpu_millis,
        cpu_millis_used: worker.used_cpu_millis,
        resources: worker
            .resources
            .iter()
            .filter(|(name, _)| name != TERMINATION_TIME)
            .map(|(name, total)| amount((name, total)))
            .collect(),
        resources_used: worker
            .used_resources
            .iter()
            .filter(|(_, used)| **used > 0)
            .map(amount)
            .collect(),
        labels: (worker.labels.iter().cloned())
            .map(|(key, value)| v1::Label { key, value })
            .collect(),
        namespaces: worker.namespaces.to_field(),
        lease_count: worker.leases,
        remaining_lifetime: termination.map(|(_, time)| duration(Span(time.saturating_sub(now.0)))),
        binary_version: worker.binary_version.to_owned(),
        enforcement: enforcement_to_wire(worker.enforcement),
        unhealthy_reason: worker
            .ready_session
            .and(worker.unhealthy_reason)
            .map(str::to_owned),
        lost_after: Some(duration(worker.lost_after)),
        exclusions: state
            .exclusions_of(worker.number)
            .map(|exclusion| exclusion_summary(exclusion, now))
            .collect(),
        usage: None,
    }
}
