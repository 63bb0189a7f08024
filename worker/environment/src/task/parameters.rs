//! Parameters as a task reads them: a JSON file and environment variables.
//!
//! A `Scope` is a chain of layers of values: what the steps of a map item wrote, then the item,
//! then what the map itself sees. The lists that maps iterate over are left out of an item's
//! parameters, or a map over N items would write its list N times.

use std::borrow::Cow;
use std::io::{self, Write};
use std::sync::Arc;

use dagmar_supervisor::packed::is_valid_name;
use dagmar_supervisor::variables::Variables;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::graph::BindError;
use dagmar_types::lease::{MapNames, StartTrial};
use dagmar_types::limits::ENVIRONMENT_VALUE_BYTES_MAX;
use dagmar_types::parameter::{PREFIXES, is_reserved};
use dagmar_types::scope::Scope;
use dagmar_types::template::Template;
use dagmar_types::value::Value;
use dagmar_types::{data, map_items};

use super::exported_variables;
use super::value_reader::{Convert, ValueReader};

/// Parameters by name.
pub type Parameters = SortedMap<Arc<str>, Value>;

/// The text of `$DAGMAR_PARAMETERS`: one JSON object, sorted by name.
pub fn file_text(values: &Parameters) -> String {
    let mut text = String::from("{");
    for (name, value) in values {
        if text.len() > 1 {
            text.push_str(", ");
        }
        text.push_str(Value::text(name).raw_json());
        text.push_str(": ");
        text.push_str(value.raw_json());
    }
    text.push_str("}\n");
    text
}

#[derive(Debug)]
pub enum WriteError {
    /// The parameter with this name cannot be read.
    Value {
        name: Arc<str>,
        error: Box<Error>,
    },
    Io(io::Error),
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        WriteError::Io(error)
    }
}

/// Writes [`file_text`] with the texts of large values in place of their references.
pub fn write_file(
    values: &Parameters,
    reader: &ValueReader<'_>,
    convert: Convert<'_>,
    out: impl Write,
) -> Result<(), WriteError> {
    let mut out = io::BufWriter::new(out);
    let mut separator = "";
    out.write_all(b"{")?;
    for (name, value) in values {
        write!(out, "{separator}{}: ", Value::text(name).raw_json())?;
        let mut written = Ok(());
        let read = reader.for_each_part(value, convert, &mut |text| {
            written = out.write_all(text.as_bytes());
            written.is_ok()
        });
        read.map_err(|error| WriteError::Value {
            name: name.clone(),
            error: Box::new(error),
        })?;
        written?;
        separator = ", ";
    }
    out.write_all(b"}\n")?;
    Ok(out.flush()?)
}

/// Fills in the placeholders that the coordinator has left in a value of `env`, such as the paths
/// of files. `delivered` looks up a parameter, with paths in place of references. Fails with
/// `InvalidData`.
pub fn substitute<'t>(
    text: &'t str,
    scope: &Scope,
    delivered: &dyn Fn(&str) -> Option<Value>,
) -> io::Result<Cow<'t, str>> {
    if Template(text).is_plain() {
        return Ok(text.into());
    }
    let values = |name: &str| scope.get(name).cloned();
    let result = Template(text).to_delivered_variable(&values, delivered);
    result.map(Cow::Owned).map_err(|error| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            BindError::in_template("env", text, error),
        )
    })
}

/// The scope that all items of the innermost map around a trial share.
pub fn map_scope<'a>(scope: &'a Scope, maps: &[MapNames]) -> Option<&'a Arc<Scope>> {
    if maps.is_empty() {
        return None;
    }
    enclosing_map(scope)
}

/// The scope of the map around a step or a nested map. Scopes alternate: the base of a step's scope
/// holds its item, and the base of the item's scope is the scope of the map.
fn enclosing_map(scope: &Scope) -> Option<&Arc<Scope>> {
    let item_scope = scope.base.as_ref()?;
    item_scope.base.as_ref()
}

/// The parameters of a trial's item, and those that its steps wrote.
pub fn of_item(scope: &Scope) -> Parameters {
    let mut values = Parameters::new();
    let mut add = |name: &Arc<str>, _, value: &Value| {
        values.insert(name.clone(), value.clone());
    };
    if let Some(item) = &scope.base {
        item.overlay.for_each_value(&mut add);
    }
    scope.overlay.for_each_value(&mut add);
    values
}

