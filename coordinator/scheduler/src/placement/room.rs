//! [`Room`] is a fixed-size summary of the resources that a worker offers, or that a trial needs.
//! The scheduler's indexes use it to rule out many workers or trials with one comparison.
//!
//! The form loses detail: names become bits of a Bloom filter, and all custom resources share one
//! number. It errs in one direction only. If a trial fits on a worker, the worker's room covers the
//! trial's. The reverse need not hold, so every match is confirmed against the worker's row.

use dagmar_state_types::effect::mix_hash;
use dagmar_types::graph::{
    GPUS, MEMORY, PLACEMENT_WILDCARD, SecretLocation, TERMINATION_TIME, WHOLE_GPU, amount_of,
};
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::time::LogTime;

use super::SchedulingClass;
use crate::state::worker::WorkerRow;

/// The order of the fields is the order in which the indexes sort.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Room {
    /// A Bloom filter of the namespaces.
    namespaces: u128,
    pub(crate) gpu_millis: u64,
    /// The largest amount of any custom resource.
    custom: u64,
    pub(crate) cpu_millis: u64,
    pub(crate) memory: u64,
    /// The worker runs no trial, or the trial needs such a worker.
    is_idle: bool,
    /// A Bloom filter of the labels, and of the names of the custom resources.
    pub(crate) labels: u128,
    /// The log time until which the worker lives, or is needed; 0 for a trial without a time limit.
    until: u64,
}

impl Room {
    /// The least that a worker of this namespace offers.
    pub fn in_namespace(namespace: &Namespace) -> Room {
        Room {
            namespaces: bloom_bits(namespace.as_str(), ""),
            ..Room::default()
        }
    }

    /// What a trial needs if it starts at log time 0. See [`Room::starting_at`].
    pub fn needed_by(class: &SchedulingClass) -> Room {
        let placement = &class.placement;
        let mut room = Room {
            gpu_millis: placement.gpu_millis(),
            cpu_millis: class.cpu_millis().into(),
            memory: placement.whole_amount(MEMORY),
            is_idle: class.is_isolated,
            until: placement.required_lifetime().map_or(0, |span| span.0),
            ..Room::in_namespace(&class.namespace)
        };
        for (key, value) in placement.required_labels() {
            room.labels |= label_bits(key, value);
        }
        for (name, amount) in placement.whole_amounts() {
            room.add_if_custom(name, amount);
        }
        room
    }

    /// What a worker offers while it is idle.
    pub fn total_of(worker: &WorkerRow) -> Room {
        let mut room = Room {
            gpu_millis: amount_of(&worker.resources, GPUS).saturating_mul(WHOLE_GPU),
            cpu_millis: worker.cpu_millis.into(),
            memory: amount_of(&worker.resources, MEMORY),
            is_idle: true,
            until: worker.terminates_at().map_or(u64::MAX, |end| end.0),
            ..Room::default()
        };
        match &worker.namespaces {
            NamespaceSet::All => room.namespaces = u128::MAX,
            NamespaceSet::Only(names) => {
                for name in names {
                    room.namespaces |= Room::in_namespace(name).namespaces;
                }
            }
        }

        for (key, value) in worker.labels.iter() {
            let is_wildcard = key == PLACEMENT_WILDCARD || value == PLACEMENT_WILDCARD;
            room.labels |= if is_wildcard {
                u128::MAX
            } else {
                label_bits(key, value)
            };
        }
        for (name, amount) in worker.resources.iter() {
            room.add_if_custom(name, *amount);
        }
        if takes_any_resource(worker) {
            room.labels = u128::MAX;
            room.gpu_millis = u64::MAX;
        }
        room
    }

    /// What the leases of a worker leave of its `total`.
    pub fn free_on(worker: &WorkerRow, total: Room) -> Room {
        let mut room = Room {
            cpu_millis: worker.free_cpu_millis(),
            memory: worker.free_resource(MEMORY),
            is_idle: worker.is_idle(),
            ..total
        };
        if takes_any_resource(worker) {
            return room;
        }

        let whole_gpus = worker.free_resource(GPUS).saturating_mul(WHOLE_GPU);
        room.gpu_millis = whole_gpus.max(worker.gpu_shares.largest_free_share());
        let custom = worker.resources.iter().filter(|(name, _)| is_custom(name));
        room.custom = custom
            .map(|(name, _)| worker.free_resource(name))
            .max()
            .unwrap_or(0);
        room
    }

