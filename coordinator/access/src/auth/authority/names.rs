//! Valid names for members, which must never be mistaken for a coordinator, a worker or an id.

use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::member::is_name;

/// The name in the certificate of every coordinator.
pub(super) const COORDINATOR: &str = "coordinator";
/// The name in the CA certificate.
pub(super) const AUTHORITY: &str = "authority";
/// The ids of members and tokens have 16 hexadecimal digits, and those of workers have 32.
const ID_DIGITS: [usize; 2] = [16, 32];

/// Rejects an invalid or reserved name for a member.
pub fn check_client_name(name: &str) -> Result<(), Error> {
    let reason = if !is_name(name) {
        "a name consists of up to 64 letters, digits, `-`, `_`, `.` and `@`"
    } else if is_coordinator_name(name) {
        "this name is reserved for coordinators"
    } else if ID_DIGITS.contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        "names of 16 or 32 hexadecimal digits are reserved for IDs"
    } else {
        return Ok(());
    };

    let message = format!("invalid member name \"{}\"", sanitize(name));
    Err(Error::new(Code::Usage, message)
        .with_detail(reason)
        .with_help("choose another name"))
}

pub fn is_coordinator_name(name: &str) -> bool {
    [COORDINATOR, AUTHORITY]
        .iter()
        .any(|reserved| name.eq_ignore_ascii_case(reserved))
}