/// Visits the values in a trial's scope, the outermost first, except for the lists of its maps.
pub fn for_each_given(start: &StartTrial, visit: &mut dyn FnMut(&Arc<str>, &Value)) {
    let scope = &start.scope;
    let maps = &start.name.maps;
    let Some(map) = map_scope(scope, maps) else {
        return scope.for_each(visit);
    };

    // Compare the values too: an inner map may have an ordinary parameter with the name of an outer
    // map's list.
    let lists = lists(map, maps);
    map.for_each(&mut |name, value| {
        if !lists.get(name).is_some_and(|list| list.ptr_eq(value)) {
            visit(name, value);
        }
    });
    let item_scope = scope.base.as_deref();
    for layer in item_scope.into_iter().chain([scope]) {
        layer
            .overlay
            .for_each_value(&mut |name, _, value| visit(name, value));
    }
}

/// The lists that the maps around a trial iterate over. `scope` is that of the innermost map. If
/// two maps use one name, the inner one counts.
pub fn lists(scope: &Scope, maps: &[MapNames]) -> Parameters {
    let mut lists = Parameters::new();
    let mut map = Some(scope);
    for names in maps.iter().rev() {
        let Some(map_scope) = map else { break };
        for name in &names.lists {
            if let Some(list) = map_scope.get(name) {
                lists.entry(name.clone()).or_insert_with(|| list.clone());
            }
        }
        map = enclosing_map(map_scope).map(Arc::as_ref);
    }
    lists
}

/// The value of `MAGNUS_MAP_VARIABLE`: the items of the surrounding maps, such as `{"chunk": 1}`,
/// with files by their names. None outside of maps, and if the text is too large for a variable.
pub fn items_text(scope: &Scope, maps: &[MapNames]) -> Option<String> {
    let text = items_object(scope, maps, map_items::with_names);
    text.filter(|text| text.len() <= ENVIRONMENT_VALUE_BYTES_MAX)
}

/// A text that identifies the items of the surrounding maps, with files by name and content.
pub fn items_identity(scope: &Scope, maps: &[MapNames]) -> Option<String> {
    items_object(scope, maps, data::identity)
}

/// The items as a JSON object, outermost first. If two maps use one name, the inner one counts.
fn items_object(scope: &Scope, maps: &[MapNames], convert: fn(&Value) -> Value) -> Option<String> {
    let mut items: Vec<(&str, Value)> = Vec::new();
    // The scope of the step, and then the scope of each map around it.
    let mut inner = Some(scope);
    for names in maps.iter().rev() {
        let inner_scope = inner?;
        let item_scope = inner_scope.base.as_ref()?;
        for name in names.items.iter().rev() {
            if !items.iter().any(|(known, _)| **known == **name) {
                let (_, item) = item_scope.overlay.get(name)?;
                items.push((name, convert(item)));
            }
        }
        inner = enclosing_map(inner_scope).map(Arc::as_ref);
    }

    items.reverse();
    let items: Vec<String> = items
        .iter()
        .map(|(name, value)| format!("{}: {}", Value::text(name).raw_json(), value.raw_json()))
        .collect();
    (!items.is_empty()).then(|| format!("{{{}}}", items.join(", ")))
}

/// Adds the prefixed and plain variables of a parameter, and deducts their size from `budget`. An
/// oversized parameter gets no variable at all, only its entry in the file, so that its forms never
/// disagree. Returns false if the budget ran out.
pub fn add_variables(
    name: &str,
    value: &Value,
    budget: &mut usize,
    entries: &mut Variables,
) -> bool {
    if value.raw_json().len() > ENVIRONMENT_VALUE_BYTES_MAX || !is_valid_name(name.as_bytes()) {
        return true;
    }
    let bare = is_plain_name(name).then(|| value.unquoted());
    let size = variables_size(name, value.raw_json(), bare.as_deref());
    if size > *budget {
        return false;
    }

    *budget -= size;
    for prefix in PREFIXES {
        entries.set(format!("{prefix}{name}"), value.raw_json().as_bytes());
    }
    if let Some(bare) = bare {
        // A text with a NUL is refused here, since no variable can hold it; the file has it.
        entries.set(name, bare.as_bytes());
    }
    true
}

