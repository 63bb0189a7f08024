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
            format!("{url} rejected the request because this host's clock is wrong"),
        )
        .with_help("timedatectl set-ntp true    then run the command again");
    }
    if EXPIRED.iter().any(|marker| reason.contains(marker)) {
        return error_with(
            Code::Forbidden,
            format!("this host's credentials for {url} have expired"),
        )
        .with_help(
            "renew AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, then restart \
             the process",
        );
    }
    let denied_message = || format!("access denied while {operation} objects in {url}");
    match error {
        _ if os_error(error).is_some_and(|source| source.kind() == ErrorKind::PermissionDenied) => {
            error_with(Code::Forbidden, denied_message())
                .with_help("run the command as the store's owner, or change the permissions")
        }
        _ if os_error(error).is_some_and(|source| source.kind() == ErrorKind::StorageFull) => {
            error_with(Code::Unreachable, format!("{url} is full"))
                .with_help("free up space in the store")
        }
        StoreError::PermissionDenied { .. } => {
            error_with(Code::Forbidden, denied_message()).with_help(HELP_CREDENTIALS)
        }
        StoreError::Unauthenticated { .. } => {
            error_with(Code::Forbidden, format!("{url} rejected this host's credentials"))
                .with_help(HELP_CREDENTIALS)
        }
        StoreError::NotFound { .. } => {
            error_with(Code::NotFound, format!("object or bucket not found in {url}"))
                .with_help("create the bucket, or use another one")
        }
        _ => error_with(Code::Unreachable, format!("error while {operation} objects in {url}"))
            .with_help(HELP_ENDPOINT),
    }
}

const HELP_CREDENTIALS: &str =
    "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or this host's IAM role";
const HELP_ENDPOINT: &str = "check AWS_ENDPOINT_URL and AWS_REGION";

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
