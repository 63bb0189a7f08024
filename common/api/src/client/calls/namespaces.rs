//! Lists and manages the namespaces of a cluster, for `dagmar namespace`. A namespace separates the
//! runs and files of one team from those of others.

use dagmar_proto::v1;
use dagmar_proto::v1::namespace_service_client::NamespaceServiceClient;
use dagmar_types::error::Error;
use dagmar_types::namespace::Namespace;

use crate::client::Client;

impl Client {
    /// The namespaces in which the caller has a role, with `default` first.
    pub fn namespaces(&self) -> Result<Vec<v1::NamespaceSummary>, Error> {
        let mut service = NamespaceServiceClient::new(self.connection());
        self.wait_for(service.list_namespaces(v1::ListNamespacesRequest {}))
            .map(|response| response.namespaces)
    }

    pub fn create_namespace(
        &self,
        namespace: &Namespace,
        settings: v1::NamespaceChanges,
    ) -> Result<(), Error> {
        let mut service = NamespaceServiceClient::new(self.connection());
        let request = v1::CreateNamespaceRequest {
            name: namespace.to_string(),
            settings: Some(settings),
        };
        self.wait_for(service.create_namespace(request)).map(drop)
    }

    pub fn update_namespace(
        &self,
        namespace: &Namespace,
        settings: v1::NamespaceChanges,
    ) -> Result<(), Error> {
        let mut service = NamespaceServiceClient::new(self.connection());
        let request = v1::UpdateNamespaceRequest {
            name: namespace.to_string(),
            settings: Some(settings),
        };
        self.wait_for(service.update_namespace(request)).map(drop)
    }

    pub fn remove_namespace(&self, namespace: &Namespace) -> Result<(), Error> {
        let mut service = NamespaceServiceClient::new(self.connection());
        let request = v1::RemoveNamespaceRequest {
            name: namespace.to_string(),
        };
        self.wait_for(service.remove_namespace(request)).map(drop)
    }
}