/// A variable takes two bytes more than its name and its value: `=` and a final NUL.
fn variables_size(name: &str, json: &str, bare: Option<&str>) -> usize {
    let prefixed: usize = PREFIXES
        .iter()
        .map(|prefix| prefix.len() + name.len() + 2 + json.len())
        .sum();
    let plain = bare.map_or(0, |bare| name.len() + 2 + bare.len());
    prefixed + plain
}

/// Whether a shell accepts the name as a variable, and no program depends on it.
fn is_plain_name(name: &str) -> bool {
    exported_variables::is_variable_name(name) && !is_reserved(name)
}

#[cfg(test)]
mod tests {
    use dagmar_types::limits::ENVIRONMENT_BYTES_MAX;
    use dagmar_types::scope::ValueView;

    use super::*;

    fn values(entries: &[(&str, Value)]) -> Parameters {
        entries
            .iter()
            .map(|(name, value)| (Arc::from(*name), value.clone()))
            .collect()
    }

    fn scope(entries: &[(&str, Value)]) -> Scope {
        let overlay = entries
            .iter()
            .fold(ValueView::default(), |view, (name, value)| {
                view.with(&Arc::from(*name), 0, value.clone())
            });
        Scope {
            overlay,
            base: None,
        }
    }

    fn variables(entries: &[(&str, Value)]) -> Variables {
        let mut packed = Variables::default();
        let mut budget = ENVIRONMENT_BYTES_MAX;
        for (name, value) in &values(entries) {
            add_variables(name, value, &mut budget, &mut packed);
        }
        packed
    }

    #[track_caller]
    fn check(variables: &Variables, name: &str, value: Option<&str>) {
        assert_eq!(variables.get(name), value.map(str::as_bytes), "{name}");
    }

