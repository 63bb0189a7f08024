//! `dagmar.v1.NamespaceService`: creates, lists, changes and removes namespaces.

use std::sync::Arc;

use dagmar_access::auth::caller::Caller;
use dagmar_proto::transport::RpcServer;
use dagmar_proto::v1;
use dagmar_proto::v1::namespace_service_server::NamespaceService;
use dagmar_raft_io::audit_scope::AuditScope;
use dagmar_raft_io::refusals::check_reply;
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_scheduler::namespaces::{NamespaceChange, NamespaceSetting};
use dagmar_scheduler::query::NamespaceStatus;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::WHOLE_GPU;
use dagmar_types::namespace::{DESCRIPTION_BYTES_MAX, Namespace, NamespaceSettings, WEIGHT_MAX};
use dagmar_types::role::Role;
use tonic::Request;

use crate::grpc::handlers::blocking;
use crate::namespaces::NamespaceRegistry;

pub struct NamespaceGrpc {
    live: Arc<LiveRuns>,
    registry: Arc<NamespaceRegistry>,
}

impl NamespaceGrpc {
    pub fn server(live: LiveRuns, registry: Arc<NamespaceRegistry>) -> RpcServer {
        NamespaceService::into_server(NamespaceGrpc {
            live: Arc::new(live),
            registry,
        })
    }

    async fn change(&self, name: String, change: NamespaceChange) -> Result<(), Error> {
        let propose = move |live: &LiveRuns| {
            let namespace = Namespace::parse(&name)?;
            check_reply(
                live.handle
                    .propose(Command::Namespace { namespace, change })?,
            )
        };
        blocking(&self.live, propose).await
    }
}

impl NamespaceService for NamespaceGrpc {
    async fn create_namespace(
        &self,
        request: Request<v1::CreateNamespaceRequest>,
    ) -> Result<v1::CreateNamespaceResponse, Error> {
        let v1::CreateNamespaceRequest { name, settings } = request.into_inner();
        self.change(name, NamespaceChange::Create(parse_settings(settings)?))
            .await?;
        Ok(v1::CreateNamespaceResponse {})
    }

    async fn list_namespaces(
        &self,
        request: Request<v1::ListNamespacesRequest>,
    ) -> Result<v1::ListNamespacesResponse, Error> {
        let caller = Caller::of(request.extensions());
        let read = |state: &State, _| state.namespace_statuses();
        let all = blocking(&self.live, move |live| live.read_with_time(read)).await?;
        let visible = all.into_iter().filter_map(|status| {
            let role = caller.role_in(&status.namespace)?;
            Some(summary(role, status))
        });
        Ok(v1::ListNamespacesResponse {
            namespaces: visible.collect(),
        })
    }

    async fn update_namespace(
        &self,
        request: Request<v1::UpdateNamespaceRequest>,
    ) -> Result<v1::UpdateNamespaceResponse, Error> {
        let v1::UpdateNamespaceRequest { name, settings } = request.into_inner();
        AuditScope::set_namespace(&Namespace::parse(&name)?);
        self.change(name, NamespaceChange::Update(parse_settings(settings)?))
            .await?;
        Ok(v1::UpdateNamespaceResponse {})
    }

    async fn remove_namespace(
        &self,
        request: Request<v1::RemoveNamespaceRequest>,
    ) -> Result<v1::RemoveNamespaceResponse, Error> {
        let name = request.into_inner().name;
        blocking(&self.registry, move |registry| {
            registry.remove(&Namespace::parse(&name)?)
        })
        .await?;
        Ok(v1::RemoveNamespaceResponse {})
    }
}

fn parse_settings(changes: Option<v1::NamespaceChanges>) -> Result<Vec<NamespaceSetting>, Error> {
    let v1::NamespaceChanges {
        description,
        weight,
        cpu_millis,
        gpus,
        memory_bytes,
        runs,
    } = changes.unwrap_or_default();
    let invalid = |message: String| Err(Error::new(Code::Usage, message));
    if weight.is_some_and(|weight| !(1..=WEIGHT_MAX).contains(&weight)) {
        return invalid(format!("the weight must be between 1 and {WEIGHT_MAX}"));
    }

    if description
        .as_ref()
        .is_some_and(|text| text.len() > DESCRIPTION_BYTES_MAX)
    {
        return invalid(format!(
            "the description must be at most {DESCRIPTION_BYTES_MAX} bytes"
        ));
    }

    let settings = [
        description.map(NamespaceSetting::Description),
        weight.map(NamespaceSetting::Weight),
        cpu_millis.map(|quota| NamespaceSetting::CpuMillis(quota.limit)),
        gpus.map(|quota| NamespaceSetting::Gpus(quota.limit)),
        memory_bytes.map(|quota| NamespaceSetting::Memory(quota.limit)),
        runs.map(|quota| NamespaceSetting::LiveRuns(quota.limit)),
    ];
    Ok(settings.into_iter().flatten().collect())
}

fn summary(role: Role, status: NamespaceStatus) -> v1::NamespaceSummary {
    let NamespaceSettings {
        description,
        weight,
        quota,
    } = status.settings;
    v1::NamespaceSummary {
        name: status.namespace.to_string(),
        description,
        role: role.to_string(),
        weight,
        quota: Some(v1::NamespaceQuota {
            cpu_millis: quota.cpu_millis,
            gpus: quota.gpus,
            memory_bytes: quota.memory,
            runs: quota.live_runs,
        }),
        usage: Some(v1::NamespaceUsage {
            cpu_millis: status.used.cpu_millis,
            gpus: status.used.gpu_millis.div_ceil(WHOLE_GPU),
            memory_bytes: status.used.memory,
            runs: status.runs,
            queued_runs: status.queued_runs,
            waiting_steps: status.waiting_steps,
        }),
    }
}
