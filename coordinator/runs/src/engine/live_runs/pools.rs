//! The pools of a namespace, which are in the replicated state beside its live runs.

use dagmar_api::PoolService;
use dagmar_proto::v1;
use dagmar_raft_io::refusals::check_reply;
use dagmar_scheduler::query::PoolView;
use dagmar_state_machine::command::Command;
use dagmar_types::error::Error;
use dagmar_types::pool::{self, PoolOccupancy, RateSetting};

use super::LiveRuns;

impl PoolService for LiveRuns {
    fn set_pool(&self, name: &str, size: u32, rate: Option<RateSetting>) -> Result<(), Error> {
        pool::check_name(name)?;
        check_reply(self.handle.propose(Command::SetPool {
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
        check_reply(self.handle.propose(Command::SetPool {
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
