//! Converts the messages for multi-node steps (`nodes: N`) to and from protobuf.
//!
//! The ranks of such a step wait for each other at barriers, for example before they start. The
//! fence in a message identifies the lease of a rank.

use std::net::SocketAddr;

use dagmar_types::lease::{BarrierNotice, TrialRank};

use super::MalformedMessage;
use super::fields::{wire_field, wire_struct};

wire_field! {
    SocketAddr => String,
    |address| address.to_string(),
    |text| text.parse().map_err(|_| MalformedMessage("address"))
}

wire_struct! {
    BarrierNotice <=> BarrierNotice {
        fence,
        barrier,
        address,
        checkpoint,
    }
}

wire_struct! {
    TrialRank <=> TrialRank {
        index,
        count,
        is_local,
        ; unsent: address
    }
}
