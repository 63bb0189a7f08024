//! The YAML loader: builds the tree, reports errors of YAML itself, and enforces its bounds.
//!
//! The parser emits events, and the loader keeps a stack of the collections that are still open. An
//! alias shares the node of its anchor, but later stages visit that node once per alias. So the
//! limits count the expanded document, which stops a "billion laughs" file of nested aliases.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use dagmar_types::limits::{PIPELINE_DEPTH_MAX, PIPELINE_FILE_BYTES_MAX, PIPELINE_YAML_NODES_MAX};
use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, Tag};

use super::{Content, Node, NodeId, Tree};
use crate::diagnostic::{DiagnosticCode, Report, sanitize, source_map};
use crate::source::SourceSpan;

/// Mappings with more keys use a hash set to find duplicates.
const KEYS_COMPARED_MAX: usize = 16;
const KEY_BYTES_MAX: usize = 4_096;

/// Loads the only document of the text; None if there is none, or an error stops the parser.
pub(crate) fn load<'t>(text: &'t str, report: &mut Report<'_>) -> Option<Tree<'t>> {
    load_with_limit(text, PIPELINE_YAML_NODES_MAX as u64, report)
}

fn load_with_limit<'t>(text: &'t str, max_nodes: u64, report: &mut Report<'_>) -> Option<Tree<'t>> {
    let options = granit_parser::options! {
        emit_comments: false,
        emit_unresolved_aliases: true,
        simple_key_max_lookahead: KEY_BYTES_MAX,
        flow_nesting_limit: PIPELINE_DEPTH_MAX,
        block_nesting_limit: PIPELINE_DEPTH_MAX,
    };
    let mut loader = Loader {
        report,
        max_nodes,
        tree: Tree::default(),
        open: Vec::new(),
        anchors: HashMap::new(),
        expanded_nodes: 0,
        expanded_bytes: 0,
        documents: 0,
        root: None,
    };
    for event in Parser::new_from_str_with_options(text, options) {
        let flow = match event {
            Ok((event, span)) => {
                let range = span.byte_range().unwrap_or_default();
                let tag = span
                    .tag_span()
                    .and_then(|span| span.byte_range())
                    .map(SourceSpan::new);
                loader.handle_event(event, SourceSpan::new(range), tag)
            }
            Err(error) => {
                loader.report_syntax(&error, text);
                ControlFlow::Break(())
            }
        };
        if flow.is_break() {
            return None;
        }
    }

    let root = loader.root?;
    Some(Tree {
        root,
        ..loader.tree
    })
}

struct Loader<'l, 'r, 't> {
    report: &'l mut Report<'r>,
    max_nodes: u64,
    tree: Tree<'t>,
    open: Vec<OpenCollection>,
    /// Finished nodes by the number of their anchor.
    anchors: HashMap<usize, Subtree>,
    /// The number of nodes with all aliases expanded.
    expanded_nodes: u64,
    /// The total length of all scalars with all aliases expanded.
    expanded_bytes: usize,
    documents: u32,
    root: Option<NodeId>,
}

/// The parser numbers anchors from 1, and gives this to a node without one.
const NO_ANCHOR: usize = 0;

#[derive(Clone, Copy)]
enum CollectionKind {
    List,
    Map,
}

/// A collection that is still being read.
struct OpenCollection {
    start: SourceSpan,
    anchor: usize,
    kind: CollectionKind,
    items: Vec<NodeId>,
    /// The number of nodes in it with aliases expanded.
    node_count: u64,
    height: usize,
    /// [`Loader::expanded_bytes`] at its start.
    bytes_before: usize,
}

/// A finished node with everything below it.
#[derive(Clone, Copy)]
struct Subtree {
    id: NodeId,
    node_count: u64,
    height: usize,
    /// The total length of its scalars with aliases expanded.
    bytes: usize,
}

