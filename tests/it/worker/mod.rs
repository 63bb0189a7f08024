//! Workers: placement, health and execution environments.

pub mod containers;
pub mod health;
pub mod lost_after;
pub mod out_of_memory;
pub mod placement;
pub mod restarts;
pub mod scaling;
pub mod virtual_environments;
