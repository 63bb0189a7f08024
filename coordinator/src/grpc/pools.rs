//! `dagmar.v1.PoolService`: defines, lists and removes pools.

use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_common::pool::{self, PoolOccupancy, RateSetting};
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::query::PoolView;
use dagmar_proto::convert::to_status;
use dagmar_proto::transport::RpcServer;
use dagmar_proto::v1;
use dagmar_proto::v1::pool_service_server::PoolService;
use tonic::{Request, Response, Status};

use super::handlers::blocking;
use crate::live_runs::LiveRuns;
use crate::refusals::check_reply;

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
    ) -> Result<Response<v1::SetPoolResponse>, Status> {
        let v1::SetPoolRequest { name, size, rate } = request.into_inner();
        let size = size.ok_or_else(|| to_status(&Error::new(Code::Usage, "`size` is required")))?;
        let rate = rate
            .as_deref()
            .map(str::parse::<RateSetting>)
            .transpose()
            .map_err(|error| to_status(&error))?;
        blocking(&self.pools, move |pools| pools.set_pool(&name, size, rate)).await?;
        Ok(Response::new(v1::SetPoolResponse {}))
    }

    async fn list_pools(
        &self,
        _request: Request<v1::ListPoolsRequest>,
    ) -> Result<Response<v1::ListPoolsResponse>, Status> {
        let pools = blocking(&self.pools, |pools| pools.pools()).await?;
        Ok(Response::new(v1::ListPoolsResponse { pools }))
    }

    async fn remove_pool(
        &self,
        request: Request<v1::RemovePoolRequest>,
    ) -> Result<Response<v1::RemovePoolResponse>, Status> {
        let name = request.into_inner().name;
        blocking(&self.pools, move |pools| pools.remove_pool(&name)).await?;
        Ok(Response::new(v1::RemovePoolResponse {}))
    }
}

impl dagmar_api::PoolService for LiveRuns {
    fn set_pool(&self, name: &str, size: u32, rate: Option<RateSetting>) -> Result<(), Error> {
        pool::check_name(name)?;
        check_reply(self.propose_once(Command::SetPool {
            namespace: self.namespace.clone(),
            name: name.to_owned(),
            size: Some(size),
            rate,
        })?)
    }

    fn pools(&self) -> Result<Vec<v1::Pool>, Error> {
        Ok(self
            .scoped()
            .read(|state| state.pools())?
            .into_iter()
            .map(pool_to_wire)
            .collect())
    }

    fn remove_pool(&self, name: &str) -> Result<(), Error> {
        pool::check_name(name).map_err(|_| pool::not_found(name))?;
        check_reply(self.propose_once(Command::SetPool {
            namespace: self.namespace.clone(),
            name: name.to_owned(),
            size: None,
            rate: None,
        })?)
    }
}

fn pool_to_wire(
    PoolView {
        name,
        occupancy,
        waiting,
    }: PoolView,
) -> v1::Pool {
    let PoolOccupancy {
        size,
        rate,
        used,
        holders,
    } = occupancy;
    v1::Pool {
        name,
        size,
        rate: rate.map(|rate| rate.to_string()),
        used_count: used,
        waiting_count: Some(waiting),
        holders,
    }
}
