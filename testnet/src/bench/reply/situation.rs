//! The conditions under which the second machine is measured.

use std::time::Duration;

use crate::bench::rig::Link;
use crate::network::link::Shape;

/// With the relay's own delay, its round trip is 0.3 ms.
const WIRED: Link = Link { rtt_ms: 0.2, ..Link::GIGABIT };

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Situation {
    /// The peer is idle, at 0.3 ms and 1 Gbit/s. The others differ from this in one respect.
    Idle,
    /// Speculation is on, and the prompt repeats itself.
    Speculation,
    /// The peer takes twice as long for its parts.
    Slow,
    /// Another program keeps the peer's core busy.
    Busy,
    /// The peer's process is stopped during each reply.
    Stopped,
    /// The round trip is 2 to 4 ms, at 300 Mbit/s.
    Wifi,
}

impl Situation {
    pub(super) const ALL: [Self; 6] =
        [Self::Idle, Self::Speculation, Self::Slow, Self::Busy, Self::Stopped, Self::Wifi];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Idle => "decode, idle peer",
            Self::Speculation => "with speculation",
            Self::Slow => "peer of half the speed",
            Self::Busy => "busy peer",
            Self::Stopped => "stopped peer",
            Self::Wifi => "3 ms with jitter",
        }
    }

    /// One direction of the link.
    pub(super) fn shape(self) -> Shape {
        match self {
            Self::Wifi => Shape { jitter: Duration::from_millis(1), ..Link { rtt_ms: 2.0, mbit_s: 300.0 }.shape() },
            _ => WIRED.shape(),
        }
    }
}
