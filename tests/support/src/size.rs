//! How much a long test tries: a little by default, and everything with `DAGMAR_TEST_SIZE=full`,
//! which the scripts in `.ci` set.
//!
//! CI runs only the full size, so a quick run must not be able to fail where a full one passes. Let
//! it try some of the same cases, and assert only in a full run that rare situations have occurred.

use std::env;

pub const VARIABLE: &str = "DAGMAR_TEST_SIZE";

pub fn is_full() -> bool {
    match env::var(VARIABLE).unwrap_or_default().as_str() {
        "" | "quick" => false,
        "full" => true,
        other => panic!("{VARIABLE} must be `quick` or `full`, not `{other}`"),
    }
}

pub fn quick_or_full<T>(quick: T, full: T) -> T {
    if is_full() { full } else { quick }
}
