//! CPU clocks and timers.

use std::io;
use std::time::Duration;

pub use system::{monotonic, process_cpu_time, thread_cpu_time};

#[cfg(unix)]
mod system {
    use rustix::time::{ClockId, clock_gettime};

    use super::Duration;

    pub fn process_cpu_time() -> Duration {
        read(ClockId::ProcessCPUTime)
    }

    pub fn thread_cpu_time() -> Duration {
        read(ClockId::ThreadCPUTime)
    }

    /// A clock that all processes share.
    pub fn monotonic() -> Duration {
        read(ClockId::Monotonic)
    }

    fn read(clock: ClockId) -> Duration {
        clock_gettime(clock).try_into().unwrap_or_default()
    }
}

/// These clocks advance in steps of about 16 ms.
#[cfg(windows)]
mod system {
    use windows_sys::Win32::Foundation::FILETIME;
    use windows_sys::Win32::System::SystemInformation::GetTickCount64;
    use windows_sys::Win32::System::Threading::{GetCurrentProcess, GetCurrentThread, GetProcessTimes, GetThreadTimes};

    use super::Duration;

    pub fn process_cpu_time() -> Duration {
        // SAFETY: the handle is always valid, and so are the references.
        read(|[start, end, kernel, user]| unsafe { GetProcessTimes(GetCurrentProcess(), start, end, kernel, user) })
    }

    pub fn thread_cpu_time() -> Duration {
        // SAFETY: the handle is always valid, and so are the references.
        read(|[start, end, kernel, user]| unsafe { GetThreadTimes(GetCurrentThread(), start, end, kernel, user) })
    }

    pub fn monotonic() -> Duration {
        // SAFETY: it has no preconditions.
        Duration::from_millis(unsafe { GetTickCount64() })
    }

    fn read(call: impl FnOnce(&mut [FILETIME; 4]) -> i32) -> Duration {
        let mut times = [FILETIME::default(); 4];
        call(&mut times);
        let ticks = times[2..].iter().map(|time| u64::from(time.dwHighDateTime) << 32 | u64::from(time.dwLowDateTime));
        Duration::from_nanos(100 * ticks.sum::<u64>())
    }
}

/// The calling thread's total run-queue wait. Only Linux reports it.
pub fn thread_wait_time() -> Option<Duration> {
    crate::procfs::read("/proc/thread-self/schedstat")?.split(' ').nth(1)?.parse().ok().map(Duration::from_nanos)
}

/// On Linux, sets how late the calling thread and those that it starts may be woken. Zero restores the default.
pub fn set_timer_slack(_slack: Duration) {
    // SAFETY: this option takes a number.
    #[cfg(target_os = "linux")]
    unsafe {
        libc::prctl(libc::PR_SET_TIMERSLACK, _slack.as_nanos().try_into().unwrap_or(libc::c_ulong::MAX));
    }
}

/// A timer backed by a timerfd, because tokio's timer wheel wakes twice for a sleep of more than 64 ms.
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
