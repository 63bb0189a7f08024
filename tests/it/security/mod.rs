//! Authentication, isolation and secrets.

pub mod isolation;
pub mod project_safety;
pub mod revocation;
pub mod secrets;
pub mod users;
