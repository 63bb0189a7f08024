//! Authentication, isolation and secrets.

pub mod access_matrix;
pub mod isolation;
pub mod members;
pub mod project_safety;
pub mod races;
pub mod records;
pub mod revocation;
pub mod users;
