//! Calls about the pools of a cluster.

use dagmar_api::PoolService;
use dagmar_common::error::Error;
use dagmar_proto::v1;
use dagmar_proto::v1::pool_service_client::PoolServiceClient;

use crate::Client;

impl PoolService for Client {
    fn set_pool(&self, name: &str, size: u32) -> Result<(), Error> {
        let mut service = PoolServiceClient::new(self.connection());
        let request = v1::SetPoolRequest {
            name: name.to_owned(),
            size: Some(size),
        };
        self.call(|_| async move { service.set_pool(request).await })
            .map(|_| ())
    }

    fn pools(&self) -> Result<Vec<v1::Pool>, Error> {
        let mut service = PoolServiceClient::new(self.connection());
        self.call(|_| async move { service.list_pools(v1::ListPoolsRequest {}).await })
            .map(|response| response.pools)
    }

    fn remove_pool(&self, name: &str) -> Result<(), Error> {
        let mut service = PoolServiceClient::new(self.connection());
        let request = v1::RemovePoolRequest {
            name: name.to_owned(),
        };
        self.call(|_| async move { service.remove_pool(request).await })
            .map(|_| ())
    }
}