    fn add_if_custom(&mut self, resource: &str, amount: u64) {
        if is_custom(resource) {
            self.labels |= bloom_bits(resource, "");
            self.custom = self.custom.max(amount);
        }
    }

    /// The same need for a trial that starts at `now`.
    pub fn starting_at(mut self, now: LogTime) -> Room {
        if self.until > 0 {
            self.until = self.until.saturating_add(now.0);
        }
        self
    }

    pub fn without_time_limit(self) -> Room {
        Room { until: 0, ..self }
    }

    /// Returns an upper bound for the room that remains after setting aside one trial of the class.
    pub fn beside(mut self, class: &SchedulingClass) -> Room {
        if class.is_isolated {
            return Room::default();
        }
        self.cpu_millis = self.cpu_millis.saturating_sub(class.cpu_millis().into());
        self.memory = self
            .memory
            .saturating_sub(class.placement.whole_amount(MEMORY));

        // Whole GPUs are kept, so a part of a shared one may still be free.
        let kept_gpus = class.placement.whole_amount(GPUS).saturating_mul(WHOLE_GPU);
        let largest_share = self.gpu_millis.min(WHOLE_GPU - 1);
        self.gpu_millis = self.gpu_millis.saturating_sub(kept_gpus).max(largest_share);
        self
    }

    pub fn covers(&self, need: &Room) -> bool {
        self.cpu_millis >= need.cpu_millis
            && self.memory >= need.memory
            && self.gpu_millis >= need.gpu_millis
            && self.custom >= need.custom
            && self.until >= need.until
            && (self.is_idle || !need.is_idle)
            && self.labels & need.labels == need.labels
            && self.namespaces & need.namespaces == need.namespaces
    }

    /// Grows until it covers `other`.
    pub fn widen(&mut self, other: &Room) {
        self.namespaces |= other.namespaces;
        self.gpu_millis = self.gpu_millis.max(other.gpu_millis);
        self.custom = self.custom.max(other.custom);
        self.cpu_millis = self.cpu_millis.max(other.cpu_millis);
        self.memory = self.memory.max(other.memory);
        self.is_idle |= other.is_idle;
        self.labels |= other.labels;
        self.until = self.until.max(other.until);
    }

    /// Shrinks until `other` covers it.
    pub fn narrow(&mut self, other: &Room) {
        self.namespaces &= other.namespaces;
        self.gpu_millis = self.gpu_millis.min(other.gpu_millis);
        self.custom = self.custom.min(other.custom);
        self.cpu_millis = self.cpu_millis.min(other.cpu_millis);
        self.memory = self.memory.min(other.memory);
        self.is_idle &= other.is_idle;
        self.labels &= other.labels;
        self.until = self.until.min(other.until);
    }
}

fn is_custom(resource: &str) -> bool {
    ![GPUS, MEMORY, TERMINATION_TIME].contains(&resource)
}

/// The worker of a local run has every custom resource, and takes any request for GPUs.
fn takes_any_resource(worker: &WorkerRow) -> bool {
    amount_of(&worker.resources, PLACEMENT_WILDCARD) > 0
}

fn label_bits(key: &str, value: &str) -> u128 {
    // A worker's label for a secret lists namespaces, so its value is not the one that steps require.
    let is_secret = SecretLocation::from_label(key).is_some();
    bloom_bits(key, if is_secret { "" } else { value })
}

/// Up to three bits that stand for a name and a value. Changing them needs a new rule level,
/// because false matches count towards the work of an entry.
fn bloom_bits(name: &str, value: &str) -> u128 {
    let bytes = name.bytes().chain([b'=']).chain(value.bytes());
    let [first, second, third, ..] = bytes.map(u64::from).fold(0, mix_hash).to_le_bytes();
    (1 << (first % 128)) | (1 << (second % 128)) | (1 << (third % 128))
}
