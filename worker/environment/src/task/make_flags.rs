//! The variables in which make passes its options to the commands of a recipe.
//!
//! With `-j` they hold the address of the jobserver, through which nested makes share their limit
//! on jobs. The address can differ in each invocation, and only affects when jobs start. The other
//! options and the variable assignments after `--` can change results.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::fd::RawFd;

const VARIABLES: [&str; 2] = ["MAKEFLAGS", "MFLAGS"];
const JOBSERVER_OPTIONS: [&str; 2] = ["--jobserver-auth=", "--jobserver-fds="];

/// The value of any variable as it counts for a cache key.
pub fn without_jobserver_address<'v>(name: &OsStr, value: &'v OsStr) -> Cow<'v, OsStr> {
    if VARIABLES.iter().any(|variable| name == *variable)
        && let Some(flags) = value.to_str()
        && let Some(option) = jobserver_option(flags)
    {
        return Cow::Owned(flags.replacen(option, "", 1).into());
    }
    Cow::Borrowed(value)
}

/// The ends of the jobserver's pipe. There are none if it is a named pipe.
pub fn jobserver_descriptors(flags: &str) -> Vec<RawFd> {
    let words = jobserver_option(flags)
        .unwrap_or_default()
        .split(['=', ',']);
    words.filter_map(|word| word.parse().ok()).collect()
}

fn jobserver_option(flags: &str) -> Option<&str> {
    let mut options = flags.split(' ').take_while(|word| *word != "--");
    options.find(|word| JOBSERVER_OPTIONS.iter().any(|name| word.starts_with(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_address_of_the_jobserver_is_left_out() {
        let cases = [
            (
                "MAKEFLAGS",
                "s --jobserver-auth=fifo:/a -- A=1",
                "s  -- A=1",
            ),
            ("MFLAGS", "-j2 --jobserver-fds=3,4", "-j2 "),
            ("MFLAGS", "-- --jobserver-fds=3", "-- --jobserver-fds=3"),
            ("OTHER", "--jobserver-auth=3,4", "--jobserver-auth=3,4"),
        ];
        for (name, value, expected) in cases {
            let counted = without_jobserver_address(name.as_ref(), value.as_ref());
            assert_eq!(counted.to_str(), Some(expected));
        }
        assert_eq!(jobserver_descriptors("-j2 --jobserver-auth=3,4"), [3, 4]);
        assert!(jobserver_descriptors("--jobserver-auth=fifo:/a").is_empty());
    }
}
