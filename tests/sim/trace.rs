//! The trace of one seed: a digest of all events, and optionally their text.

use dagmar_types::ids::Fence;
use dagmar_types::time::BootTime;

#[derive(Debug, Default)]
pub struct Trace {
    digest: u64,
    pub is_verbose: bool,
}

impl Trace {
    /// Adds an event to the digest.
    pub fn record(&mut self, now: BootTime, bytes: &[u8]) {
        let seed = self.digest ^ Fence(now.0).hash();
        let sum = bytes.iter().fold(seed, |sum, byte| {
            (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
        });
        self.digest = Fence(sum).hash();
    }

    pub fn log(&mut self, now: BootTime, line: impl FnOnce() -> String) {
        if self.is_verbose {
            println!("{:>11.6} {}", now.0 as f64 / 1e6, line());
        }
    }

    pub fn digest(&self) -> u64 {
        self.digest
    }
}
