//! Conversion of the lease messages for steps with `nodes`.

use dagmar_common::ids::Fence;
use dagmar_common::lease::{Barrier, BarrierNotice, TrialRank};

use super::MalformedMessage;
use crate::v1;

impl From<BarrierNotice> for v1::BarrierNotice {
    fn from(notice: BarrierNotice) -> Self {
        v1::BarrierNotice {
            fence: notice.fence.0,
            is_end: notice.barrier == Barrier::End,
            address: notice.address.map(|address| address.to_string()),
        }
    }
}

impl TryFrom<v1::BarrierNotice> for BarrierNotice {
    type Error = MalformedMessage;

    fn try_from(message: v1::BarrierNotice) -> Result<Self, Self::Error> {
        let address = message.address.map(|text| text.parse()).transpose();
        Ok(BarrierNotice {
            fence: Fence(message.fence),
            barrier: if message.is_end {
                Barrier::End
            } else {
                Barrier::Start
            },
            address: address.map_err(|_| MalformedMessage("address"))?,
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
