//! Tests of the store on a real disk: restarts, refusals, kills and damage.

#![allow(clippy::unwrap_used)]

mod builders;
mod corruption;
mod durability;
mod kills;
mod writer;
