//! Items that are public only for other coel crates. They are unsupported, and may change in any release.

use std::io;
use std::time::Duration;

/// Bounds the free memory at the top of each thread's arena, which `trim_heap` cannot return, by a share of `budget_bytes`.
///
/// glibc keeps up to 64 MiB there. A node with a large budget needs that, or each layer of a prefill faults its buffers in again.
pub fn limit_free_heap(budget_bytes: u64) {
    const GLIBC_MAX: u64 = 64 << 20;
    let kept_bytes = (budget_bytes / 32).max(1 << 20);
    if kept_bytes < GLIBC_MAX {
        // SAFETY: mallopt takes only numbers. Setting one threshold stops glibc from raising the other, so both are set.
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        unsafe {
            libc::mallopt(libc::M_TRIM_THRESHOLD, kept_bytes as libc::c_int);
            libc::mallopt(libc::M_MMAP_THRESHOLD, (GLIBC_MAX / 2) as libc::c_int);
        }
    }
}

/// A timerfd. tokio's timer wheel wakes twice for a sleep of more than 64 ms.
#[cfg(target_os = "linux")]
pub struct Alarm(tokio::io::unix::AsyncFd<std::os::fd::OwnedFd>);

#[cfg(target_os = "linux")]
impl Alarm {
    pub fn new() -> io::Result<Self> {
        use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        // SAFETY: an OwnedFd stays open and unchanged until it is dropped with the AsyncFd.
        Ok(Self(unsafe { tokio::io::unix::AsyncFd::register(timer) }?))
    }

    pub async fn after(&self, wait: Duration) -> io::Result<()> {
        use rustix::time::{Itimerspec, TimerfdTimerFlags, Timespec, timerfd_settime};
        let it_value = Timespec::try_from(wait).map_err(io::Error::other)?;
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &once)?;
        self.0
            .async_io(tokio::io::Interest::READABLE, |timer| Ok(rustix::io::read(timer, &mut [0_u8; 8])?))
            .await
            .map(drop)
    }
}

#[cfg(not(target_os = "linux"))]
pub struct Alarm;

#[cfg(not(target_os = "linux"))]
impl Alarm {
    pub fn new() -> io::Result<Self> {
        Ok(Self)
    }

    pub async fn after(&self, wait: Duration) -> io::Result<()> {
        tokio::time::sleep(wait).await;
        Ok(())
    }
}
