//! `dagmar.v1.PoolService`: defines, lists and removes pools.

use std::sync::Arc;

use dagmar_proto::transport::RpcServer;
use dagmar_proto::v1;
use dagmar_proto::v1::pool_service_server::PoolService;
use dagmar_types::error::{Code, Error};
use dagmar_types::pool::RateSetting;
use tonic::Request;

use super::handlers::blocking;

pub struct PoolGrpc {
    pools: Arc<dyn dagmar_api::PoolService>,
}

impl PoolGrpc {
    pub fn server(pools: Arc<dyn dagmar_api::PoolService>) -> RpcServer {
        PoolService::into_server(PoolGrpc { pools })
    }
}

impl PoolService for PoolGrpc {
    async fn set_pool(
        &self,
        request: Request<v1::SetPoolRequest>,
    ) -> Result<v1::SetPoolResponse, Error> {
        let v1::SetPoolRequest { name, size, rate } = request.into_inner();
        let size = size.ok_or_else(|| Error::new(Code::Usage, "`size` is required"))?;
        let rate = rate.as_deref().map(str::parse::<RateSetting>).transpose()?;
        blocking(&self.pools, move |pools| pools.set_pool(&name, size, rate)).await?;
        Ok(v1::SetPoolResponse {})
    }

    async fn list_pools(
        &self,
        _request: Request<v1::ListPoolsRequest>,
    ) -> Result<v1::ListPoolsResponse, Error> {
        let pools = blocking(&self.pools, |pools| pools.pools()).await?;
        Ok(v1::ListPoolsResponse { pools })
    }

    async fn remove_pool(
        &self,
        request: Request<v1::RemovePoolRequest>,
    ) -> Result<v1::RemovePoolResponse, Error> {
        let name = request.into_inner().name;
        blocking(&self.pools, move |pools| pools.remove_pool(&name)).await?;
        Ok(v1::RemovePoolResponse {})
    }
}
