//! Removes the runs, workers, members and namespaces of a load test.
//!
//! Everything is found by asking the cluster, so this also works after the load test was killed.
//! The namespaces go last, because a later cleanup finds the test by them.

use std::time::Instant;

use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::Namespace;
use tokio::time::sleep;

use super::admin::{Admin, PATIENCE, RETRY_DELAY, concurrently, ignore_not_found, timeout_error};
use super::scope::{LABEL, TestScope};
use super::workload::request_id;

const PAGE_SIZE: u32 = 1_000;

pub async fn remove_all(admin: &Admin, scope: &TestScope) -> Result<(), Error> {
    // Runs are cancelled first, so that the steps of removed workers are not placed again.
    cancel_runs(admin, scope).await?;
    // Members go before workers, so that no worker can join after they were listed.
    remove_members(admin, scope).await?;
    remove_workers(admin, scope).await?;
    for namespace in scope.namespaces() {
        remove_runs(&admin.within(namespace), scope).await?;
    }
    for namespace in scope.namespaces() {
        remove_namespace(admin, namespace).await?;
    }
    Ok(())
}

pub async fn cancel_runs(admin: &Admin, scope: &TestScope) -> Result<(), Error> {
    for namespace in scope.namespaces() {
        cancel_open_runs(&admin.within(namespace), scope).await?;
    }
    Ok(())
}

pub async fn has_open_runs(admin: &Admin, scope: &TestScope) -> Result<bool, Error> {
    for namespace in scope.namespaces() {
        let open = run_ids(&admin.within(namespace), scope, &[v1::RunStatus::Running]).await?;
        if !open.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns how many runs were still open.
async fn cancel_open_runs(admin: &Admin, scope: &TestScope) -> Result<usize, Error> {
    let open = run_ids(admin, scope, &[v1::RunStatus::Running]).await?;
    let count = open.len();
    concurrently(open.into_iter().map(|run| cancel(admin.clone(), run))).await?;
    Ok(count)
}

async fn cancel(admin: Admin, run_id: String) -> Result<(), Error> {
    let request = v1::CancelRunRequest {
        request_id: request_id(&format!("cancel {run_id}")),
        run_id,
        reason: "the load test has ended".to_owned(),
        skip_finalizers: false,
    };
    match admin.cancel_run(request).await {
        // The run has ended since it was listed.
        Err(error) if error.code == Code::RunEnded => Ok(()),
        result => ignore_not_found(result),
    }
}

/// The test's own runs with one of these statuses, or all of them if no status is given.
async fn run_ids(
    admin: &Admin,
    scope: &TestScope,
    statuses: &[v1::RunStatus],
) -> Result<Vec<String>, Error> {
    let mut request = v1::ListRunsRequest {
        page_size: PAGE_SIZE,
        tag: scope.name.clone(),
        statuses: statuses.iter().copied().map(i32::from).collect(),
        ..Default::default()
    };
    let mut ids = Vec::new();
    loop {
        let page = admin.list_runs(request.clone()).await?;
        ids.extend(page.runs.into_iter().map(|run| run.run_id));
        if page.next_page_token.is_empty() {
            return Ok(ids);
        }
        request.page_token = page.next_page_token;
    }
}

async fn remove_runs(admin: &Admin, scope: &TestScope) -> Result<(), Error> {
    // Cancelling again catches a submission that was on its way when the test stopped.
    let deadline = Instant::now() + PATIENCE;
    while cancel_open_runs(admin, scope).await? > 0 {
        if Instant::now() > deadline {
            return Err(timeout_error("end the cancelled runs"));
        }
        sleep(RETRY_DELAY).await;
    }

    for batch in run_ids(admin, scope, &[]).await?.chunks(PAGE_SIZE as usize) {
        let request = v1::RemoveRunsRequest {
            run_ids: batch.to_vec(),
            ..Default::default()
        };
        ignore_not_found(admin.remove_runs(request).await)?;
    }
    Ok(())
}

async fn remove_members(admin: &Admin, scope: &TestScope) -> Result<(), Error> {
    let prefix = format!("{}-", scope.name);
    let listed = admin.list_identities(Default::default()).await?;
    for member in listed.members {
        if !member.name.starts_with(&prefix) {
            continue;
        }
        if !member.revoked {
            let target = Some(v1::revoke_request::Target::Name(member.id.clone()));
            admin.revoke(v1::RevokeRequest { target }).await?;
        }
        let request = v1::RemoveMemberRequest { member: member.id };
        ignore_not_found(admin.remove_member(request).await)?;
    }
    Ok(())
}

async fn remove_workers(admin: &Admin, scope: &TestScope) -> Result<(), Error> {
    let is_own_label = |label: &v1::Label| label.key == LABEL && label.value == scope.name;
    let mut request = v1::ListWorkersRequest {
        page_size: PAGE_SIZE,
        ..Default::default()
    };
    loop {
        let page = admin.list_workers(request.clone()).await?;
        let removals = page
            .workers
            .into_iter()
            .filter(|worker| worker.labels.iter().any(is_own_label))
            .map(|worker| admin.clone().ensure_worker_removed(worker.worker_id));
        concurrently(removals).await?;
        if page.next_page_token.is_empty() {
            return Ok(());
        }
        request.page_token = page.next_page_token;
    }
}

async fn remove_namespace(admin: &Admin, namespace: &Namespace) -> Result<(), Error> {
    let left = admin
        .within(namespace)
        .list_runs(Default::default())
        .await?;
    if let Some(v1::RunSummary { run_id, .. }) = left.runs.first() {
        let message =
            format!("the namespace `{namespace}` is kept, because it has the run {run_id}");
        return Err(Error::new(Code::Busy, message).with_help(format!(
            "dagmar rm {run_id} --namespace {namespace}    once it has ended"
        )));
    }
    let name = namespace.to_string();
    ignore_not_found(
        admin
            .remove_namespace(v1::RemoveNamespaceRequest { name })
            .await,
    )
}
