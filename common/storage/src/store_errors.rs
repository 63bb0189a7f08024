//! Turns object store errors into messages with a suggested fix.
//!
//! The codes are those for a user's bucket, where a refusal is the user's to fix. A
//! [`SharedStore`](crate::SharedStore) reports the same causes as `Code::StoreUnavailable`.

use std::error::Error as StdError;
use std::io::{self, ErrorKind};

use dagmar_types::error::{Code, Error, describe_io_error};
use object_store::Error as StoreError;

use crate::bucket::Provider;

/// Servers may respond with a whole HTML page.
const CAUSE_CHARACTERS_MAX: usize = 300;

/// How servers report expired credentials.
const EXPIRED: [&str; 5] = [
    "ExpiredToken",
    "TokenRefreshRequired",
    "token has expired",
    "ExpiredAuthenticationToken",
    "Signature not valid in the specified time frame",
];
const CLOCK_SKEW: [&str; 2] = ["RequestTimeTooSkewed", "Request date header too old"];
const FULL: [&str; 2] = ["QuotaExceeded", "StorageFull"];
const MISSING_BUCKET: [&str; 2] = ["NoSuchBucket", "ContainerNotFound"];

const ERRORS_METRIC: &str = "dagmar_store_errors_total";

/// All series start at zero, so that `increase` sees the first error.
pub fn register_counter() {
    metrics::describe_counter!(ERRORS_METRIC, "Number of errors of the shared store");
    for operation in ["reading", "writing", "listing", "removing"] {
        for code in [Code::Unreachable, Code::Forbidden, Code::NotFound] {
            counter(operation, code).increment(0);
        }
    }
    counter("reading", Code::Damaged).increment(0);
}

pub fn count(operation: &str, code: Code) {
    counter(operation, code).increment(1);
}

fn counter(operation: &str, code: Code) -> metrics::Counter {
    let reason = match code {
        Code::Forbidden => "denied",
        Code::NotFound => "not_found",
        Code::Damaged => "corrupt",
        _ => "unavailable",
    };
    metrics::counter!(ERRORS_METRIC, "operation" => operation.to_owned(), "reason" => reason)
}

/// `operation` is writing, reading, listing or removing.
pub fn error(url: &str, operation: &str, error: &StoreError) -> Error {
    let reason = cause(error);
    let error_with = |code, message: String| Error::new(code, message).with_detail(&reason);
    let provider = Provider::of(url);
    // A wrong clock and an expired token can look like denied access, but need another fix, so they
    // are checked first.
    if mentions(error, &CLOCK_SKEW) {
        return error_with(
            Code::Forbidden,
            format!("{url} rejected the request because this host's clock is wrong"),
        )
        .with_help("timedatectl set-ntp true    then run the command again");
    }

    if let Some(provider) = provider
        && mentions(error, &EXPIRED)
    {
        return error_with(
            Code::Forbidden,
            format!("this host's credentials for {url} have expired"),
        )
        .with_help(format!(
            "renew {}, then restart the process",
            provider.expiring_variables()
        ));
    }

    let credentials_help = provider.map_or(HELP_DIRECTORY, Provider::credentials_help);
    let denied_message = || format!("access denied while {operation} objects in {url}");
    let os_error_kind = os_error(error).map(io::Error::kind);
    match error {
        _ if os_error_kind == Some(ErrorKind::PermissionDenied) => {
            error_with(Code::Forbidden, denied_message())
                .with_help("run the command as the store's owner, or change the permissions")
        }
        _ if os_error_kind == Some(ErrorKind::StorageFull) || mentions(error, &FULL) => {
            error_with(Code::Unreachable, format!("{url} is full"))
                .with_help("free up space in the store")
        }
        _ if os_error_kind == Some(ErrorKind::ReadOnlyFilesystem) => {
            error_with(Code::Unreachable, format!("{url} is read-only")).with_help(HELP_DIRECTORY)
        }
        StoreError::PermissionDenied { .. } => {
            error_with(Code::Forbidden, denied_message()).with_help(credentials_help)
        }
        StoreError::Unauthenticated { .. } => error_with(
            Code::Forbidden,
            format!("{url} rejected this host's credentials"),
        )
        .with_help(credentials_help),
        StoreError::NotFound { .. } => error_with(
            Code::NotFound,
            format!("object or bucket not found in {url}"),
        )
        .with_help("create the bucket, or use another one"),
        _ => error_with(
            Code::Unreachable,
            format!("error while {operation} objects in {url}"),
        )
        .with_help(endpoint_help(url)),
    }
}

const HELP_DIRECTORY: &str = "check that the store's directory is mounted and writable";

pub fn endpoint_help(url: &str) -> &'static str {
    Provider::of(url).map_or(HELP_DIRECTORY, Provider::endpoint_help)
}

pub fn is_missing_bucket(error: &StoreError) -> bool {
    mentions(error, &MISSING_BUCKET)
}

/// The client passes on a server's error codes only as the body of the response.
fn mentions(error: &StoreError, codes: &[&str]) -> bool {
    let response = chain(error)
        .last()
        .map_or_else(String::new, ToString::to_string);
    codes.iter().any(|code| response.contains(code))
}

fn chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&source| source.source())
}

pub fn os_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a io::Error> {
    chain(error).find_map(|error| error.downcast_ref())
}

/// The root cause, on one line.
pub fn cause(error: &(dyn StdError + 'static)) -> String {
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
