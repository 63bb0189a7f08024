//! Tests of the whole state machine: a small test language, worked examples, and a model.

mod again;
mod avoidance;
mod bounds;
mod care;
mod changed;
mod composites;
mod conditions;
mod crashes;
pub mod drawing;
mod joins;
mod leases;
mod lost_after;
mod memory;
mod model;
mod mutexes;
mod near;
mod placement;
mod random;
mod regain;
mod requests;
mod retry;
mod scale;
mod upgrade;
mod values;
pub mod world;
mod written;
