//! Tests of the whole state machine: a small test language, worked examples, and a model.

mod avoidance;
mod bounds;
pub mod builder;
mod composites;
mod conditions;
mod crashes;
mod exclusive;
mod generated;
mod graph_changes;
pub mod harness;
mod joins;
mod leases;
mod locality;
mod lost_after;
mod maps;
mod memory;
mod model;
mod mutexes;
mod placement;
mod random;
mod reacquire;
mod requests;
mod retry;
mod retry_step;
mod scale;
mod upgrade;
mod values;
