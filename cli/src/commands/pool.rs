//! `dagmar pool`: limits how many steps run at once, across all runs.
//!
//! A pool is a named semaphore: a step with `pool: warehouse` holds one of its slots while it runs.

use clap::{Args, Subcommand};
use dagmar_types::formatting::format_count;
use dagmar_types::pool::RateSetting;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::pools as render;
use crate::session::{Session, print_json, print_line, print_lines};

#[derive(Clone, Debug, Args)]
pub struct PoolArguments {
    #[command(subcommand)]
    pub(crate) action: PoolAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum PoolAction {
    /// Define a pool, or change its size and rate. Running steps continue
    Set {
        /// Pool name, as in the `pool` key of steps
        name: String,
        /// Number of steps that may run at once. 0 holds all steps of the pool
        size: u32,
        /// Steps that may start in a period, such as 150/s or 100/15m; `none` for no limit
        /// [default: unchanged]
        #[arg(long)]
        rate: Option<String>,
    },
    /// List pools with the steps that hold their slots
    #[command(visible_alias = "list")]
    Ls {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
        #[arg(hide_default_value = true)]
        output: OutputFormat,
    },
    /// Remove a pool
    #[command(visible_alias = "remove")]
    Rm {
        /// Pool name
        name: String,
    },
}

pub fn execute(session: &Session, action: &PoolAction) -> CommandResult {
    match action {
        PoolAction::Set { name, size, rate } => {
            let rate = rate.as_deref().map(str::parse::<RateSetting>).transpose()?;
            session.pools.set_pool(name, *size, rate)?;

            let slots = format_count(u64::from(*size), "slot");
            let new_rate = match rate {
                Some(RateSetting::Limited(rate)) => format!(" and a rate of {rate}"),
                Some(RateSetting::Unlimited) => " and no rate".to_owned(),
                None => String::new(),
            };
            print_line(format!("pool {name} has {slots}{new_rate}"))?;
        }
        PoolAction::Ls { output } => {
            let pools = session.pools.pools()?;
            if *output == OutputFormat::Json {
                print_json(&pools.iter().map(render::json).collect())?;
            } else if pools.is_empty() {
                session.hint("no pool is defined: dagmar pool set NAME SIZE");
            } else {
                print_lines(render::table(&pools, &session.out))?;
            }
        }
        PoolAction::Rm { name } => {
            session.pools.remove_pool(name)?;
            print_line(format!("removed pool {name}"))?;
        }
    }
    Ok(Exit::Success)
}
