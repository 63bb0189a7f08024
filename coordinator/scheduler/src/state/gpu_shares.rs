//! Which leases of a worker share a GPU.
//!
//! A sum cannot say whether a share fits: two devices with 0.4 free have no room for 0.5. So each
//! share is assigned to a device when it is leased. A shared device belongs to one namespace, and
//! counts as one used GPU of the worker until its last lease ends.

use dagmar_types::collections::SortedMap;
use dagmar_types::graph::WHOLE_GPU;
use dagmar_types::ids::Fence;
use dagmar_types::namespace::Namespace;

#[derive(Clone, Debug, Default)]
pub struct GpuShares {
    /// By a number that only tells the devices apart. The worker maps it to a real one.
    pub(crate) devices: SortedMap<u32, SharedGpu>,
}

#[derive(Clone, Debug)]
pub struct SharedGpu {
    pub(crate) namespace: Namespace,
    /// The thousandths that each lease holds. Never empty.
    pub(crate) shares: SortedMap<Fence, u64>,
}

impl SharedGpu {
    /// The thousandths that are left for the steps of a namespace.
    fn room_for(&self, namespace: &Namespace) -> u64 {
        if self.namespace != *namespace {
            return 0;
        }
        self.shares
            .values()
            .copied()
            .fold(WHOLE_GPU, u64::saturating_sub)
    }
}

impl GpuShares {
    pub fn device_count(&self) -> u64 {
        self.devices.len() as u64
    }

    pub fn device_count_of(&self, namespace: &Namespace) -> u64 {
        let devices = self.devices.values();
        devices
            .filter(|device| device.namespace == *namespace)
            .count() as u64
    }

    /// How many shares of this size fit on the shared devices and on `free_devices` unused ones.
    pub fn capacity(&self, namespace: &Namespace, share: u64, free_devices: u64) -> u64 {
        let on_free_devices = free_devices.saturating_mul(WHOLE_GPU / share);
        self.devices
            .values()
            .map(|device| device.room_for(namespace) / share)
            .fold(on_free_devices, u64::saturating_add)
    }

    /// The most thousandths that are left on one shared device, for the namespace that has it.
    pub fn largest_free_share(&self) -> u64 {
        let devices = self.devices.values();
        devices
            .map(|device| device.room_for(&device.namespace))
            .max()
            .unwrap_or(0)
    }

    /// What would be left if all but the selected leases ended.
    pub fn filtered(&self, is_selected: impl Fn(Fence) -> bool) -> GpuShares {
        let mut devices = self.devices.clone();
        for device in devices.values_mut() {
            device.shares.retain(|fence, _| is_selected(*fence));
        }
        devices.retain(|_, device| !device.shares.is_empty());
        GpuShares { devices }
    }

    pub fn device_of(&self, fence: Fence) -> Option<u32> {
        self.devices
            .iter()
            .find(|(_, device)| device.shares.contains_key(&fence))
            .map(|(number, _)| *number)
    }

    /// Puts a share on the fullest device that has room, so that other devices stay whole. Returns
    /// whether it needed an unused device.
    pub fn add(&mut self, fence: Fence, namespace: &Namespace, share: u64) -> bool {
        let fullest = self
            .devices
            .values_mut()
            .filter(|device| device.room_for(namespace) >= share)
            .min_by_key(|device| device.room_for(namespace));
        if let Some(device) = fullest {
            device.shares.insert(fence, share);
            return false;
        }

        // Numbers are reused, so that the next trial finds the resident process of the last one.
        let mut number = 0;
        while self.devices.contains_key(&number) {
            number += 1;
        }
        let device = SharedGpu {
            namespace: namespace.clone(),
            shares: SortedMap::from([(fence, share)]),
        };
        self.devices.insert(number, device);
        true
    }

    /// Removes the share of a lease. Returns whether that has freed a whole device.
    pub fn remove(&mut self, fence: Fence) -> bool {
        let count_before = self.devices.len();
        for device in self.devices.values_mut() {
            device.shares.remove(&fence);
        }
        self.devices.retain(|_, device| !device.shares.is_empty());
        self.devices.len() < count_before
    }
}
