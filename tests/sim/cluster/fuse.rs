//! Crash points of a coordinator process.

use crate::disk::{Crash, DiskCrashPoint};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Point {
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
    BeforeLook,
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

pub const POINTS: [Point; 16] = [
    Point::BeforeWrite,
    Point::OnDisk(DiskCrashPoint::Unsynced),
    Point::OnDisk(DiskCrashPoint::Unanswered),
    Point::BeforeSend,
    Point::BeforeApply,
    Point::BeforeEffects,
    Point::BeforeReply,
    Point::BeforeLook,
    Point::BeforeMessage,
    Point::BeforeTruncate,
    Point::OnDisk(DiskCrashPoint::HalfSaved),
    Point::OnDisk(DiskCrashPoint::Untruncated),
    Point::OnDisk(DiskCrashPoint::HalfReceived),
    Point::BeforeInstall,
    Point::Installed,
    Point::Anywhere,
];

/// The process crashed at this point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Crashed(pub Crash);

/// A planned crash: the process dies after passing a crash point a given number of times.
#[derive(Debug, Default)]
pub struct CrashPlan {
    set: Option<(Point, u32, Crashed)>,
    /// The number of crashes at each of [`POINTS`].
    pub deaths: [u64; POINTS.len()],
}

impl CrashPlan {
    pub fn set(&mut self, point: Point, passes: u32, died: Crashed) {
        self.set = Some((point, passes, died));
    }

    pub fn put_out(&mut self) {
        self.set = None;
    }

    pub fn passes(&mut self, point: Point) -> Result<(), Crashed> {
        let Some((at, left, died)) = &mut self.set else { return Ok(()) };
        if *at != point {
            return Ok(());
        }
        if *left > 0 {
            *left -= 1;
            return Ok(());
        }
        let died = *died;
        self.set = None;
        if let Some(place) = POINTS.iter().position(|one| *one == point) {
            self.deaths[place] += 1;
        }
        Err(died)
    }
}
