//! Lets CubeCL's device threads sleep while coel has no work for them.
//!
//! CubeCL 0.10 starts a thread for each device, which polls its queue every 0.15 ms for the life of the process. A
//! blocking task stops that, and all work on the device with it. So whatever uses a device holds an [`Awake`], and the
//! task runs only while there is none.

use std::{
    cell::RefCell,
    sync::{
        Arc, Condvar, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use coel_os::sync::lock;
use cubecl::{Runtime, client::ComputeClient};

/// How long a device must be unused before its thread sleeps. The waits within a step are shorter, and an idle engine's
/// occasional job costs no more than about a hundred polls.
const DELAY: Duration = Duration::from_millis(20);

static IS_ALLOWED: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The claims that this thread has made.
    static OWN: RefCell<Vec<Weak<Claim>>> = const { RefCell::new(Vec::new()) };
}

/// Lets the devices that are opened from now on sleep. Only a program that uses CubeCL through coel alone may call
/// this, because other work would wait for a sleeping device.
pub fn let_gpus_sleep() {
    IS_ALLOWED.store(true, Ordering::Relaxed);
}

/// Runs `wait`, during which the kernels that this thread has opened are not used.
pub fn while_gpus_idle<T>(wait: impl FnOnce() -> T) -> T {
    /// Resumes its claims when it is dropped, also by a panic.
    struct Suspended(Vec<Arc<Claim>>);
    impl Drop for Suspended {
        fn drop(&mut self) {
            self.0.iter().for_each(|claim| claim.0.enter());
        }
    }
    let suspended = Suspended(OWN.with_borrow(|claims| claims.iter().filter_map(Weak::upgrade).collect()));
    suspended.0.iter().for_each(|claim| claim.0.leave());
    wait()
}

/// Keeps a device's thread running, except [while the thread that made it is idle](while_gpus_idle).
pub struct Awake {
    _claim: Arc<Claim>,
}

impl Awake {
    pub fn new<R: Runtime>(client: &ComputeClient<R>) -> Self {
        Self::of(Device::of(client))
    }

    fn of(device: Arc<Device>) -> Self {
        device.enter();
        let claim = Arc::new(Claim(device));
        OWN.with_borrow_mut(|claims| {
            claims.retain(|claim| claim.strong_count() > 0);
            claims.push(Arc::downgrade(&claim));
        });
        Self { _claim: claim }
    }
}

struct Claim(Arc<Device>);

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.leave();
    }
}

#[derive(Clone, Copy, Default, PartialEq)]
struct Usage {
    claims: usize,
    /// How often a claim has been made or resumed.
    entries: u64,
}

#[derive(Default)]
struct Device {
    usage: Mutex<Usage>,
    changed: Condvar,
}

impl Device {
    /// The device of `client`. Its first use starts the thread that puts it to sleep.
    fn of<R: Runtime>(client: &ComputeClient<R>) -> Arc<Self> {
        static KNOWN: Mutex<Vec<(usize, Arc<Device>)>> = Mutex::new(Vec::new());
        // A client does not name its device, but all clients of a device share its properties, which are never freed.
        let id = std::ptr::from_ref(client.properties()).addr();
        let mut known = lock(&KNOWN);
        if let Some((_, device)) = known.iter().find(|(other, _)| *other == id) {
            return device.clone();
        }
        let device = Arc::<Self>::default();
        known.push((id, device.clone()));
        if IS_ALLOWED.load(Ordering::Relaxed) {
            let watched = device.clone();
            let client = client.clone();
            // Without this thread, the device only keeps polling.
            _ = thread::Builder::new().name("coel-gpu-idle".into()).spawn(move || watched.sleep_when_idle(&client));
        }
        device
    }

    fn enter(&self) {
        let mut usage = lock(&self.usage);
        usage.claims += 1;
        usage.entries += 1;
        self.changed.notify_all();
    }

    fn leave(&self) {
        lock(&self.usage).claims -= 1;
        self.changed.notify_all();
    }

    fn wait_until(&self, condition: impl Fn(Usage) -> bool) -> Usage {
        *self.changed.wait_while(lock(&self.usage), |usage| !condition(*usage)).unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks the device's thread whenever there has been no claim for [`DELAY`]. Returns only if that thread fails.
    fn sleep_when_idle<R: Runtime>(&self, client: &ComputeClient<R>) {
        loop {
            let idle = self.wait_until(|usage| usage.claims == 0);
            thread::sleep(DELAY);
            let is_still_idle = *lock(&self.usage) == idle;
            if is_still_idle && client.exclusive(|| self.wait_until(|usage| usage != idle)).is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    fn an_idle_thread_suspends_only_its_own_claims() {
        let device = Arc::<Device>::default();
        let claims = || lock(&device.usage).claims;
        let own = [(); 2].map(|()| Awake::of(device.clone()));
        let other = thread::scope(|scope| scope.spawn(|| Awake::of(device.clone())).join().unwrap());
        assert_eq!([claims(), while_gpus_idle(claims), claims()], [3, 1, 3]);
        assert!(catch_unwind(|| while_gpus_idle(|| panic!("the wait failed"))).is_err());
        assert_eq!(claims(), 3);
        drop(own);
        assert_eq!([claims(), while_gpus_idle(claims)], [1, 1]);
        drop(other);
        assert_eq!(claims(), 0);
    }
}
