//! Asks Metal how much memory a device may use. wgpu does not expose it.

use objc2::rc::autoreleasepool;
use objc2_metal::{MTLCopyAllDevices, MTLDevice};

use crate::hardware::DeviceMemory;

/// The recommended working set of the device called `name`, skipping `same_name_index` earlier devices with that
/// name. On Apple silicon it is a part of the machine's memory, and other programs do not reduce it.
pub(super) fn memory(name: &str, same_name_index: usize) -> Option<DeviceMemory> {
    autoreleasepool(|_| {
        let devices = MTLCopyAllDevices().to_vec();
        let device = devices.iter().filter(|device| device.name().to_string() == name).nth(same_name_index)?;
        let total = device.recommendedMaxWorkingSetSize();
        let free = total.saturating_sub(device.currentAllocatedSize() as u64);
        Some(DeviceMemory::new(free, total, device.hasUnifiedMemory()))
    })
}
