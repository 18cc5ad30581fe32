//! Carries packets between the machines' devices, each when it is due.
//!
//! Owns the devices, the packets on their way, and the thread that moves them. The invariant: a packet is handed over no earlier than its
//! link says, and as soon after as the system wakes the thread. What a link does, [`Switch`] decides.

use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use super::switch::Switch;
use crate::system::priority::prioritize_thread;

/// The longest packet, as on an Ethernet.
const MTU: usize = 1500;
/// Packets that are read from one machine before the others have their turn.
const BATCH: usize = 64;
/// How often the thread looks whether anybody still wants it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A network device whose packets come to this process, and which lies in the caller's network namespace until it is moved.
///
/// # Errors
/// The system's: no `/dev/net/tun`, or one that may not be opened; a caller that is not root in its network namespace.
pub fn device(name: &str) -> io::Result<File> {
    let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: all bytes zero are a valid request.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes().take(libc::IFNAMSIZ - 1)) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: the request outlives the call, which reads and writes no more than it.
    match unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        0 => Ok(file),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A packet on its way; the one that is due first is the greatest.
#[derive(PartialEq, Eq)]
struct InFlight {
    due: Instant,
    /// Counts up, so that packets due at the same instant keep their order.
    number: u64,
    to: usize,
    packet: Vec<u8>,
}

impl Ord for InFlight {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.due, other.number).cmp(&(self.due, self.number))
    }
}

impl PartialOrd for InFlight {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Carries packets until the switch is gone.
pub fn start(devices: Vec<File>, switch: &Arc<Mutex<Switch>>) -> io::Result<()> {
    let switch = Arc::downgrade(switch);
    std::thread::Builder::new().name("relay".into()).spawn(move || forward(&devices, &switch)).map(drop)
}

fn forward(devices: &[File], switch: &Weak<Mutex<Switch>>) {
    prioritize_thread();
    let poll = |device: &File| libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let mut polls: Vec<_> = devices.iter().map(poll).collect();
    let mut in_flight = BinaryHeap::<InFlight>::new();
    let (mut number, mut buffer) = (0, [0; MTU]);
    loop {
        let next = in_flight.peek().map_or(POLL_INTERVAL, |entry| entry.due.saturating_duration_since(Instant::now()));
        wait(&mut polls, next.min(POLL_INTERVAL));
        let Some(switch) = switch.upgrade() else { return };
        let mut switch = switch.lock().unwrap_or_else(PoisonError::into_inner);
        for (from, poll) in polls.iter_mut().enumerate().filter(|(_, poll)| poll.revents != 0) {
            if poll.revents != libc::POLLIN {
                // Its machine is gone. A negative number is not looked at any more.
                poll.fd = -1;
                continue;
            }
            for _ in 0..BATCH {
                let length = match (&devices[from]).read(&mut buffer) {
                    Ok(length) => length,
                    Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                    // Nothing more to read.
                    Err(_) => break,
                };
                let packet = &buffer[..length];
                if let Some((to, due)) = switch.send(from, packet, Instant::now()) {
                    in_flight.push(InFlight { due, number, to, packet: packet.to_vec() });
                    number += 1;
                }
            }
        }
        let now = Instant::now();
        while let Some(entry) = in_flight.peek_mut()
            && entry.due <= now
        {
            let entry = PeekMut::pop(entry);
            switch.was_late(now - entry.due);
            // A machine that is gone gets nothing.
            let _ = (&devices[entry.to]).write(&entry.packet);
        }
    }
}

/// Waits until a device has a packet, at most so long.
fn wait(polls: &mut [libc::pollfd], limit: Duration) {
    let limit = libc::timespec { tv_sec: 0, tv_nsec: limit.subsec_nanos().into() };
    // SAFETY: the descriptors are open, and what the pointers name outlives the call.
    let ready =
        unsafe { libc::ppoll(polls.as_mut_ptr(), polls.len() as libc::nfds_t, &raw const limit, std::ptr::null()) };
    if ready <= 0 {
        polls.iter_mut().for_each(|poll| poll.revents = 0);
    }
}
