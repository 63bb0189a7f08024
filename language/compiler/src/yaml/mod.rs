//! YAML as a tree with spans. No other module knows YAML.
//!
//! This is the first stage of the compiler. Each node keeps its span, the range of bytes that it
//! came from, so that errors can point at it. A [`Tree`] owns the nodes, and [`Yaml`] is a cheap
//! handle to one of them.

mod load;
mod scalar;
mod write;

use std::borrow::Cow;

pub(crate) use load::load;
pub(crate) use scalar::{Scalar, to_value};
pub use write::write;

use crate::source::{SourceSpan, Spanned};

/// All nodes of one document. An alias refers to the node of its anchor, so the tree is never
/// larger than the text.
#[derive(Debug, Default)]
pub(crate) struct Tree<'t> {
    nodes: Vec<Node<'t>>,
    root: NodeId,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct NodeId(u32);

#[derive(Debug)]
struct Node<'t> {
    span: SourceSpan,
    has_anchor: bool,
    content: Content<'t>,
}

#[derive(Debug)]
enum Content<'t> {
    Text {
        text: Cow<'t, str>,
        is_plain: bool,
    },
    List(Vec<NodeId>),
    /// Entries in the order of the text; keys are text and unique.
    Map(Vec<(NodeId, NodeId)>),
    /// A value with a reported error, which readers skip without another message.
    Invalid,
}

/// One node of a tree.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Yaml<'t> {
    tree: &'t Tree<'t>,
    id: NodeId,
}

/// The content of a node, as readers see it.
#[derive(Debug)]
pub(crate) enum View<'t> {
    Scalar(Scalar<'t>),
    List(List<'t>),
    Map(Map<'t>),
    Invalid,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct List<'t> {
    tree: &'t Tree<'t>,
    items: &'t [NodeId],
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Map<'t> {
    tree: &'t Tree<'t>,
    entries: &'t [(NodeId, NodeId)],
    pub(crate) span: SourceSpan,
}

impl<'t> Tree<'t> {
    pub fn root(&'t self) -> Yaml<'t> {
        Yaml {
            tree: self,
            id: self.root,
        }
    }

    /// Replaces the text of each scalar for which `change` returns Some.
    pub fn rewrite(&mut self, change: impl Fn(&str) -> Option<String>) {
        for node in &mut self.nodes {
            if let Content::Text { text, .. } = &mut node.content
                && let Some(new) = change(text)
            {
                *text = Cow::Owned(new);
            }
        }
    }
}

impl<'t> Yaml<'t> {
    pub fn span(self) -> SourceSpan {
        self.node().span
    }

    pub fn has_anchor(self) -> bool {
        self.node().has_anchor
    }

    pub fn view(self) -> View<'t> {
        let Yaml { tree, .. } = self;
        let node = self.node();
        match &node.content {
            Content::Text { text, is_plain } => View::Scalar(Scalar {
                text,
                is_plain: *is_plain,
                span: node.span,
            }),
            Content::List(items) => View::List(List { tree, items }),
            Content::Map(entries) => View::Map(Map {
                tree,
                entries,
                span: node.span,
            }),
            Content::Invalid => View::Invalid,
        }
    }

    pub fn as_scalar(self) -> Option<Scalar<'t>> {
        match self.view() {
            View::Scalar(scalar) => Some(scalar),
            _ => None,
        }
    }

    pub fn as_map(self) -> Option<Map<'t>> {
        if let View::Map(map) = self.view() {
            Some(map)
        } else {
            None
        }
    }

    /// The kind with its article, for messages: `a list`, `an integer`.
    pub fn kind(self) -> &'static str {
        match self.view() {
            View::Scalar(scalar) => scalar.kind(),
            View::List(_) => "a list",
            View::Map(_) => "a mapping",
            View::Invalid => "an invalid value",
        }
    }

    fn node(self) -> &'t Node<'t> {
        &self.tree.nodes[self.id.0 as usize]
    }
}

impl<'t> List<'t> {
    pub fn iter(self) -> impl Iterator<Item = Yaml<'t>> {
        self.items.iter().map(move |id| Yaml {
            tree: self.tree,
            id: *id,
        })
    }

    pub fn is_empty(self) -> bool {
        self.items.is_empty()
    }
}

impl<'t> Map<'t> {
    pub fn iter(self) -> impl Iterator<Item = (Spanned<&'t str>, Yaml<'t>)> {
        self.entries.iter().map(move |(key, value)| {
            let node = &self.tree.nodes[key.0 as usize];
            let value = Yaml {
                tree: self.tree,
                id: *value,
            };
            (
                Spanned {
                    value: node.content.text(),
                    span: node.span,
                },
                value,
            )
        })
    }

    pub fn get(self, name: &str) -> Option<(Spanned<&'t str>, Yaml<'t>)> {
        self.iter().find(|(key, _)| key.value == name)
    }

    pub fn is_empty(self) -> bool {
        self.entries.is_empty()
    }

    pub fn len(self) -> usize {
        self.entries.len()
    }
}

impl Content<'_> {
    fn text(&self) -> &str {
        match self {
            Content::Text { text, .. } => text,
            Content::List(_) | Content::Map(_) | Content::Invalid => "",
        }
    }
}
