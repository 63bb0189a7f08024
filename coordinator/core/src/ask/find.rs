//! Resolves a path such as `map.3.step` within a run.

use dagmar_common::graph::NodeKind;
use dagmar_common::ids::SectionNo;
use dagmar_common::record::NodeStatus;

use crate::state::node::NONE;
use crate::state::run::RunRow;

pub(crate) enum Found {
    /// The row of a node in an open frame.
    Row(u32),
    /// A node of a frame that has ended.
    Past { status: NodeStatus },
    /// A node of a frame that is not open yet.
    Unopened { group: u32 },
}

/// The rows in which the rest of the path is looked up: an open frame's, or the block of an ended
/// one.
#[derive(Clone, Copy)]
enum Rows {
    Open(u32),
    Past(u32),
}

pub(crate) fn find(run: &RunRow, path: &str) -> Option<Found> {
    let mut parts = path.split('.');
    let mut rows = Rows::Open(run.frames.get(0).first);
    let mut section = SectionNo(0);
    loop {
        let no = run.graph.graph.section(section).find(parts.next()?)?;
        let (group, status) = match rows {
            Rows::Open(first) => {
                let node = run.nodes.get(first + no.0);
                (node.link, node.status)
            }
            Rows::Past(block) => {
                let node = run.past.get(block + no.0);
                (node.group, node.status)
            }
        };
        let Some(key) = parts.next() else {
            return Some(match rows {
                Rows::Open(first) => Found::Row(first + no.0),
                Rows::Past(_) => Found::Past { status },
            });
        };
        let NodeKind::Composite(composite) = run.graph.graph.section(section).kind(no) else {
            return None;
        };
        let composite = run.graph.graph.composite(composite);
        if group == NONE {
            return None;
        }
        let row = run.groups.get(group);
        // A composite runs only one of the sections that were generated for it.
        let mut frames = composite.frames(key).into_iter();
        let (item, body) = frames.find(|(_, body)| !composite.is_written() || *body == row.body)?;
        let item = match composite.reducer() == Some(body) {
            true if row.reduces => row.count - 1,
            true => return Some(Found::Unopened { group }),
            false => item,
        };
        if item >= row.count {
            return None;
        }
        section = body;
        rows = match item_rows(run, group, item) {
            Some(rows) => rows,
            None => return Some(Found::Unopened { group }),
        };
    }
}

fn item_rows(run: &RunRow, group: u32, item: u32) -> Option<Rows> {
    let mut frames = run.frames.iter().filter(|frame| !frame.is_free() && frame.group == group);
    if let Some(frame) = frames.find(|frame| frame.item == item) {
        return Some(Rows::Open(frame.first));
    }
    let group = run.groups.get(group);
    let past = group.past.iter().find(|past| (past.first..past.first + past.count).contains(&item));
    past.map(|past| Rows::Past(past.block))
}
