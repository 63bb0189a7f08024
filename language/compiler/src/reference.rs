//! Reference information about keys and error codes, for `dagmar help` and the reference pages.

use dagmar_types::error::Code;

use crate::diagnostic::DiagnosticCode;
use crate::spec::key_tables::STEP_TABLES;
pub use crate::spec::key_tables::{
    CONFIGURATION_TABLES, Key, Keys, Presence, TASK, ValueType, pipeline_tables,
};

/// One meaning of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// Where the topic has this meaning, such as `Task` or `pipeline error`.
    pub context: String,
    pub text: String,
    /// Labelled facts, such as the type and the default of a key.
    pub details: Vec<(&'static str, String)>,
    /// The page of the documentation that covers the topic, such as `guides/retries`.
    pub guide: Option<&'static str>,
}

/// Explains an error code such as `E0102`, a key such as `retry`, or a step type such as `map`.
/// Empty if the topic is none of these.
pub fn explain(topic: &str) -> Vec<Explanation> {
    if let Ok(number) = topic.strip_prefix(['e', 'E']).unwrap_or(topic).parse() {
        return Vec::from_iter(explain_code(number));
    }
    let mut found = Vec::from_iter(explain_step_type(topic));
    found.extend(explain_key(topic));
    found
}

fn explain_code(number: u16) -> Option<Explanation> {
    let (context, text, fix) = if let Some(code) = Code::from_number(number) {
        (code.reason(), code.explanation(), code.fix())
    } else {
        let name = format!("E{number:04}");
        let code = DiagnosticCode::ALL
            .iter()
            .find(|code| code.as_str() == name)?;
        let context = if code.is_warning() {
            "pipeline warning"
        } else {
            "pipeline error"
        };
        (context, code.explanation(), code.fix())
    };
    Some(Explanation {
        context: context.to_owned(),
        text: text.to_owned(),
        details: vec![("Fix", fix.to_owned())],
        guide: None,
    })
}

fn explain_step_type(name: &str) -> Option<Explanation> {
    let table = STEP_TABLES
        .iter()
        .find(|table| table.types.contains(&name))?;
    Some(Explanation {
        context: "step type".to_owned(),
        text: table.description.to_owned(),
        details: vec![("Keys", key_names(table))],
        guide: table.guide,
    })
}

/// A key that several tables share is explained once.
fn explain_key(name: &str) -> Vec<Explanation> {
    let mut found: Vec<Explanation> = Vec::new();
    for table in pipeline_tables().chain(CONFIGURATION_TABLES) {
        let Some(key) = table
            .own
            .iter()
            .find(|key| key.names().any(|spelling| spelling == name))
        else {
            continue;
        };

        if let Some(same) = found.iter_mut().find(|other| other.text == key.description) {
            same.context += &format!(", {}", table.title);
            continue;
        }
        let mut details = vec![(
            "Type",
            key.value
                .describe(&|nested| format!("{{{}}}", key_names(nested))),
        )];
        match key.presence {
            Presence::Required => details.push(("Required", "yes".to_owned())),
            Presence::Default(default) => details.push(("Default", default.to_owned())),
            Presence::Optional => {}
        }

        found.push(Explanation {
            context: table.title.to_owned(),
            text: key.description.to_owned(),
            details,
            guide: key.guide.or(table.guide),
        });
    }
    found
}

fn key_names(table: &Keys) -> String {
    table
        .all()
        .map(|key| key.name)
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contexts(topic: &str) -> Vec<String> {
        explain(topic)
            .into_iter()
            .map(|explanation| explanation.context)
            .collect()
    }

    #[test]
    fn codes_are_found_by_their_number() {
        assert_eq!(contexts("E0102"), ["pipeline error"]);
        assert_eq!(contexts("e201"), ["pipeline warning"]);
        assert_eq!(contexts("702"), ["NOT_FOUND"]);
        assert_eq!(explain("E9999"), []);
        for code in DiagnosticCode::ALL {
            assert_eq!(
                explain(code.as_str())[0].text,
                code.explanation(),
                "{code} is ambiguous"
            );
        }
    }

    #[test]
    fn a_key_is_explained_once_for_each_meaning() {
        assert_eq!(contexts("max_time"), ["Pipeline", "Task", "Branch"]);
        assert_eq!(
            contexts("with"),
            ["Task", "Section, Nested pipeline", "Wait", "Child run"]
        );
        assert_eq!(contexts("needs"), ["Steps"]);
        assert_eq!(contexts("loop"), ["step type"]);
        assert_eq!(explain("no such key"), []);

        let backoff = &explain("backoff")[0];
        let details = [
            ("Type", "duration or {first, most}".to_owned()),
            ("Default", "no delay".to_owned()),
        ];
        assert_eq!(
            (&*backoff.details, backoff.guide),
            (&details[..], Some("guides/retries"))
        );
    }
}
