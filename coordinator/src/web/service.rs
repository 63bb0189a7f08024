//! `dagmar.v1.WebService`. Like downloads, it is a client of the methods next to it, and is never
//! forwarded: a URL must be signed by a server that the browser can reach.

use axum::Router;
use dagmar_api::artifacts::stored_content;
use dagmar_common::context::Submitter;
use dagmar_common::member::Role;
use dagmar_common::namespace::Namespace;
use dagmar_daemon::clock;
use dagmar_proto::convert::{timestamp, to_status};
use dagmar_proto::v1;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_proto::v1::web_service_client::WebServiceClient;
use dagmar_proto::v1::web_service_server::WebService;
use tonic::{Request, Response, Status};

use super::download::{call, file_name};
use super::signed_url::{ArtifactGrant, UrlSigner};
use super::{METHOD_PREFIX, UI_METHODS};
use crate::auth::caller::Caller;
use crate::auth::credential::Credential;
use crate::auth::rules;

const CLUSTER_SERVICES: [&str; 3] = ["ClusterService/", "PipelineService/", "WorkerAdminService/"];

/// Where the runs of a web UI are, with a name or an address to display.
#[derive(Clone, Debug)]
pub enum UiSource {
    Directory(String),
    Bundle(String),
    /// A cluster behind `dagmar ui`.
    Proxy(String),
    Coordinator(String),
}

impl UiSource {
    /// The methods that work here for a role, or for the local user.
    fn methods(&self, role: Option<Role>) -> Vec<String> {
        let is_available = |method: &&str| {
            let access = rules::of(&format!("{METHOD_PREFIX}{method}"));
            let allows = |role| access.is_some_and(|access| access.allows(role));
            let needs_cluster = CLUSTER_SERVICES.iter().any(|service| method.starts_with(service));
            let exists = match self {
                UiSource::Proxy(_) | UiSource::Coordinator(_) => true,
                UiSource::Directory(_) => !needs_cluster,
                UiSource::Bundle(_) => {
                    !needs_cluster && !method.starts_with("PoolService/") && allows(Role::Viewer)
                }
            };
            exists && role.is_none_or(allows)
        };
        UI_METHODS.iter().copied().filter(is_available).map(str::to_owned).collect()
    }
}

pub(super) struct WebGrpc {
    pub methods: Router,
    pub source: UiSource,
    pub signer: UrlSigner,
}

#[tonic::async_trait]
impl WebService for WebGrpc {
    async fn get_session(
        &self,
        request: Request<v1::GetSessionRequest>,
    ) -> Result<Response<v1::GetSessionResponse>, Status> {
        let Submitter { name, role } = if let UiSource::Proxy(_) = self.source {
            // Unlike GetCaller, this needs no leader.
            let mut coordinator = WebServiceClient::new(self.methods.clone());
            let session = coordinator.get_session(v1::GetSessionRequest {}).await?.into_inner();
            Submitter { name: session.name, role: session.role }
        } else {
            Caller::of(request.extensions()).submitter()
        };
        let (source, location) = match &self.source {
            UiSource::Directory(name) => (v1::RunSource::Directory, name),
            UiSource::Bundle(name) => (v1::RunSource::Bundle, name),
            UiSource::Proxy(address) | UiSource::Coordinator(address) => {
                (v1::RunSource::Cluster, address)
            }
        };
        Ok(Response::new(v1::GetSessionResponse {
            methods: self.source.methods(Role::parse(&role)),
            name,
            role,
            source: source.into(),
            location: location.clone(),
            is_coordinator: matches!(self.source, UiSource::Coordinator(_)),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn create_artifact_url(
        &self,
        request: Request<v1::CreateArtifactUrlRequest>,
    ) -> Result<Response<v1::CreateArtifactUrlResponse>, Status> {
        let (_, extensions, v1::CreateArtifactUrlRequest { selector, inline }) =
            request.into_parts();
        let mut runs = RunServiceClient::new(self.methods.clone());
        let lookup = call(&extensions, v1::GetArtifactRequest { selector: selector.clone() });
        let artifact = runs.get_artifact(lookup).await?.into_inner().artifact.unwrap_or_default();
        let content = stored_content(&artifact).map_err(|error| to_status(&error))?;
        let creator = match Caller::of(&extensions) {
            Caller::Member(member) => member.credential.to_string(),
            Caller::Local | Caller::Anonymous => Credential::LocalUrl.to_string(),
        };
        let namespace = extensions.get().map(Namespace::to_field).unwrap_or_default();
        let (sha256, created_at) = (content.hash.to_string(), clock::wall().0);
        let grant = ArtifactGrant { selector, sha256, inline, creator, created_at, namespace };
        Ok(Response::new(v1::CreateArtifactUrlResponse {
            url: self.signer.sign(&grant, file_name(&artifact)),
            expire_time: Some(timestamp(grant.expires_at())),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_depend_on_the_source_and_the_role() {
        let probes = ["/GetRun", "/ListPools", "/CancelRun", "/GetPipeline", "/DrainWorker"];
        let check = |source: fn(String) -> UiSource, role| {
            let methods = source(String::new()).methods(role);
            probes.map(|probe| u8::from(methods.iter().any(|method| method.ends_with(probe))))
        };
        assert_eq!(check(UiSource::Bundle, None), [1, 0, 0, 0, 0]);
        assert_eq!(check(UiSource::Directory, None), [1, 1, 1, 0, 0]);
        assert_eq!(check(UiSource::Proxy, Some(Role::Viewer)), [1, 1, 0, 1, 0]);
        assert_eq!(check(UiSource::Coordinator, Some(Role::Submitter)), [1, 1, 1, 1, 0]);
        assert_eq!(check(UiSource::Coordinator, None), [1; 5]);
    }

    #[test]
    fn an_admin_may_call_every_method() {
        assert_eq!(UiSource::Coordinator(String::new()).methods(Some(Role::Admin)), UI_METHODS);
    }
}
