//! Formats the table of coordinators for `dagmar cluster`: the Raft role of each, whether it can be
//! reached, and whether it can use its store.

use dagmar_proto::v1::Coordinator;

use super::Screen;
use super::screen::{DISCONNECTED, NO_STORE, READY};
use super::table::{Cell, Table};
use super::text::escaped;

pub fn table(members: &[Coordinator], screen: &Screen) -> Vec<String> {
    let mut table =
        Table::new(&["COORDINATOR", "STATE", "ROLE", "ID"]).with_optional_columns(&["ID"]);
    for member in members {
        let address = match &*member.address {
            "" => "unknown",
            address => address,
        };
        let state = if !member.is_reachable {
            DISCONNECTED
        } else if member.store_error.is_empty() {
            READY
        } else {
            NO_STORE
        };

        table.row(vec![
            Cell::plain(&escaped(address)),
            Cell::marked(state),
            Cell::plain(role(member)),
            Cell::plain(&id_text(member)[..8]),
        ]);
    }

    let mut lines = table.lines(screen);
    for member in members {
        if !member.store_error.is_empty() {
            let address = escaped(&member.address);
            lines.push(format!("{address}: {}", escaped(&member.store_error)));
        }
    }
    lines
}

pub fn role(member: &Coordinator) -> &'static str {
    match (member.is_leader, member.is_voter) {
        (true, _) => "leader",
        (false, true) => "follower",
        (false, false) => "learner",
    }
}

/// The id as 16 hexadecimal digits. A coordinator that started alone has a 32-bit id, which gets
/// only 8: tables show the first 8 digits, and those would all be zeros.
pub fn id_text(member: &Coordinator) -> String {
    let digits = if member.replica_id >> 32 == 0 { 8 } else { 16 };
    format!("{:0digits$x}", member.replica_id)
}
