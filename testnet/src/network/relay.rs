//! The thread that forwards packets between the machines' TUN devices.
//!
//! [`Switch`] decides when each packet is due. A packet is never delivered early, and is late only by the thread's
//! wake-up latency.

use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use coel_os::sync::lock;

use super::switch::Switch;
use crate::system::priority::prioritize_thread;

/// Ethernet's MTU.
const MTU: usize = 1500;
/// Packets read from one device before the others get a turn.
const BATCH: usize = 64;
/// Longest wait between checks that the switch still exists.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Creates a TUN device in the caller's network namespace.
///
/// # Errors
/// `/dev/net/tun` cannot be opened, or the caller is not root in its network namespace.
pub fn device(name: &str) -> io::Result<File> {
    let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: an all-zero `ifreq` is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes().take(libc::IFNAMSIZ - 1)) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: the request outlives the call, which accesses no other memory.
    match unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        0 => Ok(file),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A delayed packet. The earliest due time compares greatest, for the max-heap.
#[derive(PartialEq, Eq)]
struct InFlight {
    due: Instant,
    /// Sequence number, which keeps packets with the same due time in order.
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

/// Starts a thread that forwards packets until the switch is dropped.
pub fn start(devices: Vec<File>, switch: &Arc<Mutex<Switch>>) -> io::Result<()> {
    let switch = Arc::downgrade(switch);
    std::thread::Builder::new().name("relay".into()).spawn(move || forward(&devices, &switch)).map(drop)
}

fn forward(devices: &[File], switch: &Weak<Mutex<Switch>>) {
    prioritize_thread();
    let poll = |device: &File| libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let mut polls: Vec<_> = devices.iter().map(poll).collect();
    let mut in_flight = BinaryHeap::<InFlight>::new();
    let mut number = 0;
    let mut buffer = [0; MTU];
    loop {
        let next = in_flight.peek().map_or(POLL_INTERVAL, |entry| entry.due.saturating_duration_since(Instant::now()));
        wait(&mut polls, next.min(POLL_INTERVAL));
        let Some(switch) = switch.upgrade() else { return };
        let mut switch = lock(&switch);
        for (from, poll) in polls.iter_mut().enumerate().filter(|(_, poll)| poll.revents != 0) {
            if poll.revents != libc::POLLIN {
                // The machine is gone. ppoll ignores negative descriptors.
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
            // The write fails if the machine is gone.
            let _ = (&devices[entry.to]).write(&entry.packet);
        }
    }
}

/// Waits until a device is readable, for at most `limit`, which must be under a second.
fn wait(polls: &mut [libc::pollfd], limit: Duration) {
    let limit = libc::timespec { tv_sec: 0, tv_nsec: limit.subsec_nanos().into() };
    // SAFETY: the descriptors are open, and `polls` and `limit` outlive the call.
    let ready =
        unsafe { libc::ppoll(polls.as_mut_ptr(), polls.len() as libc::nfds_t, &raw const limit, std::ptr::null()) };
    if ready <= 0 {
        polls.iter_mut().for_each(|poll| poll.revents = 0);
    }
}
