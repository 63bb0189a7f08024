//! Pools: limits on the number of steps that run at once, across all runs.
//!
//! A pool is a named semaphore: after `dagmar pool set db 4`, at most four steps with `pool: db`
//! hold a slot at a time. These are the shared types and messages; the scheduler does the counting.
//! A pool can also limit how many of its steps start in a period.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use bincode::{Decode, Encode};

use crate::error::{Code, Error, sanitize, shell_quote};
use crate::graph::{POOL_NAME_RULE, Task, is_pool_name};
use crate::time::Span;

/// The pool in which a task takes a slot. A mutex is a pool of one that needs no definition, and
/// is unrelated to a pool of the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct PoolId {
    pub name: String,
    pub is_mutex: bool,
}

/// The size of a pool, and the steps that are in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolOccupancy {
    /// None if the pool is not defined.
    pub size: Option<u32>,
    pub rate: Option<Rate>,
    /// Slots in use, including those of lost exclusive steps that may still be running.
    pub used: u32,
    /// At most [`HOLDERS_LISTED_MAX`] of the steps that hold a slot, as `RUN/STEP`.
    pub holders: Vec<String>,
}

/// How many attempts of a pool may start in a period, such as `150/s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Rate {
    starts: NonZeroU32,
    period: Span,
}

/// The value of `--rate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RateSetting {
    Unlimited,
    Limited(Rate),
}

pub const HOLDERS_LISTED_MAX: usize = 100;
const RATE_PERIOD_MAX: Span = Span::from_secs(31 * 24 * 3_600);

impl Rate {
    /// Reads `150/s` or `100/15m`.
    pub fn parse(text: &str) -> Option<Rate> {
        let (starts, period) = text.split_once('/')?;
        let period = match period {
            "s" | "m" | "h" | "d" => Span::parse(&format!("1{period}")),
            "min" => Some(Span::from_secs(60)),
            _ => Span::parse_with_unit(period),
        }?;
        let starts = starts.parse().ok()?;
        (period.0 > 0 && period <= RATE_PERIOD_MAX).then_some(Rate { starts, period })
    }

    /// The time between two starts. It is rounded up, so that the rate is not exceeded.
    pub fn interval(self) -> Span {
        Span(self.period.0.div_ceil(self.starts.get().into()))
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let period = self.period.to_exact_text();
        let period = match period.as_str() {
            "1s" => "s",
            "1m" => "m",
            "1h" => "h",
            "24h" => "d",
            other => other,
        };
        write!(f, "{}/{period}", self.starts)
    }
}

impl FromStr for RateSetting {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text == "none" {
            return Ok(RateSetting::Unlimited);
        }
        Rate::parse(text).map(RateSetting::Limited).ok_or_else(|| {
            Error::new(Code::Usage, format!("invalid rate `{}`", sanitize(text)))
                .with_detail("a rate is a whole number of starts above 0, in at most 31 days")
                .with_help("write it like 150/s, 500/m or 1/10s; `none` removes the rate")
        })
    }
}

impl fmt::Display for RateSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RateSetting::Unlimited => f.write_str("none"),
            RateSetting::Limited(rate) => write!(f, "{rate}"),
        }
    }
}

impl PoolId {
    pub fn pool(name: &str) -> Self {
        PoolId {
            name: name.to_owned(),
            is_mutex: false,
        }
    }

    pub fn mutex(name: &str) -> Self {
        PoolId {
            name: name.to_owned(),
            is_mutex: true,
        }
    }

    pub fn of(task: &Task) -> Option<Self> {
        task.mutex
            .as_deref()
            .map(PoolId::mutex)
            .or_else(|| task.pool.as_deref().map(PoolId::pool))
    }

    /// The key with which a step names this pool in a pipeline file.
    pub fn key(&self) -> &'static str {
        if self.is_mutex { "mutex" } else { "pool" }
    }
}

impl fmt::Display for PoolId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} `{}`", self.key(), self.name)
    }
}

/// The command that defines or resizes a pool.
pub fn set_command(name: &str) -> String {
    format!("dagmar pool set {} SIZE", shell_quote(name))
}

pub fn check_name(name: &str) -> Result<(), Error> {
    if is_pool_name(name) {
        return Ok(());
    }
    Err(Error::new(
        Code::Usage,
        format!("invalid pool name `{}`", sanitize(name)),
    )
    .with_help(POOL_NAME_RULE))
}

pub fn not_found(name: &str) -> Error {
    Error::new(Code::NotFound, format!("pool {} not found", sanitize(name)))
        .with_help("dagmar pool ls    lists all pools")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_printed_as_they_are_read() {
        for text in ["150/s", "500/m", "1/10s", "100/15m", "9/d", "none"] {
            assert_eq!(text.parse::<RateSetting>().unwrap().to_string(), text);
        }
        for text in ["150", "0/s", "1.5/s", "1/0s", "1/", "1/5", "1/32d", "-1/s"] {
            assert_eq!(Rate::parse(text), None, "{text}");
        }
        assert_eq!(Rate::parse("3/s").unwrap().interval(), Span(333_334));
    }
}
