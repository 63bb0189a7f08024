//! `dagmar.v1.WebService`: tells the web UI who its user is and which methods work, and creates
//! signed URLs for artifacts.
//!
//! The service gets its data by calling the other gRPC services in this process. Its own calls are
//! never forwarded to the leader, because a URL must be signed by a server that the browser can
//! reach.

use axum::Router;
use dagmar_access::auth::caller::Caller;
use dagmar_access::auth::credential::Credential;
use dagmar_access::auth::rules;
use dagmar_access::auth::signed_url::{ArtifactGrant, UrlSigner};
use dagmar_api::artifacts::stored_content;
use dagmar_daemon::clock;
use dagmar_proto::convert::{from_status, timestamp};
use dagmar_proto::rules::MethodRule;
use dagmar_proto::v1;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_proto::v1::web_service_client::WebServiceClient;
use dagmar_proto::v1::web_service_server::WebService;
use dagmar_types::error::Error;
use dagmar_types::namespace::{NAMESPACE_HEADER, Namespace};
use dagmar_types::role::Role;
use tonic::Request;

use super::download::{file_name, on_behalf_of};
use super::{LOGIN_SERVICE, METHOD_PREFIX, UI_METHODS};

/// The services that neither a directory nor a bundle has.
const CLUSTER_SERVICES: [&str; 5] = [
    "ClusterService/",
    LOGIN_SERVICE,
    "NamespaceService/",
    "PipelineService/",
    "WorkerAdminService/",
];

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
    /// The methods that work here for a caller.
    fn methods(&self, caller: &Caller, namespace: &Namespace) -> Vec<String> {
        UI_METHODS
            .iter()
            .copied()
            .filter(|method| self.is_available(method, caller, namespace))
            .map(str::to_owned)
            .collect()
    }

    fn is_available(&self, method: &str, caller: &Caller, namespace: &Namespace) -> bool {
        let Some(rule) = MethodRule::find(&format!("{METHOD_PREFIX}{method}")) else {
            return false;
        };
        let needs_cluster = CLUSTER_SERVICES
            .iter()
            .any(|service| method.starts_with(service));
        match (self, caller) {
            (_, Caller::Member(member)) => rules::permits(rule, member, namespace),
            (UiSource::Proxy(_) | UiSource::Coordinator(_), _) => true,
            (UiSource::Directory(_), _) => !needs_cluster,
            (UiSource::Bundle(_), _) => {
                !needs_cluster && !method.starts_with("PoolService/") && rule.allows(Role::Viewer)
            }
        }
    }

    /// The part of a session that depends on the caller. `named` is the namespace in the request.
    fn access(&self, caller: &Caller, named: Option<&Namespace>) -> v1::GetSessionResponse {
        let grants = match caller {
            Caller::Member(member) => Some(&member.grants),
            Caller::Local | Caller::Anonymous => None,
        };
        // A user without a cluster-wide role may have no access to `default`, so start elsewhere.
        let first_granted = match grants {
            Some(grants) if grants.cluster.is_none() => grants.namespaces.keys().next(),
            _ => None,
        };
        let namespace = named.or(first_granted).cloned().unwrap_or_default();
        let role = grants.and_then(|grants| grants.role_in(&namespace));
        v1::GetSessionResponse {
            name: caller.submitter().name,
            role: role.map(|role| role.to_string()).unwrap_or_default(),
            methods: self.methods(caller, &namespace),
            namespace: namespace.to_string(),
            ..Default::default()
        }
    }
}

pub(super) struct WebGrpc {
    pub(crate) methods: Router,
    pub(crate) source: UiSource,
    pub(crate) signer: UrlSigner,
}

impl WebService for WebGrpc {
    async fn get_session(
        &self,
        request: Request<v1::GetSessionRequest>,
    ) -> Result<v1::GetSessionResponse, Error> {
        let extensions = request.extensions();
        let access = if let UiSource::Proxy(_) = self.source {
            // Only the cluster knows the user's roles. Ask it with GetSession, which unlike
            // GetCaller works while it has no leader.
            let mut coordinator = WebServiceClient::new(self.methods.clone());
            coordinator
                .get_session(on_behalf_of(extensions, v1::GetSessionRequest {}))
                .await
                .map_err(|status| from_status(&status))?
                .into_inner()
        } else {
            // Without the header, the extension is only a default, and `access` picks a better one.
            let named = if request.metadata().contains_key(NAMESPACE_HEADER) {
                extensions.get::<Namespace>()
            } else {
                None
            };
            self.source.access(&Caller::of(extensions), named)
        };

        let (source, location) = match &self.source {
            UiSource::Directory(name) => (v1::RunSource::Directory, name),
            UiSource::Bundle(name) => (v1::RunSource::Bundle, name),
            UiSource::Proxy(address) | UiSource::Coordinator(address) => {
                (v1::RunSource::Cluster, address)
            }
        };

        Ok(v1::GetSessionResponse {
            source: source.into(),
            location: location.clone(),
            is_coordinator: matches!(self.source, UiSource::Coordinator(_)),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..access
        })
    }

