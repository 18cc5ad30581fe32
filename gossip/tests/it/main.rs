//! Real nodes on loopback: every test starts its own, on ports the system picks, and waits for states, not for fixed
//! times.

mod bench;
mod copies;
mod crowd;
mod direct;
mod failure;
mod identify;
mod latency;
mod membership;
mod moved;
mod relays;
mod requests;
mod starting;