impl<'t> Loader<'_, '_, 't> {
    /// Takes one event of the parser; breaks if reading cannot continue.
    fn handle_event(
        &mut self,
        event: Event<'t>,
        span: SourceSpan,
        tag_span: Option<SourceSpan>,
    ) -> ControlFlow<()> {
        match event {
            Event::DocumentStart(..) => {
                self.documents += 1;
                if self.documents > 1 {
                    let message = "a pipeline file must contain only one YAML document";
                    let help = "move this document to a separate file";
                    self.report
                        .error(DiagnosticCode::MultipleDocuments, span, message)
                        .help(help);
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            }
            Event::Scalar(text, style, anchor, tag) => {
                self.check_tag(tag.as_deref(), tag_span);
                let is_plain = is_typed_by_spelling(style, tag.as_deref());
                self.leaf(Content::Text { text, is_plain }, span, anchor)
            }
            Event::SequenceStart(_, anchor, tag) => {
                self.check_tag(tag.as_deref(), tag_span);
                self.begin(span, anchor, CollectionKind::List)
            }
            Event::MappingStart(_, anchor, tag) => {
                self.check_tag(tag.as_deref(), tag_span);
                self.begin(span, anchor, CollectionKind::Map)
            }
            Event::SequenceEnd | Event::MappingEnd => self.end(span),
            Event::Alias(anchor) => self.alias(anchor, span),
            Event::UnresolvedAlias(name) => {
                let message = format!("alias `*{}` refers to an undefined anchor", sanitize(&name));
                let help = format!("define the anchor `&{}` before the alias", sanitize(&name));
                self.report
                    .error(DiagnosticCode::Alias, span, message)
                    .help(help);
                self.leaf(Content::Invalid, span, NO_ANCHOR)
            }
            _ => ControlFlow::Continue(()),
        }
    }

    fn leaf(&mut self, content: Content<'t>, span: SourceSpan, anchor: usize) -> ControlFlow<()> {
        let bytes = content.text().len();
        self.expanded_bytes += bytes;
        let id = self.push(Node {
            span,
            has_anchor: anchor != NO_ANCHOR,
            content,
        });
        let subtree = Subtree {
            id,
            node_count: 1,
            height: 1,
            bytes,
        };
        self.attach_new(subtree, anchor, span)
    }

    fn begin(&mut self, start: SourceSpan, anchor: usize, kind: CollectionKind) -> ControlFlow<()> {
        self.open.push(OpenCollection {
            start,
            anchor,
            kind,
            items: Vec::new(),
            node_count: 1,
            height: 1,
            bytes_before: self.expanded_bytes,
        });
        ControlFlow::Continue(())
    }

    fn end(&mut self, span: SourceSpan) -> ControlFlow<()> {
        let Some(open) = self.open.pop() else {
            return ControlFlow::Continue(());
        };
        let content = match open.kind {
            CollectionKind::Map => self.mapping(&open.items),
            CollectionKind::List => Content::List(open.items),
        };

        let full_span = SourceSpan {
            start: open.start.start,
            end: span.end.max(open.start.end),
        };
        self.record_origin(full_span, &content);
        let id = self.push(Node {
            span: full_span,
            has_anchor: open.anchor != NO_ANCHOR,
            content,
        });
        let bytes = self.expanded_bytes - open.bytes_before;
        let subtree = Subtree {
            id,
            node_count: open.node_count,
            height: open.height,
            bytes,
        };
        self.attach_new(subtree, open.anchor, full_span)
    }

    /// A program that generates a pipeline can start a mapping with an entry that names the line of
    /// the program from which the mapping came. This records that line for diagnostics.
    fn record_origin(&mut self, span: SourceSpan, content: &Content<'t>) {
        let Content::Map(entries) = content else {
            return;
        };
        let Some((key, value)) = entries.first() else {
            return;
        };
        let text = |id: &NodeId| self.tree.nodes[id.0 as usize].content.text();
        if text(key) == source_map::KEY {
            self.report.origins.add(span, text(value));
        }
    }

    fn alias(&mut self, anchor: usize, span: SourceSpan) -> ControlFlow<()> {
        // The parser knows the anchor, so it can only be missing because its node is still open, as
        // in `&a [*a]`.
        let Some(subtree) = self.anchors.get(&anchor).copied() else {
            let message = "this alias is inside its own anchor";
            self.report.error(DiagnosticCode::Alias, span, message);
            return self.leaf(Content::Invalid, span, NO_ANCHOR);
        };

        self.expanded_bytes += subtree.bytes;
        if self.expanded_bytes > PIPELINE_FILE_BYTES_MAX {
            let limit = PIPELINE_FILE_BYTES_MAX >> 20;
            let message = format!("the file is larger than {limit} MiB after expanding aliases");
            let help = "move the repeated text to a file that the steps read";
            self.report
                .error(DiagnosticCode::TooLarge, span, message)
                .help(help);
            return ControlFlow::Break(());
        }
        self.attach(subtree, subtree.node_count, span)
    }

    /// Adds a node that has just been read to its parent, and registers its anchor.
    fn attach_new(&mut self, subtree: Subtree, anchor: usize, span: SourceSpan) -> ControlFlow<()> {
        if anchor != NO_ANCHOR {
            self.anchors.insert(anchor, subtree);
        }
        // The children of the node were counted when they were attached.
        let added_nodes = 1;
        self.attach(subtree, added_nodes, span)
    }

    /// Adds a new or aliased node to its parent, and counts `added_nodes` against the limit.
    fn attach(&mut self, subtree: Subtree, added_nodes: u64, span: SourceSpan) -> ControlFlow<()> {
        // The parser limits the nesting as written, but an alias inserts a whole subtree. Only
        // collections count towards the limit, and not the scalar at the bottom of the subtree.
        let nested_collections = self.open.len() + subtree.height.saturating_sub(1);
        if nested_collections > PIPELINE_DEPTH_MAX {
            self.report_depth(span);
            return ControlFlow::Break(());
        }
        let Some(parent) = self.open.last_mut() else {
            self.root = Some(subtree.id);
            return ControlFlow::Continue(());
        };

        parent.items.push(subtree.id);
        parent.node_count += subtree.node_count;
        parent.height = parent.height.max(subtree.height + 1);
        self.expanded_nodes += added_nodes;
        if self.expanded_nodes > self.max_nodes {
            let message = format!(
                "the file has more than {} YAML nodes after expanding aliases",
                self.max_nodes
            );
            let help = "submit larger pipelines as a graph through the API";
            self.report
                .error(DiagnosticCode::TooLarge, span, message)
                .help(help);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    fn push(&mut self, node: Node<'t>) -> NodeId {
        self.tree.nodes.push(node);
        NodeId(self.tree.nodes.len() as u32 - 1)
    }

    /// Turns alternating keys and values into entries. Keys must be unique; merge keys are
    /// resolved.
    fn mapping(&mut self, items: &[NodeId]) -> Content<'t> {
        let mut entries = Vec::with_capacity(items.len() / 2);
        let mut merges = Vec::new();
        for pair in items.chunks_exact(2) {
            let key = pair[0];
            let value = pair[1];
            let node = &self.tree.nodes[key.0 as usize];
            match &node.content {
                Content::Text {
                    text,
                    is_plain: true,
                } if text == "<<" => merges.push(value),
                Content::Text { .. } => entries.push((key, value)),
                Content::Invalid => {}
                Content::List(_) | Content::Map(_) => {
                    let message = "a key must be a string";
                    self.report
                        .error(DiagnosticCode::WrongType, node.span, message);
                }
            }
        }

        // Merge last: overriding a merged key is not a duplicate, wherever `<<` stands.
        let mut entries = self.reject_duplicates(entries);
        for merge in merges {
            self.merge(merge, &mut entries);
        }
        Content::Map(entries)
    }

    /// Reports each entry that repeats an earlier key, and returns the other entries.
    fn reject_duplicates(&mut self, entries: Vec<(NodeId, NodeId)>) -> Vec<(NodeId, NodeId)> {
        let nodes = &self.tree.nodes;
        let duplicates = find_duplicates(nodes, &entries);
        if duplicates.is_empty() {
            return entries;
        }

        let mut unique = Vec::new();
        for (index, (key, value)) in entries.into_iter().enumerate() {
            let Some(first) = duplicates.get(&index) else {
                unique.push((key, value));
                continue;
            };
            let repeated = &nodes[key.0 as usize];
            let message = format!("duplicate key `{}`", sanitize(repeated.content.text()));
            self.report
                .error(DiagnosticCode::DuplicateKey, repeated.span, message)
                .note(nodes[first.0 as usize].span, "first defined here");
        }
        unique
    }

    /// Resolves `<<: *defaults` or a list of aliases. Earlier ones win over later ones, and keys of
    /// the mapping itself win over all.
    fn merge(&mut self, value: NodeId, entries: &mut Vec<(NodeId, NodeId)>) {
        let nodes = &self.tree.nodes;
        let node = &nodes[value.0 as usize];
        let sources = match &node.content {
            Content::Map(_) => vec![value],
            Content::List(items) => items.clone(),
            Content::Invalid => return,
            // Rejected in the loop below.
            Content::Text { .. } => vec![value],
        };

        let mut known: HashSet<&str> = entries
            .iter()
            .map(|(key, _)| nodes[key.0 as usize].content.text())
            .collect();
        for source in sources {
            match &nodes[source.0 as usize].content {
                Content::Map(merged) => {
                    self.expanded_nodes += merged.len() as u64;
                    for (key, value) in merged {
                        if known.insert(nodes[key.0 as usize].content.text()) {
                            entries.push((*key, *value));
                        }
                    }
                }
                Content::Invalid => {}
                Content::List(_) | Content::Text { .. } => {
                    let message = "`<<` must be a mapping or a list of mappings";
                    self.report
                        .error(DiagnosticCode::WrongType, node.span, message);
                }
            }
        }
    }

    /// Rejects all tags, such as `!!python/object`, except `!` and those of YAML's core schema.
    fn check_tag(&mut self, tag: Option<&Tag>, span: Option<SourceSpan>) {
        let Some(tag) = tag else { return };
        if tag.core_suffix().is_none() && tag.original() != "!" {
            let message = format!("the tag `{}` is not supported", sanitize(&tag.original()));
            self.report
                .error(DiagnosticCode::Tag, span.unwrap_or_default(), message)
                .help("remove the tag");
        }
    }

    fn report_depth(&mut self, span: SourceSpan) {
        let message = format!("the YAML is nested more than {PIPELINE_DEPTH_MAX} levels deep");
        self.report.error(DiagnosticCode::TooLarge, span, message);
    }

    fn report_syntax(&mut self, error: &ScanError, text: &str) {
        let mut offset = error
            .marker()
            .byte_offset()
            .unwrap_or_default()
            .min(text.len());

        // The parser reports the position after the tab that causes the error.
        offset -= usize::from(text[..offset].ends_with('\t'));
        let length = text[offset..].chars().next().map_or(0, char::len_utf8);
        let span = SourceSpan::new(offset..offset + length);
        let (message, help) = match error.kind() {
            ErrorKind::RecursionLimitExceeded => return self.report_depth(span),
            ErrorKind::TabNotAllowed
            | ErrorKind::TabInBlockIndentation
            | ErrorKind::TabInIndentation
            | ErrorKind::TabAtBlockScalarStart => (
                "tabs are not allowed for indentation".to_owned(),
                Some("indent with spaces"),
            ),
            ErrorKind::UnexpectedCharacter { character } if character.is_control() => {
                let number = *character as u32;
                (
                    format!("the control character U+{number:04X} is not allowed"),
                    None,
                )
            }
            ErrorKind::MappingValueNotAllowed => (
                "invalid YAML: unexpected `:`".to_owned(),
                Some("quote strings that contain `: `, and check the indentation"),
            ),
            _ => (format!("invalid YAML: {}", error.info()), None),
        };

        self.report
            .error(DiagnosticCode::Syntax, span, message)
            .help_if(help.map(str::to_owned));
    }
}

/// Whether the spelling of a scalar decides its type, as in `5` and `!!int "5"`. Otherwise it is a
/// string, as in `"5"` and `!!str 5`.
fn is_typed_by_spelling(style: ScalarStyle, tag: Option<&Tag>) -> bool {
    match tag {
        Some(tag) => tag.core_suffix().is_some_and(|suffix| suffix != "str"),
        None => style == ScalarStyle::Plain,
    }
}

/// Maps the index of each entry that repeats a key to the first occurrence of that key.
fn find_duplicates(nodes: &[Node<'_>], entries: &[(NodeId, NodeId)]) -> HashMap<usize, NodeId> {
    let text_of = |key: NodeId| nodes[key.0 as usize].content.text();
    let mut duplicates = HashMap::new();
    if entries.len() <= KEYS_COMPARED_MAX {
        for (index, (key, _)) in entries.iter().enumerate() {
            let first = entries[..index]
                .iter()
                .find(|(other, _)| text_of(*other) == text_of(*key));
            if let Some((first, _)) = first {
                duplicates.insert(index, *first);
            }
        }
    } else {
        let mut first_seen: HashMap<&str, NodeId> = HashMap::with_capacity(entries.len());
        for (index, (key, _)) in entries.iter().enumerate() {
            match first_seen.entry(text_of(*key)) {
                Entry::Occupied(first) => {
                    duplicates.insert(index, *first.get());
                }
                Entry::Vacant(vacant) => {
                    vacant.insert(*key);
                }
            }
        }
    }
    duplicates
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml::scalar::to_value;

    fn read(text: &str, max_nodes: u64) -> (Option<String>, Vec<String>) {
        let mut report = Report::new("f", text);
        let tree = load_with_limit(text, max_nodes, &mut report);
        let value = tree
            .as_ref()
            .and_then(|tree| to_value(tree.root(), &mut report));
        let found = report.finish();
        let found = found.iter().map(|diagnostic| {
            let location = diagnostic
                .location
                .as_ref()
                .map_or((0, 0), |at| (at.line, at.column));
            format!(
                "{}:{} {} {}",
                location.0, location.1, diagnostic.code, diagnostic.message
            )
        });
        (
            value.map(|value| value.raw_json().to_owned()),
            found.collect(),
        )
    }

    #[track_caller]
    fn check(text: &str, json: &str) {
        assert_eq!(read(text, 1_000), (Some(json.to_owned()), vec![]), "{text}");
    }

    #[track_caller]
    fn assert_rejected(text: &str, expected: &[&str]) {
        assert_eq!(read(text, 1_000).1, expected, "{text}");
    }

    #[test]
    fn reads_the_yaml_that_pipelines_use() {
        check(
            "a: 1\nb: [x, 'y', \"z\"]\n",
            r#"{"a": 1, "b": ["x", "y", "z"]}"#,
        );
        check("\u{feff}a: 1\r\nb: two\r\n", r#"{"a": 1, "b": "two"}"#);
        check("a: |\n  echo\n  done\n", r#"{"a": "echo\ndone\n"}"#);
        check("---\na: !!str 5\n...\n", r#"{"a": "5"}"#);
        check("x: &a {k: 1}\ny: *a\n", r#"{"x": {"k": 1}, "y": {"k": 1}}"#);
        let merged = "x: &a {k: 1, l: 2}\ny: {<<: *a, l: 3}\n";
        check(merged, r#"{"x": {"k": 1, "l": 2}, "y": {"l": 3, "k": 1}}"#);
        let list = "a: &a {k: 1}\nb: &b {k: 2, l: 2}\nc: {<<: [*a, *b]}\n";
        check(
            list,
            r#"{"a": {"k": 1}, "b": {"k": 2, "l": 2}, "c": {"k": 1, "l": 2}}"#,
        );
    }

    #[test]
    fn an_alias_bomb_is_rejected() {
        let mut text = "a: &a [x,x,x,x,x,x,x,x,x]\n".to_owned();
        for (last, next) in "abcdefgh".chars().zip("bcdefghi".chars()) {
            let aliases = format!("*{last},").repeat(9);
            text.push_str(&format!("{next}: &{next} [{aliases}]\n"));
        }
        assert_rejected(
            &text,
            &["4:8 E0107 the file has more than 1000 YAML nodes after expanding aliases"],
        );
    }

    #[test]
    fn aliases_count_with_the_length_of_their_text() {
        let eight = |name: &str| format!("*{name},").repeat(8);
        let text = "x".repeat(1 << 20);
        let text = format!(
            "a: &a {text}\nb: &b [{}]\nc: [{}]\n",
            eight("a"),
            eight("b")
        );
        assert_rejected(
            &text,
            &["3:23 E0107 the file is larger than 64 MiB after expanding aliases"],
        );
    }

    #[test]
    fn the_budget_counts_every_node_once() {
        // The inner list has nine items: with both lists that makes eleven nodes below the root.
        let text = "[[1, 2, 3, 4, 5, 6, 7, 8, 9], 10]";
        assert_eq!(read(text, 11).1, [""; 0]);
        assert_eq!(read(text, 10).1.len(), 1);
    }

    #[test]
    fn depth_is_bounded_with_and_without_aliases() {
        let deep = "[".repeat(20_000);
        assert_eq!(
            read(&deep, 1_000).1,
            ["1:65 E0107 the YAML is nested more than 64 levels deep"]
        );

        let block = (0..100)
            .map(|depth| format!("{}a:\n", " ".repeat(depth)))
            .collect::<String>();
        assert_eq!(
            read(&block, 1_000).1,
            ["65:65 E0107 the YAML is nested more than 64 levels deep"]
        );

        let half = format!("{}{}", "[".repeat(40), "]".repeat(40));
        let chained = format!("a: &a {half}\nb: {}*a{}\n", "[".repeat(40), "]".repeat(40));
        assert_eq!(
            read(&chained, 1_000).1,
            ["2:44 E0107 the YAML is nested more than 64 levels deep"]
        );
    }

    #[test]
    fn invalid_yaml_is_reported() {
        assert_rejected("a: 1\na: 2\n", &["2:1 E0103 duplicate key `a`"]);
        assert_rejected(
            "a: *nope\n",
            &["1:4 E0108 alias `*nope` refers to an undefined anchor"],
        );
        assert_rejected(
            "x: &a [*a]\n",
            &["1:8 E0108 this alias is inside its own anchor"],
        );
        assert_rejected(
            "x: !!python/object/apply:os.system [ls]\n",
            &["1:4 E0109 the tag `!!python/object/apply:os.system` is not supported"],
        );
        assert_rejected(
            "a:\n\tb: 1\n",
            &["2:1 E0101 tabs are not allowed for indentation"],
        );
        assert_rejected(
            "a: 1\n---\nb: 2\n",
            &["2:1 E0106 a pipeline file must contain only one YAML document"],
        );
        assert_rejected("[a]: 1\n", &["1:1 E0104 a key must be a string"]);
        assert_rejected(
            "a: \"\0\"\n",
            &["1:5 E0101 the control character U+0000 is not allowed"],
        );
    }
}