    async fn create_artifact_url(
        &self,
        request: Request<v1::CreateArtifactUrlRequest>,
    ) -> Result<v1::CreateArtifactUrlResponse, Error> {
        let (_, extensions, v1::CreateArtifactUrlRequest { selector, inline }) =
            request.into_parts();
        let mut runs = RunServiceClient::new(self.methods.clone());
        let lookup = on_behalf_of(
            &extensions,
            v1::GetArtifactRequest {
                selector: selector.clone(),
            },
        );
        let artifact = runs
            .get_artifact(lookup)
            .await
            .map_err(|status| from_status(&status))?
            .into_inner()
            .artifact
            .unwrap_or_default();
        let content = stored_content(&artifact)?;
        // A URL of the local user gets only a viewer's rights, not those of the local token.
        let creator = match Caller::of(&extensions) {
            Caller::Member(member) => member.credential.to_string(),
            Caller::Local | Caller::Anonymous => Credential::LocalUrl.to_string(),
        };
        let namespace = extensions
            .get()
            .map(Namespace::to_field)
            .unwrap_or_default();
        let sha256 = content.hash.to_string();
        let created_at = clock::wall().0;
        let grant = ArtifactGrant {
            selector,
            sha256,
            inline,
            creator,
            created_at,
            namespace,
        };
        Ok(v1::CreateArtifactUrlResponse {
            url: self.signer.sign(&grant, file_name(&artifact)),
            expire_time: Some(timestamp(grant.expires_at())),
        })
    }
}

#[cfg(test)]
mod tests {
    use dagmar_access::auth::caller::Identity;
    use dagmar_types::member::Grants;
    use dagmar_types::namespace::NamespaceSet;

    use super::*;

    const COORDINATOR: UiSource = UiSource::Coordinator(String::new());

    fn member(role: Role, scope: &NamespaceSet) -> Caller {
        let identity = Identity::unlisted("anna", role, Credential::None);
        Caller::Member(
            Identity {
                grants: Grants::new(role, scope),
                ..identity
            }
            .into(),
        )
    }

    fn probe(session: &v1::GetSessionResponse) -> [u8; 5] {
        [
            "/GetRun",
            "/ListPools",
            "/CancelRun",
            "/GetPipeline",
            "/DrainWorker",
        ]
        .map(|probe| u8::from(session.methods.iter().any(|method| method.ends_with(probe))))
    }

    #[test]
    fn methods_depend_on_the_source() {
        let check = |source: UiSource| probe(&source.access(&Caller::Local, None));
        assert_eq!(check(UiSource::Bundle(String::new())), [1, 0, 0, 0, 0]);
        assert_eq!(check(UiSource::Directory(String::new())), [1, 1, 1, 0, 0]);
        assert_eq!(check(COORDINATOR), [1; 5]);
    }

    #[test]
    fn methods_depend_on_the_role_in_the_namespace() {
        let ml = NamespaceSet::single("ml".parse().unwrap());
        for (role, named, expected) in [
            (Role::Viewer, None, ("ml", "viewer", [1, 1, 0, 1, 0])),
            (Role::Admin, None, ("ml", "admin", [1, 1, 1, 1, 0])),
            (
                Role::Admin,
                Some(Namespace::DEFAULT),
                ("default", "", [0; 5]),
            ),
        ] {
            let session = COORDINATOR.access(&member(role, &ml), named.as_ref());
            assert_eq!(
                (&*session.namespace, &*session.role, probe(&session)),
                expected
            );
        }
    }

    #[test]
    fn an_admin_may_call_every_method() {
        let admin = member(Role::Admin, &NamespaceSet::All);
        assert_eq!(COORDINATOR.access(&admin, None).methods, UI_METHODS);
    }
}
