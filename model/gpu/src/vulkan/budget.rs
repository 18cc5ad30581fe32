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
    /// Whether the device supports Vulkan 1.1 and `VK_EXT_memory_budget`.
    has_budget: bool,
}

/// Every device. The drivers are asked once, because a node polls [`memory`] several times a second.
fn devices() -> &'static [Listed] {
    static DEVICES: OnceLock<Vec<Listed>> = OnceLock::new();
    DEVICES.get_or_init(|| {
        let Some(instance) = instance() else { return Vec::new() };
        // SAFETY: the instance is alive.
        let handles = unsafe { instance.enumerate_physical_devices() }.unwrap_or_default();
        let describe = |handle| {
            // SAFETY: the device is the instance's own.
            let (properties, extensions) = unsafe {
                (
                    instance.get_physical_device_properties(handle),
                    instance.enumerate_device_extension_properties(handle),
                )
            };
            let is_budget = |extension: &vk::ExtensionProperties| {
                extension.extension_name_as_c_str().is_ok_and(|name| name == ash::ext::memory_budget::NAME)
            };
            let shared = [vk::PhysicalDeviceType::INTEGRATED_GPU, vk::PhysicalDeviceType::CPU];
            Listed {
                handle,
                name: properties.device_name_as_c_str().unwrap_or_default().to_string_lossy().into_owned(),
                shares_host_memory: shared.contains(&properties.device_type),
                has_budget: properties.api_version >= vk::API_VERSION_1_1
                    && extensions.is_ok_and(|all| all.iter().any(is_budget)),
            }
        };
        handles.into_iter().map(describe).collect()
    })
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
    let free = budget.heap_budget[index].saturating_sub(budget.heap_usage[index]);
    Some(DeviceMemory::new(if device.has_budget { free } else { heap.size }, heap.size, device.shares_host_memory))
}
