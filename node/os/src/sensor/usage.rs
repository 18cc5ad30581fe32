//! Samples CPU utilization.

use std::collections::BTreeSet;

#[cfg(unix)]
pub(super) struct Usage(Option<sysinfo::System>);

#[cfg(unix)]
impl Default for Usage {
    fn default() -> Self {
        Self(sysinfo::System::new().ok())
    }
}

#[cfg(unix)]
impl Usage {
    /// The number of allowed CPUs, and how many of them were busy since the last call.
    pub fn read(&mut self, allowed: Option<&BTreeSet<usize>>) -> (f64, f64) {
        let Some(system) = &mut self.0 else { return (0.0, 0.0) };
        system.refresh_cpu_usage();
        let is_allowed = |name: &str| match (allowed, name.trim_start_matches("cpu").parse::<usize>()) {
            (Some(allowed), Ok(number)) => allowed.contains(&number),
            _ => true,
        };
        let cores = system.cpus().iter().filter(|core| is_allowed(core.name()));
        cores.fold((0.0, 0.0), |(count, used), core| (count + 1.0, used + f64::from(core.usage()) / 100.0))
    }
}

/// The last idle, kernel and user times. `sysinfo` is not used, because it reports a failed performance counter as a
/// busy CPU.
#[cfg(windows)]
#[derive(Default)]
pub(super) struct Usage([u64; 3]);

#[cfg(windows)]
impl Usage {
    pub fn read(&mut self, _: Option<&BTreeSet<usize>>) -> (f64, f64) {
        let before = self.0;
        let [idle, kernel, user] = self.0.each_mut().map(|time| std::ptr::from_mut(time).cast());
        // SAFETY: a FILETIME has the layout of a little-endian u64.
        unsafe { windows_sys::Win32::System::Threading::GetSystemTimes(idle, kernel, user) };
        let [idle, kernel, user] = [0, 1, 2].map(|at| self.0[at].saturating_sub(before[at]));
        // Kernel time includes idle time.
        let count = crate::machine::processors() as f64;
        let all = kernel + user;
        (count, count * all.saturating_sub(idle) as f64 / all.max(1) as f64)
    }
}
