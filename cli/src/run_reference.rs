//! Parses the arguments that name a run or a step, such as `etl-42`, `@latest` or
//! `etl-42/square[3].work:2`, and finds a worker or a coordinator by its name or id.

use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::step_path::{format_step_path, parse_step_path};

/// A parsed reference. Which run it means is resolved later, by the run service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    pub(crate) run: String,
    /// The dot path of a step, a composite or a frame.
    pub(crate) path: Option<String>,
    pub(crate) attempt: Option<u32>,
}

impl Reference {
    pub fn parse(text: &str) -> Result<Self, Error> {
        let (run, rest) = match text.split_once('/') {
            Some((run, rest)) => (run, Some(rest)),
            None => (text, None),
        };
        let invalid = |reason: &str| {
            Error::new(
                Code::Usage,
                format!("invalid run or step {text:?}: {reason}"),
            )
            .with_help("RUN, RUN/STEP, RUN/MAP[INDEX], RUN/STEP:ATTEMPT, PIPELINE@PARTITION, @latest or @failed")
        };

        if run.is_empty() {
            return Err(invalid("the run ID is missing"));
        }
        let Some(rest) = rest.filter(|rest| !rest.is_empty()) else {
            return Ok(Reference {
                run: run.to_owned(),
                path: None,
                attempt: None,
            });
        };

        // Only a positive number after the last colon is an attempt. Any other suffix stays part of
        // the name.
        let (path, attempt) = match rest.rsplit_once(':') {
            Some((path, number)) => match number.parse::<u32>() {
                Ok(number) if number > 0 && !path.is_empty() => (path, Some(number)),
                _ => (rest, None),
            },
            None => (rest, None),
        };

        let path = parse_step_path(path)?;
        Ok(Reference {
            run: run.to_owned(),
            path: Some(path),
            attempt,
        })
    }

    /// Parses the argument of a command that takes whole runs only: `dagmar VERB RUN`.
    pub fn parse_run(verb: &str, text: &str) -> Result<Self, Error> {
        let reference = Reference::parse(text)?;
        match &reference.path {
            None => Ok(reference),
            Some(path) => {
                let run = &reference.run;
                let path = format_step_path(path);
                Err(Error::new(
                    Code::Usage,
                    format!("expected a run, found the step {path}"),
                )
                .with_help(format!("dagmar {verb} {run}")))
            }
        }
    }
}

/// Finds a worker or a coordinator by its name, or else by a prefix of its id. `ambiguity` is the
/// middle of the error for several matches, such as "workers match". `id_text` must return at least
/// the 8 digits that this error shows.
pub fn find_by_name_or_id<'a, T>(
    members: &'a [T],
    query: &str,
    has_name: impl Fn(&T) -> bool,
    id_text: fn(&T) -> String,
    ambiguity: &str,
) -> Result<Option<&'a T>, Error> {
    let mut found: Vec<&T> = members.iter().filter(|member| has_name(member)).collect();
    // A very short query, such as `db`, could match a hexadecimal ID by accident.
    if found.is_empty() && query.len() >= 4 {
        found = members
            .iter()
            .filter(|member| id_text(member).starts_with(query))
            .collect();
    }

    if found.len() <= 1 {
        return Ok(found.pop());
    }
    let ids: Vec<String> = found
        .iter()
        .map(|member| id_text(member)[..8].to_owned())
        .collect();
    Err(Error::new(
        Code::Ambiguous,
        format!("{} {ambiguity} {}", ids.len(), sanitize(query)),
    )
    .with_detail(format!("specify one by ID: {}", ids.join(", "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_parsed() {
        let check = |text: &str, run: &str, path: Option<&str>, attempt| {
            let reference = Reference {
                run: run.to_owned(),
                path: path.map(str::to_owned),
                attempt,
            };
            assert_eq!(Reference::parse(text), Ok(reference));
        };

        check("etl-42", "etl-42", None, None);
        check("@latest/", "@latest", None, None);
        check("etl/square", "etl", Some("square"), None);
        check("etl/square[3]:2", "etl", Some("square.3"), Some(2));
        check("etl/a[1].b[2].c", "etl", Some("a.1.b.2.c"), None);
        check("etl/load: all", "etl", Some("load: all"), None);
        check("etl/p%3A1.a%5b0%5D:2", "etl", Some("p:1.a[0]"), Some(2));
        for bad in ["", "/a", "r/a[x]", "r/a[1", "r/[1]", "r/a[1]b", "r/a.1.b"] {
            assert_eq!(
                Reference::parse(bad).map_err(|p| p.code),
                Err(Code::Usage),
                "{bad}"
            );
        }
        assert!(Reference::parse_run("cancel", "etl/square").is_err());
    }
}
