//! Converts the messages for multi-node steps (`nodes: N`) to and from protobuf.
//!
//! Such a step runs as several processes, its *ranks*. The ranks wait for each other at *barriers*,
//! for example before they start. The *fence* in a message identifies the lease of a rank.

use dagmar_common::ids::Fence;
use dagmar_common::lease::{Barrier, BarrierNotice, TrialRank};

use super::MalformedMessage;
use super::scalars::digest;
use crate::v1;

impl From<BarrierNotice> for v1::BarrierNotice {
    fn from(notice: BarrierNotice) -> Self {
        let barrier = match notice.barrier {
            Barrier::Start => v1::Barrier::Start,
            Barrier::End => v1::Barrier::End,
            Barrier::Eviction => v1::Barrier::Eviction,
        };
        v1::BarrierNotice {
            fence: notice.fence.0,
            barrier: barrier.into(),
            address: notice.address.map(|address| address.to_string()),
            checkpoint: notice.checkpoint.map(|root| root.0.to_vec()),
        }
    }
}

impl TryFrom<v1::BarrierNotice> for BarrierNotice {
    type Error = MalformedMessage;

    fn try_from(message: v1::BarrierNotice) -> Result<Self, Self::Error> {
        let barrier = match message.barrier() {
            v1::Barrier::Start => Barrier::Start,
            v1::Barrier::End => Barrier::End,
            v1::Barrier::Eviction => Barrier::Eviction,
            v1::Barrier::Unspecified => return Err(MalformedMessage("barrier")),
        };
        let address = message.address.map(|text| text.parse()).transpose();
        Ok(BarrierNotice {
            fence: Fence(message.fence),
            barrier,
            address: address.map_err(|_| MalformedMessage("address"))?,
            checkpoint: message.checkpoint.as_deref().map(digest).transpose()?,
        })
    }
}

impl From<TrialRank> for v1::TrialRank {
    fn from(rank: TrialRank) -> Self {
        v1::TrialRank {
            index: rank.index,
            count: rank.count,
            is_local: rank.is_local,
        }
    }
}

impl From<v1::TrialRank> for TrialRank {
    fn from(message: v1::TrialRank) -> Self {
        TrialRank {
            index: message.index,
            count: message.count,
            is_local: message.is_local,
            address: None,
        }
    }
}
