//! The memory that the firmware sets aside for an integrated GPU, and that the system does not count as its own.

use std::path::Path;

use crate::procfs;

/// The carve-out of the integrated GPU with these PCI ids. On Linux, only AMD's driver reports it. On Windows, it
/// includes the little memory that is reserved for other hardware.
pub fn bytes(vendor: u32, device: u32) -> Option<u64> {
    #[cfg(windows)]
    {
        use windows_sys::Win32::System::SystemInformation::GetPhysicallyInstalledSystemMemory;
        let mut kib = 0_u64;
        // SAFETY: `kib` outlives the call.
        if unsafe { GetPhysicallyInstalledSystemMemory(&mut kib) } != 0 {
            return kib.saturating_mul(1024).checked_sub(crate::machine::memory_bytes());
        }
    }
    in_sysfs(Path::new("/sys/class/drm"), vendor, device)
}

fn in_sysfs(cards: &Path, vendor: u32, device: u32) -> Option<u64> {
    std::fs::read_dir(cards).ok()?.flatten().find_map(|card| {
        let read = |name: &str| procfs::read(card.path().join("device").join(name));
        let id = |name| u32::from_str_radix(read(name)?.trim().strip_prefix("0x")?, 16).ok();
        if id("vendor")? != vendor || id("device")? != device {
            return None;
        }
        read("mem_info_vram_total")?.trim().parse().ok()
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_discrete_card_is_not_mistaken_for_the_carve_out() {
        let cards = tempfile::tempdir().unwrap();
        for (card, device, bytes) in [("card0", "0x744c", "25753026560"), ("card1", "0x1586", "4294967296")] {
            let folder = cards.path().join(card).join("device");
            std::fs::create_dir_all(&folder).unwrap();
            for (name, text) in [("vendor", "0x1002"), ("device", device), ("mem_info_vram_total", bytes)] {
                std::fs::write(folder.join(name), format!("{text}\n")).unwrap();
            }
        }
        assert_eq!([0x1002, 0x8086].map(|vendor| in_sysfs(cards.path(), vendor, 0x1586)), [Some(4 << 30), None]);
    }
}
