//! Turns object store errors into messages with a suggested fix.

use std::io::{self, ErrorKind};

use dagmar_common::error::{Code, Error, describe_io_error};
use object_store::Error as StoreError;

/// Servers may respond with a whole HTML page.
const CAUSE_CHARACTERS_MAX: usize = 300;

/// How servers report expired credentials.
const EXPIRED: [&str; 3] = ["ExpiredToken", "TokenRefreshRequired", "token has expired"];
const CLOCK_SKEW: &str = "RequestTimeTooSkewed";

/// `operation` is writing, reading, listing or removing.
pub fn error(url: &str, operation: &str, error: &StoreError) -> Error {
    let reason = cause(error);
    let error_with = |code, message: String| Error::new(code, message).with_detail(&reason);
    if reason.contains(CLOCK_SKEW) {
        return error_with(
            Code::Forbidden,
            format!("{url} refuses this host, because its clock is off"),
        )
        .with_help("timedatectl set-ntp true    then the same again");
    }
    if EXPIRED.iter().any(|marker| reason.contains(marker)) {
        return error_with(
            Code::Forbidden,
            format!("the credentials of this host for {url} have expired"),
        )
        .with_help(
            "new values for AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, \
                 then start the same program again",
        );
    }
    let denied_message = || format!("{url} denies {operation} to this host");
    match error {
        _ if os_error(error).is_some_and(|source| source.kind() == ErrorKind::PermissionDenied) => {
            error_with(Code::Forbidden, denied_message())
                .with_help("chmod, or the same as the user who owns it")
        }
        _ if os_error(error).is_some_and(|source| source.kind() == ErrorKind::StorageFull) => {
            error_with(Code::Unreachable, format!("{url} is full"))
                .with_help("free some space there")
        }
        StoreError::PermissionDenied { .. } => {
            error_with(Code::Forbidden, denied_message()).with_help(HELP_CREDENTIALS)
        }
        StoreError::Unauthenticated { .. } => error_with(
            Code::Forbidden,
            format!("{url} does not accept the credentials of this host"),
        )
        .with_help(HELP_CREDENTIALS),
        StoreError::NotFound { .. } => {
            error_with(Code::NotFound, format!("{url} has no such object or bucket"))
                .with_help("create the bucket, or name another one")
        }
        _ => error_with(Code::Unreachable, format!("{operation} fails in {url}"))
            .with_help(HELP_ENDPOINT),
    }
}

const HELP_CREDENTIALS: &str =
    "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a role of this host";
const HELP_ENDPOINT: &str = "AWS_ENDPOINT_URL and AWS_REGION, if they do not lead to the store";

fn chain(error: &StoreError) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error as &(dyn std::error::Error + 'static)), |source| {
        source.source()
    })
}

fn os_error(error: &StoreError) -> Option<&io::Error> {
    chain(error).find_map(|error| error.downcast_ref())
}

/// The root cause, on one line.
pub fn cause(error: &StoreError) -> String {
    let text = match (os_error(error), chain(error).last()) {
        (Some(error), _) => describe_io_error(error),
        (None, last) => last.map_or_else(String::new, ToString::to_string),
    };
    let mut line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = line.char_indices().nth(CAUSE_CHARACTERS_MAX) {
        line.truncate(end);
    }
    line
}
