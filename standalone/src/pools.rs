//! The pools of a directory.
//!
//! A pool limits how many steps run at once, across runs. Local runs share no coordinator, so a
//! pool is a directory with its size and a lock file for each slot. Workers take the locks; this
//! module only sets and reports the pools.

use dagmar_api::PoolService;
use dagmar_environment::local::pool_locks;
use dagmar_proto::v1;
use dagmar_storage::files;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::graph::Graph;
use dagmar_types::pool::{self, PoolId, RateSetting};

use crate::{Project, StandaloneBackend};

impl PoolService for StandaloneBackend {
    fn set_pool(&self, name: &str, size: u32, rate: Option<RateSetting>) -> Result<(), Error> {
        pool::check_name(name)?;
        self.project.prepare()?;
        let locks = self.project.mutexes();
        let directory = pool_locks::create(&locks, &PoolId::pool(name))
            .map_err(|error| Error::storage("create", &locks, &error))?;

        // The rate comes first, so that no step takes a new slot without it.
        let rate_file = pool_locks::rate_file(&directory);
        match rate {
            Some(RateSetting::Limited(rate)) => {
                files::replace_durably(&rate_file, pool_locks::rate_text(rate).as_bytes())?;
            }
            Some(RateSetting::Unlimited) => files::remove_if_exists(&rate_file)?,
            None => {}
        }
        files::replace_durably(
            &pool_locks::size_file(&directory),
            format!("{size}\n").as_bytes(),
        )
    }

    fn pools(&self) -> Result<Vec<v1::Pool>, Error> {
        let locks = self.project.mutexes();
        let entries = std::fs::read_dir(pool_locks::pools_directory(&locks))
            .into_iter()
            .flatten();
        let names: SortedSet<String> = entries
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .collect();
        let pools = names.into_iter().map(|name| {
            let occupancy = pool_locks::occupancy(&locks, &PoolId::pool(&name));
            v1::Pool {
                name,
                size: occupancy.size,
                rate: occupancy.rate.map(|rate| rate.to_string()),
                used_count: occupancy.used,
                waiting_count: None,
                holders: occupancy.holders,
            }
        });
        Ok(pools
            .filter(|pool| pool.size.is_some() || pool.used_count > 0)
            .collect())
    }

    /// The lock files of the slots stay, since running steps may hold them.
    fn remove_pool(&self, name: &str) -> Result<(), Error> {
        pool::check_name(name)?;
        let directory = pool_locks::path(&self.project.mutexes(), &PoolId::pool(name));
        let size = pool_locks::size_file(&directory);
        if !size.exists() {
            return Err(pool::not_found(name));
        }
        files::remove_if_exists(&pool_locks::rate_file(&directory))?;
        files::remove_if_exists(&size)
    }
}

/// A warning for each pool that the graph uses, and that is undefined here or has no slots.
pub(crate) fn warnings(project: &Project, graph: &Graph) -> Vec<String> {
    let names: SortedSet<_> = graph
        .tasks
        .iter()
        .filter_map(|task| task.pool.as_deref())
        .collect();
    let mut warnings = Vec::new();
    for name in names {
        let state = match pool_locks::occupancy(&project.mutexes(), &PoolId::pool(name)).size {
            None => "is not defined in this directory, so it is unlimited",
            Some(0) => "has no slots, so its steps will wait",
            Some(_) => continue,
        };
        warnings.push(format!(
            "pool `{name}` {state}: {}",
            pool::set_command(name)
        ));
    }
    warnings
}
