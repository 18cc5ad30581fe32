//! Asks a Vulkan driver how much device memory is available. wgpu does not expose `VK_EXT_memory_budget`.

use std::sync::OnceLock;

use ash::{Entry, Instance, vk};

use crate::hardware::DeviceMemory;

/// A Vulkan instance that lives as long as the process. The loader is kept alive with it.
fn instance() -> Option<&'static Instance> {
    static INSTANCE: OnceLock<Option<(Instance, Entry)>> = OnceLock::new();
    let create = || {
        // SAFETY: the loader's initializers have no preconditions.
        let entry = unsafe { Entry::load() }.ok()?;
        let application = vk::ApplicationInfo::default().api_version(vk::API_VERSION_1_1);
        let info = vk::InstanceCreateInfo::default().application_info(&application);
        // SAFETY: `info` is valid, and `entry` is never dropped.
        let instance = unsafe { entry.create_instance(&info, None) }.ok()?;
        Some((instance, entry))
    };
    INSTANCE.get_or_init(create).as_ref().map(|(instance, _)| instance)
}

/// A physical device of [`instance`].
struct Listed {
    handle: vk::PhysicalDevice,
    name: String,
    shares_host_memory: bool,
    carve_out: Option<CarveOut>,
    /// Whether the device supports Vulkan 1.1 and `VK_EXT_memory_budget`.
    has_budget: bool,
}

/// The memory that the firmware sets aside for an integrated GPU.
#[derive(Clone, Copy)]
struct CarveOut {
    bytes: u64,
    /// The memory that is left to the host.
    host_bytes: u64,
}

/// Every device. The drivers are asked once, because a node polls [`memory`] several times a second.
fn devices() -> &'static [Listed] {
    static DEVICES: OnceLock<Vec<Listed>> = OnceLock::new();
    DEVICES.get_or_init(|| {
        let Some(instance) = instance() else { return Vec::new() };
        // SAFETY: the instance is alive.
        let handles = unsafe { instance.enumerate_physical_devices() }.unwrap_or_default();
        handles.into_iter().map(|handle| describe(instance, handle)).collect()
    })
}

/// `handle` must be a device of `instance`.
fn describe(instance: &Instance, handle: vk::PhysicalDevice) -> Listed {
    // SAFETY: the device is the instance's own.
    let properties = unsafe { instance.get_physical_device_properties(handle) };
    // SAFETY: as above.
    let extensions = unsafe { instance.enumerate_device_extension_properties(handle) };
    let is_budget = |extension: &vk::ExtensionProperties| {
        extension.extension_name_as_c_str().is_ok_and(|name| name == ash::ext::memory_budget::NAME)
    };
    let is_integrated = properties.device_type == vk::PhysicalDeviceType::INTEGRATED_GPU;
    let carve_out_bytes =
        if is_integrated { coel_os::carve_out::bytes(properties.vendor_id, properties.device_id) } else { None };
    Listed {
        handle,
        name: properties.device_name_as_c_str().unwrap_or_default().to_string_lossy().into_owned(),
        shares_host_memory: is_integrated || properties.device_type == vk::PhysicalDeviceType::CPU,
        carve_out: carve_out_bytes.map(|bytes| CarveOut { bytes, host_bytes: coel_os::machine::memory_bytes() }),
        has_budget: properties.api_version >= vk::API_VERSION_1_1
            && extensions.is_ok_and(|all| all.iter().any(is_budget)),
    }
}

/// The memory in the largest device-local heap of the device called `name`, skipping `same_name_index` earlier devices
/// with that name. Device indices cannot be used, because wgpu hides some devices. Without `VK_EXT_memory_budget`, the
/// whole heap counts as free.
pub(super) fn memory(name: &str, same_name_index: usize) -> Option<DeviceMemory> {
    let instance = instance()?;
    let device = devices().iter().filter(|device| device.name == name).nth(same_name_index)?;
    let mut budget = vk::PhysicalDeviceMemoryBudgetPropertiesEXT::default();
    let memory = if device.has_budget {
        let mut memory = vk::PhysicalDeviceMemoryProperties2::default().push_next(&mut budget);
        // SAFETY: the device supports this call and the chained structure.
        unsafe { instance.get_physical_device_memory_properties2(device.handle, &mut memory) };
        memory.memory_properties
    } else {
        // SAFETY: the device is the instance's own.
        unsafe { instance.get_physical_device_memory_properties(device.handle) }
    };
    let heaps = memory.memory_heaps_as_slice().iter().enumerate();
    let local = heaps.filter(|(_, heap)| heap.flags.contains(vk::MemoryHeapFlags::DEVICE_LOCAL));
    let (index, heap) = local.max_by_key(|(_, heap)| heap.size)?;
    let free =
        if device.has_budget { budget.heap_budget[index].saturating_sub(budget.heap_usage[index]) } else { heap.size };
    let heap_memory = DeviceMemory::new(free, heap.size, device.shares_host_memory);
    match device.carve_out {
        Some(CarveOut { bytes, host_bytes }) => Some(dedicated(heap_memory, bytes, host_bytes).unwrap_or(heap_memory)),
        None => Some(heap_memory),
    }
}

/// The part of an integrated GPU's heap that is not host memory. `None` if the GPU gets clearly more by sharing the
/// host's. The heap alone does not tell: RADV reports two thirds of the sum of both kinds as device-local.
fn dedicated(heap: DeviceMemory, carve_out_bytes: u64, host_bytes: u64) -> Option<DeviceMemory> {
    let total = heap.total.min(carve_out_bytes);
    let used = heap.total - heap.free;
    let shared_total = heap.total.min(host_bytes);
    if total < shared_total / 4 * 3 {
        return None;
    }
    Some(DeviceMemory::new(total.saturating_sub(used), total, false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_carve_out_is_the_devices_own_memory() {
        // A Strix Halo with 128 GiB. Sizes are in MiB, after the readings in llama.cpp's issue 16832 and
        // memtest_vulkan's issue 66.
        let own = |free, total, carve_out| {
            let own = dedicated(DeviceMemory::new(free, total, true), carve_out, 131_072 - carve_out)?;
            Some((own.free, own.total, own.shares_host_memory))
        };
        assert_eq!(own(62_259, 65_536, 65_536), Some((62_259, 65_536, false)), "Windows");
        assert_eq!(own(137_000, 137_536, 98_304), Some((97_768, 98_304, false)), "RADV's heap exceeds the machine");
        assert_eq!(own(72_341, 72_341, 512), None, "RADV's heap is almost all host memory");
    }
}
