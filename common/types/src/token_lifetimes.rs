//! The default and maximum lifetimes of join tokens and API tokens.
//!
//! `dagmar token create` refuses a longer lifetime, and the coordinator shortens it to the maximum.

pub const JOIN_TOKEN_HOURS_DEFAULT: u64 = 1;
pub const JOIN_TOKEN_HOURS_MAX: u64 = 30 * 24;

pub const API_TOKEN_DAYS_DEFAULT: u64 = 90;
pub const API_TOKEN_DAYS_MAX: u64 = 366;
