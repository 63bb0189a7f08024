//! The Python environments of steps: builds them, and reads which packages they have.
//!
//! Start with [`virtual_environment`]. [`installer`] has the commands of uv and pip, with which a
//! local run also rebuilds the recorded environments of its project.

pub mod bytecode;
pub mod installer;
pub mod packages;
pub mod virtual_environment;
