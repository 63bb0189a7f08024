//! Crash points of a coordinator process.

use crate::disk::{Crash, DiskCrashPoint};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CrashPoint {
    /// A write is prepared, but none of it is on disk.
    BeforeWrite,
    OnDisk(DiskCrashPoint),
    /// A message to another replica is prepared but not sent.
    BeforeSend,
    /// The write is durable; its entries are committed and not applied.
    BeforeApply,
    /// The entry is applied, but none of its effects are visible yet.
    BeforeEffects,
    /// Some waiting clients have their answers, others do not.
    BeforeReply,
    BeforeQuery,
    /// A message to a worker is prepared but not sent.
    BeforeMessage,
    BeforeTruncate,
    /// A snapshot from another replica is durable, and not yet in the log.
    BeforeInstall,
    /// The snapshot is installed, and no entry has been applied on top of it.
    Installed,
    /// Between two inputs.
    Anywhere,
}

pub const CRASH_POINTS: [CrashPoint; 16] = [
    CrashPoint::BeforeWrite,
    CrashPoint::OnDisk(DiskCrashPoint::Unsynced),
    CrashPoint::OnDisk(DiskCrashPoint::Unacknowledged),
    CrashPoint::BeforeSend,
    CrashPoint::BeforeApply,
    CrashPoint::BeforeEffects,
    CrashPoint::BeforeReply,
    CrashPoint::BeforeQuery,
    CrashPoint::BeforeMessage,
    CrashPoint::BeforeTruncate,
    CrashPoint::OnDisk(DiskCrashPoint::HalfSaved),
    CrashPoint::OnDisk(DiskCrashPoint::Untruncated),
    CrashPoint::OnDisk(DiskCrashPoint::HalfReceived),
    CrashPoint::BeforeInstall,
    CrashPoint::Installed,
    CrashPoint::Anywhere,
];

/// The process crashed at this point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Crashed(pub Crash);

/// A planned crash: the process dies after passing a crash point a given number of times.
#[derive(Debug, Default)]
pub struct CrashPlan {
    armed: Option<(CrashPoint, u32, Crashed)>,
    /// The number of crashes at each of [`CRASH_POINTS`].
    pub crashes: [u64; CRASH_POINTS.len()],
}

impl CrashPlan {
    pub fn arm(&mut self, point: CrashPoint, skips: u32, crashed: Crashed) {
        self.armed = Some((point, skips, crashed));
    }

    pub fn disarm(&mut self) {
        self.armed = None;
    }

    pub fn reach(&mut self, point: CrashPoint) -> Result<(), Crashed> {
        let Some((armed_point, remaining, crashed)) = &mut self.armed else {
            return Ok(());
        };
        if *armed_point != point {
            return Ok(());
        }
        if *remaining > 0 {
            *remaining -= 1;
            return Ok(());
        }

        let crashed = *crashed;
        self.armed = None;
        if let Some(index) = CRASH_POINTS
            .iter()
            .position(|candidate| *candidate == point)
        {
            self.crashes[index] += 1;
        }
        Err(crashed)
    }
}
