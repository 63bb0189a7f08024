//! Who may call a coordinator, and the record of who did.
//!
//! [`auth`] issues and checks credentials; start reading at [`auth::caller`]. [`audit`] keeps the
//! audit log. The middleware that applies both to each call is `coordinator/server/src/authorize.rs`.

pub mod audit;
pub mod auth;
