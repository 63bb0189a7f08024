//! Implements [`PoolService`] over gRPC.

use dagmar_proto::v1;
use dagmar_proto::v1::pool_service_client::PoolServiceClient;
use dagmar_types::error::Error;
use dagmar_types::pool::RateSetting;

use crate::PoolService;
use crate::client::Client;

impl PoolService for Client {
    fn set_pool(&self, name: &str, size: u32, rate: Option<RateSetting>) -> Result<(), Error> {
        let mut service = PoolServiceClient::new(self.connection());
        let request = v1::SetPoolRequest {
            name: name.to_owned(),
            size: Some(size),
            rate: rate.map(|rate| rate.to_string()),
        };
        self.wait_for(service.set_pool(request)).map(|_| ())
    }

    fn pools(&self) -> Result<Vec<v1::Pool>, Error> {
        let mut service = PoolServiceClient::new(self.connection());
        self.wait_for(service.list_pools(v1::ListPoolsRequest {}))
            .map(|response| response.pools)
    }

    fn remove_pool(&self, name: &str) -> Result<(), Error> {
        let mut service = PoolServiceClient::new(self.connection());
        let request = v1::RemovePoolRequest {
            name: name.to_owned(),
        };
        self.wait_for(service.remove_pool(request)).map(|_| ())
    }
}