    #[test]
    fn a_string_is_unquoted_only_under_its_plain_name() {
        let packed = variables(&[
            ("text", Value::text("a \"b\"\nc")),
            ("list", Value::infer("[1,true,null]")),
        ]);
        for prefix in PREFIXES {
            check(&packed, &format!("{prefix}text"), Some(r#""a \"b\"\nc""#));
            check(&packed, &format!("{prefix}list"), Some("[1, true, null]"));
        }
        check(&packed, "text", Some("a \"b\"\nc"));
        check(&packed, "list", Some("[1, true, null]"));
    }

    #[test]
    fn plain_names_never_replace_variables_of_programs() {
        let hidden = [
            "PATH",
            "HOME",
            "TMPDIR",
            "BASH_ENV",
            "PS4",
            "LD_PRELOAD",
            "PYTHONPATH",
        ];
        for name in hidden.into_iter().chain(["DAGMAR_RUN", "a-b", "1a", "a b"]) {
            let packed = variables(&[(name, Value::text("x"))]);
            check(&packed, name, None);
            check(&packed, &format!("DAGMAR_PRM_{name}"), Some("\"x\""));
        }
        check(&variables(&[("path", Value::text("x"))]), "path", Some("x"));
    }

    #[test]
    fn map_items_have_the_form_of_magnus() {
        fn scope_with(name: &str, value: &str, base: Option<Scope>) -> Scope {
            let base = base.map(Arc::new);
            Scope {
                base,
                ..scope(&[(name, Value::infer(value))])
            }
        }
        let names = |all: &[&str]| {
            let one = |name: &&str| MapNames {
                lists: vec!["all".into()],
                items: vec![Arc::from(*name)],
            };
            all.iter().map(one).collect::<Vec<_>>()
        };

        let initial = scope_with("a", "0", None);
        assert_eq!(
            items_text(&scope_with("b", "1", Some(initial.clone())), &[]),
            None
        );

        // A value that a step wrote under the item's name is not the item.
        let item = scope_with("a", "{\"k\":1}", Some(scope_with("c", "2", Some(initial))));
        let in_one = scope_with("a", "written", Some(item));
        let one = items_text(&in_one, &names(&["a"]));
        assert_eq!(one.as_deref(), Some(r#"{"a": {"k": 1}}"#));

        let in_two = |name| {
            scope_with(
                "z",
                "9",
                Some(scope_with(name, "\"x y\"", Some(in_one.clone()))),
            )
        };

        let two = items_text(&in_two("b"), &names(&["a", "b"]));
        assert_eq!(two.as_deref(), Some(r#"{"a": {"k": 1}, "b": "x y"}"#));
        let inner = items_text(&in_two("a"), &names(&["a", "a"]));
        assert_eq!(inner.as_deref(), Some(r#"{"a": "x y"}"#));

        let large = format!("\"{}\"", "y".repeat(ENVIRONMENT_VALUE_BYTES_MAX));
        let large = scope_with("z", "9", Some(scope_with("a", &large, None)));
        assert_eq!(items_text(&large, &names(&["a"])), None);
    }

    #[test]
    fn a_matrix_has_several_lists_and_its_files_appear_by_name() {
        use dagmar_types::data::{DataRef, FileContent, FileLocation};
        use dagmar_types::ids::Digest;

        let names = |all: [&str; 2]| all.map(Arc::from).to_vec();
        let maps = [MapNames {
            lists: names(["rates", "data"]),
            items: names(["rate", "file"]),
        }];
        let shared = ["rates", "data", "other"].map(|name| (name, Value::infer("[1]")));
        let shared = Arc::new(scope(&shared));
        assert_eq!(
            lists(&shared, &maps).into_keys().collect::<Vec<_>>(),
            names(["data", "rates"])
        );

        let trial = |bytes: &[u8]| {
            let hash = Digest::of(bytes);
            let location = FileLocation::Blob;
            let content = FileContent {
                hash,
                size: 1,
                is_executable: false,
                location,
            };
            let file = DataRef::File {
                name: "a/b.jpg".into(),
                content,
            }
            .to_value();
            let item = scope(&[("rate", Value::infer("1")), ("file", file)]);
            Scope {
                base: Some(Arc::new(Scope {
                    base: Some(shared.clone()),
                    ..item
                })),
                ..scope(&[])
            }
        };

        let text = items_text(&trial(b"x"), &maps);
        assert_eq!(text.as_deref(), Some(r#"{"rate": 1, "file": "a/b.jpg"}"#));
        assert_ne!(
            items_identity(&trial(b"x"), &maps),
            items_identity(&trial(b"y"), &maps)
        );
    }

    #[test]
    fn large_values_and_those_with_a_nul_are_in_the_file_only() {
        let large = Value::text(&"x".repeat(ENVIRONMENT_VALUE_BYTES_MAX - 1));
        let fits = Value::text(&"x".repeat(ENVIRONMENT_VALUE_BYTES_MAX - 2));
        let nul = Value::text("a\0b");
        let all = [
            ("large", large),
            ("fits", fits),
            ("nul", nul),
            ("a=b", Value::text("c")),
        ];
        let packed = variables(&all);
        check(&packed, "large", None);
        check(&packed, "DAGMAR_PRM_large", None);
        assert!(packed.get("fits").is_some());

        check(&packed, "nul", None);
        check(&packed, "DAGMAR_PRM_nul", Some("\"a\\u0000b\""));
        let text = file_text(&values(&all));
        let file: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(file["nul"], "a\0b");
        assert_eq!(file["a=b"], "c");
        assert_eq!(
            file["large"].as_str().map(str::len),
            Some(ENVIRONMENT_VALUE_BYTES_MAX - 1)
        );
    }

    #[test]
    fn the_environment_is_bounded_and_a_parameter_has_all_forms_or_none() {
        let names: Vec<String> = (10..40).map(|number| format!("p{number}")).collect();
        let value = Value::text(&"y".repeat(50 << 10));
        let all: Vec<_> = names
            .iter()
            .map(|name| (name.as_str(), value.clone()))
            .collect();
        let packed = variables(&all);
        assert!(packed.pack().view().bytes().len() <= ENVIRONMENT_BYTES_MAX);

        for name in &names {
            let forms = PREFIXES.iter().map(|prefix| format!("{prefix}{name}"));
            let present = forms
                .chain([name.clone()])
                .filter(|form| packed.get(form).is_some());
            assert!(matches!(present.count(), 0 | 4), "{name}");
        }
        check(&packed, "p39", None);
        assert!(packed.get("p10").is_some());
    }
}
