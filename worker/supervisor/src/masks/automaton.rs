//! An Aho-Corasick automaton, which finds many texts in one pass.
//!
//! The `aho-corasick` crate cannot say how much of a stream may be the beginning of a match, which
//! is the part that has to be held back.

use std::collections::VecDeque;

/// The longest end of the input with which a text begins, as the number of its node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct State(u32);

const ROOT: State = State(0);

/// The number of pairs of bytes.
const PAIRS: usize = 1 << 16;

pub(super) struct Automaton {
    /// A trie in breadth-first order, so that the children of a node are adjacent.
    nodes: Vec<Node>,
    /// The byte that leads to each node.
    labels: Vec<u8>,
    /// A bit for each two bytes with which a text starts. Other input is skipped.
    pairs: Vec<u64>,
}

/// A prefix of some texts.
#[derive(Clone, Copy, Default)]
struct Node {
    first_child: u32,
    children: u16,
    /// Its longest proper suffix that is also a node.
    fallback: State,
    /// The length of the longest text with which it ends; 0 if there is none.
    match_length: u32,
    /// The length of its longest suffix that a text continues.
    open_length: u32,
}

/// The texts that share the prefix of a node.
struct Subtree<'a> {
    texts: &'a [Vec<u8>],
    depth: usize,
}

impl Automaton {
    /// The texts must be sorted and distinct, and have at least two bytes.
    pub fn new(texts: &[Vec<u8>]) -> Automaton {
        let mut pairs = vec![0; PAIRS / 64];
        for text in texts {
            let pair = pair_of(text);
            pairs[pair / 64] |= 1 << (pair % 64);
        }

        let mut automaton = Automaton {
            nodes: vec![Node::default()],
            labels: vec![0],
            pairs,
        };
        let mut queue = VecDeque::from([Subtree { texts, depth: 0 }]);
        let mut current = ROOT;
        while let Some(subtree) = queue.pop_front() {
            automaton.complete(current, subtree, &mut queue);
            current.0 += 1;
        }
        automaton.nodes.shrink_to_fit();
        automaton
    }

    /// Fills in a node and adds its children. All nodes of a lower depth must be complete.
    fn complete<'a>(
        &mut self,
        state: State,
        Subtree { texts, depth }: Subtree<'a>,
        queue: &mut VecDeque<Subtree<'a>>,
    ) {
        let fallback = self.node(state).fallback;
        let is_match = texts
            .first()
            .is_some_and(|shortest| shortest.len() == depth);
        let longer = &texts[usize::from(is_match)..];

        let first_child = self.nodes.len();
        for texts in longer.chunk_by(|left, right| left[depth] == right[depth]) {
            let label = texts[0][depth];
            let fallback = if state == ROOT {
                ROOT
            } else {
                self.next(fallback, label)
            };

            self.nodes.push(Node {
                fallback,
                ..Node::default()
            });
            self.labels.push(label);
            queue.push_back(Subtree {
                texts,
                depth: depth + 1,
            });
        }

        let suffix = self.node(fallback);
        self.nodes[state.0 as usize] = Node {
            first_child: first_child as u32,
            children: (self.nodes.len() - first_child) as u16,
            fallback,
            match_length: if is_match {
                depth as u32
            } else {
                suffix.match_length
            },
            open_length: if longer.is_empty() {
                suffix.open_length
            } else {
                depth as u32
            },
        };
    }

    /// Continues a search. Wherever texts end, `on_match` gets that offset in `input` and the
    /// length of the longest, which may have begun in earlier input.
    pub fn search(
        &self,
        mut state: State,
        input: &[u8],
        mut on_match: impl FnMut(usize, usize),
    ) -> State {
        let mut offset = 0;
        while offset < input.len() {
            if state == ROOT {
                while offset + 1 < input.len() && !self.may_start(&input[offset..]) {
                    offset += 1;
                }
            }
            state = self.next(state, input[offset]);
            offset += 1;

            let length = self.node(state).match_length;
            if length > 0 {
                on_match(offset, length as usize);
            }
        }
        state
    }

    /// How many of the last bytes of the input can belong to a match that has not ended.
    pub fn open_length(&self, state: State) -> usize {
        self.node(state).open_length as usize
    }

    pub fn memory_size(&self) -> usize {
        size_of_val(&self.nodes[..]) + self.labels.capacity() + size_of_val(&self.pairs[..])
    }

    fn may_start(&self, input: &[u8]) -> bool {
        let pair = pair_of(input);
        self.pairs[pair / 64] >> (pair % 64) & 1 == 1
    }

    fn next(&self, mut state: State, byte: u8) -> State {
        loop {
            let node = self.node(state);
            let labels = &self.labels[node.first_child as usize..][..usize::from(node.children)];
            if let Ok(index) = labels.binary_search(&byte) {
                return State(node.first_child + index as u32);
            }
            if state == ROOT {
                return ROOT;
            }
            state = node.fallback;
        }
    }

    fn node(&self, state: State) -> Node {
        self.nodes[state.0 as usize]
    }
}

fn pair_of(text: &[u8]) -> usize {
    usize::from(text[0]) << 8 | usize::from(text[1])
}
