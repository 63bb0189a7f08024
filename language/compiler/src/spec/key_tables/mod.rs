//! The keys of pipeline and configuration files, each with its type, default and description.
//!
//! The parser rejects keys that are not in these tables. The JSON Schema, `dagmar help KEY` and the
//! reference pages are generated from them. All texts are Markdown.

mod configuration;
mod pipeline;

pub use configuration::*;
pub use pipeline::*;

/// The keys of one kind of mapping.
#[derive(Clone, Copy, Debug)]
pub struct Keys {
    /// Unique among all tables; the name of the definition in the JSON Schema.
    pub id: &'static str,
    pub title: &'static str,
    pub description: &'static str,
    /// The page of the documentation that covers the topic, such as `guides/retries`.
    pub guide: Option<&'static str>,
    /// The values of `type` that select this table.
    pub types: &'static [&'static str],
    /// A table whose keys are valid here too.
    pub base: Option<&'static Keys>,
    pub own: &'static [Key],
    /// Keys that are reserved for later versions, and rejected with a message that says so.
    pub planned: &'static [&'static str],
    pub(crate) allows_unknown: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct Key {
    pub name: &'static str,
    pub aliases: &'static [&'static str],
    pub value: ValueType,
    pub presence: Presence,
    pub description: &'static str,
    /// The page that covers this key, if it is not that of its table.
    pub guide: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Required,
    Optional,
    /// Optional, with a description of the default.
    Default(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub enum ValueType {
    Any,
    Null,
    Boolean,
    Integer,
    PositiveInteger,
    Number,
    /// Any scalar, read as written.
    Text,
    Duration,
    Size,
    OneOf(&'static [&'static str]),
    List(&'static ValueType),
    /// A mapping whose keys the user chooses.
    Named(&'static ValueType),
    Mapping(&'static Keys),
    /// A mapping from names to steps of any type.
    Steps,
    Either(&'static [ValueType]),
}

impl Keys {
    /// A table that rejects all other keys.
    const fn new(id: &'static str, title: &'static str, description: &'static str) -> Keys {
        Keys {
            id,
            title,
            description,
            guide: None,
            types: &[],
            base: None,
            own: &[],
            planned: &[],
            allows_unknown: false,
        }
    }

    /// The keys of the base table, then those of this one.
    pub fn all(&self) -> impl Iterator<Item = &'static Key> + use<> {
        self.base
            .into_iter()
            .flat_map(|base| base.own)
            .chain(self.own)
    }

    /// The names and aliases of all keys.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.all().flat_map(Key::names)
    }

    pub fn get(&self, name: &str) -> Option<&'static Key> {
        self.all()
            .find(|key| key.name == name || key.aliases.contains(&name))
    }

    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// True if this table is `other`, or has it as its base.
    pub fn includes(&self, other: &Keys) -> bool {
        self.id == other.id || self.base.is_some_and(|base| base.id == other.id)
    }

    /// Where a user writes these keys, such as `in a task`.
    pub fn location(&self) -> String {
        match (self.id, self.types) {
            ("pipeline", _) => "at the top level of the pipeline".to_owned(),
            ("configuration", _) => "in a configuration file".to_owned(),
            ("section", _) => "in a branch".to_owned(),
            (id @ ("step" | "task"), _) => format!("in a {id}"),
            (_, [kind, ..]) if self.includes(&STEP) => format!("in a step of `type: {kind}`"),
            (id, _) => format!("under `{id}`"),
        }
    }
}

const fn key(name: &'static str, value: ValueType, description: &'static str) -> Key {
    Key {
        name,
        aliases: &[],
        value,
        presence: Presence::Optional,
        description,
        guide: None,
    }
}

impl Key {
    const fn required(self) -> Key {
        Key {
            presence: Presence::Required,
            ..self
        }
    }

    const fn default(self, default: &'static str) -> Key {
        Key {
            presence: Presence::Default(default),
            ..self
        }
    }

    const fn aliases(self, aliases: &'static [&'static str]) -> Key {
        Key { aliases, ..self }
    }

    const fn guide(self, guide: &'static str) -> Key {
        Key {
            guide: Some(guide),
            ..self
        }
    }

    /// The name, then the aliases.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        std::iter::once(self.name).chain(self.aliases.iter().copied())
    }
}

impl ValueType {
    /// Describes the type in words; `nested` describes a mapping that has a table.
    pub fn describe(&self, nested: &dyn Fn(&Keys) -> String) -> String {
        match self {
            ValueType::Any => "any value".to_owned(),
            ValueType::Null => "null".to_owned(),
            ValueType::Boolean => "boolean".to_owned(),
            ValueType::Integer | ValueType::PositiveInteger => "integer".to_owned(),
            ValueType::Number => "number".to_owned(),
            ValueType::Text => "string".to_owned(),
            ValueType::Duration => "duration".to_owned(),
            ValueType::Size => "size".to_owned(),
            ValueType::OneOf(words) => alternatives(words.iter().map(|word| format!("`{word}`"))),
            ValueType::List(ValueType::Any) => "list".to_owned(),
            ValueType::List(item) => format!("list of {}", item.describe(nested)),
            ValueType::Named(ValueType::Any) => "mapping".to_owned(),
            ValueType::Named(value) => format!("mapping of names to {}", value.describe(nested)),
            ValueType::Mapping(keys) => nested(keys),
            ValueType::Steps => "mapping of names to steps".to_owned(),
            ValueType::Either(types) => {
                alternatives(types.iter().map(|alternative| alternative.describe(nested)))
            }
        }
    }
}

/// Joins words as `a, b or c`.
fn alternatives(words: impl Iterator<Item = String>) -> String {
    match words.collect::<Vec<_>>().as_slice() {
        [others @ .., last] if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        words => words.concat(),
    }
}

#[cfg(test)]
mod tests {

    use dagmar_types::collections::SortedSet;

    use super::*;

    fn tables() -> impl Iterator<Item = &'static Keys> {
        pipeline_tables().chain(CONFIGURATION_TABLES)
    }

    #[test]
    fn tables_and_their_keys_are_unique() {
        let mut ids = SortedSet::new();
        for table in tables() {
            assert!(ids.insert(table.id), "two tables are named {}", table.id);
            let mut names = SortedSet::new();
            for name in table.names().chain(table.planned.iter().copied()) {
                assert!(names.insert(name), "{} has `{name}` twice", table.id);
            }
        }
    }

    #[test]
    fn every_table_is_listed_for_the_reference() {
        let sources = [
            include_str!("pipeline.rs"),
            include_str!("configuration.rs"),
        ]
        .concat();
        assert_eq!(sources.matches("..Keys::new(").count(), tables().count());
    }

    #[test]
    fn every_step_type_has_a_table() {
        let selected: SortedSet<_> = STEP_TABLES.iter().flat_map(|table| table.types).collect();
        assert_eq!(selected, TYPES.iter().collect());
    }
}
