//! `dagmar.v1.PoolService`: defines, lists and removes pools.

use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_common::pool::{self, PoolId, PoolOccupancy};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::query::PoolView;
use dagmar_proto::v1;
use dagmar_proto::v1::pool_service_server::{PoolService, PoolServiceServer};
use tonic::{Request, Response, Status};

use super::handlers::blocking;
use crate::live_runs::LiveRuns;

pub struct PoolGrpc {
    live: Arc<LiveRuns>,
}

impl PoolGrpc {
    pub fn server(live: LiveRuns) -> PoolServiceServer<PoolGrpc> {
        PoolServiceServer::new(PoolGrpc { live: Arc::new(live) })
    }
}

#[tonic::async_trait]
impl PoolService for PoolGrpc {
    async fn set_pool(
        &self,
        request: Request<v1::SetPoolRequest>,
    ) -> Result<Response<v1::SetPoolResponse>, Status> {
        let v1::SetPoolRequest { name, size } = request.into_inner();
        let set = move |live: &LiveRuns| {
            pool::check_name(&name)?;
            let size = size.ok_or_else(|| Error::new(Code::Usage, "`size` is required"))?;
            live.propose(&Command::SetPool { name, size: Some(size) })
        };
        blocking(&self.live, set).await?;
        Ok(Response::new(v1::SetPoolResponse {}))
    }

    async fn list_pools(
        &self,
        _request: Request<v1::ListPoolsRequest>,
    ) -> Result<Response<v1::ListPoolsResponse>, Status> {
        let pools = blocking(&self.live, |live: &LiveRuns| live.read(State::pools)).await?;
        Ok(Response::new(v1::ListPoolsResponse { pools: pools.into_iter().map(message).collect() }))
    }

    async fn remove_pool(
        &self,
        request: Request<v1::RemovePoolRequest>,
    ) -> Result<Response<v1::RemovePoolResponse>, Status> {
        let name = request.into_inner().name;
        let remove = move |live: &LiveRuns| {
            let id = PoolId::pool(&name);
            let size = live.read(move |state| state.pool_occupancy(&id).size)?;
            size.ok_or_else(|| pool::not_found(&name))?;
            live.propose(&Command::SetPool { name, size: None })
        };
        blocking(&self.live, remove).await?;
        Ok(Response::new(v1::RemovePoolResponse {}))
    }
}

fn message(PoolView { name, occupancy, waiting }: PoolView) -> v1::Pool {
    let PoolOccupancy { size, used, holders } = occupancy;
    v1::Pool { name, size, used_count: used, waiting_count: Some(waiting), holders }
}
