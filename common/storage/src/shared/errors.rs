//! Turns object store errors into messages with a suggested fix.

use std::io::{self, ErrorKind};

use dagmar_common::error::{Code, Error, describe_io_error};
use object_store::Error as StoreError;

/// Servers may respond with a whole HTML page.
const CAUSE_CHARACTERS_MAX: usize = 300;

/// How servers report expired credentials.
const EXPIRED: [&str; 3] = ["ExpiredToken", "TokenRefreshRequired", "token has expired"];
const CLOCK_SKEW: &str = "RequestTimeTooSkewed";

/// `what` is the operation: writing, reading, listing or removing.
pub fn error(url: &str, what: &str, error: &StoreError) -> Error {
    let why = cause(error);
    let of = |code, message: String| Error::new(code, message).with_detail(&why);
    if why.contains(CLOCK_SKEW) {
        return of(Code::Forbidden, format!("{url} refuses this host, because its clock is off"))
            .with_help("timedatectl set-ntp true    then the same again");
    }
    if EXPIRED.iter().any(|word| why.contains(word)) {
        return of(Code::Forbidden, format!("the credentials of this host for {url} have expired"))
            .with_help(
                "new values for AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, \
                 then start the same program again",
            );
    }
    let denies = || format!("{url} denies {what} to this host");
    match error {
        _ if os_error(error).is_some_and(|it| it.kind() == ErrorKind::PermissionDenied) => {
            of(Code::Forbidden, denies()).with_help("chmod, or the same as the user who owns it")
        }
        _ if os_error(error).is_some_and(|it| it.kind() == ErrorKind::StorageFull) => {
            of(Code::Unreachable, format!("{url} is full")).with_help("free some space there")
        }
        StoreError::PermissionDenied { .. } => {
            of(Code::Forbidden, denies()).with_help(HELP_CREDENTIALS)
        }
        StoreError::Unauthenticated { .. } => {
            of(Code::Forbidden, format!("{url} does not accept the credentials of this host"))
                .with_help(HELP_CREDENTIALS)
        }
        StoreError::NotFound { .. } => {
            of(Code::NotFound, format!("{url} has no such object or bucket"))
                .with_help("create the bucket, or name another one")
        }
        _ => of(Code::Unreachable, format!("{what} fails in {url}")).with_help(HELP_ENDPOINT),
    }
}

const HELP_CREDENTIALS: &str =
    "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a role of this host";
const HELP_ENDPOINT: &str = "AWS_ENDPOINT_URL and AWS_REGION, if they do not lead to the store";

fn chain(error: &StoreError) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error as &(dyn std::error::Error + 'static)), |it| it.source())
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
