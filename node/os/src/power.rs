//! Whether the machine runs on its battery.

/// `false` if the machine has no battery, or the system does not tell. It may block for some milliseconds.
pub fn is_on_battery() -> bool {
    #[cfg(target_os = "linux")]
    return is_discharging(std::path::Path::new("/sys/class/power_supply"));
    #[cfg(target_os = "macos")]
    {
        let output = std::process::Command::new("/usr/bin/pmset").args(["-g", "ps"]).output();
        output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("'Battery Power'"))
    }
    #[cfg(windows)]
    {
        use windows_sys::Win32::System::Power::{GetSystemPowerStatus, SYSTEM_POWER_STATUS};
        const OFFLINE: u8 = 0;
        let mut status = SYSTEM_POWER_STATUS::default();
        // SAFETY: `status` is valid for writes.
        let is_known = unsafe { GetSystemPowerStatus(&mut status) } != 0;
        is_known && status.ACLineStatus == OFFLINE
    }
    #[cfg(not(any(target_os = "linux", target_os = "macos", windows)))]
    false
}

/// Whether one of the `supplies` is a battery of the machine itself, as opposed to a mouse's, and is discharging.
#[cfg(target_os = "linux")]
fn is_discharging(supplies: &std::path::Path) -> bool {
    std::fs::read_dir(supplies).into_iter().flatten().flatten().any(|supply| {
        let has =
            |file, value| std::fs::read_to_string(supply.path().join(file)).is_ok_and(|text| text.trim() == value);
        has("type", "Battery") && !has("scope", "Device") && has("status", "Discharging")
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_the_machines_own_discharging_battery_counts() {
        let folder = tempfile::tempdir().unwrap();
        let supply = |name: &str, files: &[(&str, &str)]| {
            fs::create_dir_all(folder.path().join(name)).unwrap();
            for (file, value) in files {
                fs::write(folder.path().join(name).join(file), format!("{value}\n")).unwrap();
            }
            is_discharging(folder.path())
        };
        assert!(!is_discharging(&folder.path().join("none")));
        assert!(!supply("mouse", &[("type", "Battery"), ("scope", "Device"), ("status", "Discharging")]));
        assert!(!supply("BAT0", &[("type", "Battery"), ("status", "Not charging")]));
        assert!(supply("BAT0", &[("status", "Discharging")]));
    }
}
