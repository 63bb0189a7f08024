//! Implements [`PoolService`] over gRPC.

use dagmar_proto::v1;
use dagmar_types::error::Error;
use dagmar_types::pool::RateSetting;

use crate::PoolService;
use crate::client::Client;

impl PoolService for Client {
    fn set_pool(&self, name: &str, size: u32, rate: Option<RateSetting>) -> Result<(), Error> {
        let request = v1::SetPoolRequest {
            name: name.to_owned(),
            size: Some(size),
            rate: rate.map(|rate| rate.to_string()),
        };
        self.call(request).map(drop)
    }

    fn pools(&self) -> Result<Vec<v1::Pool>, Error> {
        Ok(self.call(v1::ListPoolsRequest {})?.pools)
    }

    fn remove_pool(&self, name: &str) -> Result<(), Error> {
        let request = v1::RemovePoolRequest {
            name: name.to_owned(),
        };
        self.call(request).map(drop)
    }
}
