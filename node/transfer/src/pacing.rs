//! Decides how much of a link or a disk a background transfer leaves to requests. No I/O.
//!
//! The *need* of requests is the share of their time in which they would wait if the transfer never rested. They lose
//! at most that, multiplied by the share of the time in which the transfer works. So it rests just long enough to keep
//! the product at [`LOSS_MAX`], and not at all if the need is lower than that.

use std::time::{Duration, Instant};

use coel_store::CHUNK_BYTES;

/// The share of their time that requests may lose to a background transfer.
const LOSS_MAX: f64 = 0.1;
/// The size of the first and smallest piece: 5 ms at 50 Mbit/s.
pub(super) const PIECE_BYTES: usize = 32 << 10;
/// The longest rest per `PIECE_BYTES`, so that a distant source completes a chunk before the schedule gives up on it.
const LINK_REST_MAX: Duration = Duration::from_millis(250);
/// The longest rest after a disk operation, so that a suspended machine does not rest for minutes.
const DISK_REST_MAX: Duration = Duration::from_secs(5);
/// The time constant of a [`RecentRate`], in seconds.
const RECENT_S: f64 = 1.0;

/// The recent growth per second of a total that is read at irregular times.
#[derive(Debug)]
pub(super) struct RecentRate {
    at: Instant,
    total: f64,
    per_s: f64,
}

impl RecentRate {
    pub fn new(now: Instant) -> Self {
        Self { at: now, total: 0.0, per_s: 0.0 }
    }

    /// Takes a reading and returns the rate. A total that has fallen, as when an engine restarts, adds nothing.
    pub fn update(&mut self, now: Instant, total: f64) -> f64 {
        let passed_s = now.saturating_duration_since(self.at).as_secs_f64();
        let growth = (total - self.total).max(0.0);
        *self = Self { at: now, total, per_s: (self.per_s * RECENT_S + growth) / (RECENT_S + passed_s) };
        self.per_s
    }
}

/// Whether a transfer has to rest at all.
pub(super) fn must_yield(need: f64) -> bool {
    need > LOSS_MAX
}

fn rest_after(took: Duration, need: f64) -> Duration {
    took.mul_f64((need.min(1.0) / LOSS_MAX - 1.0).max(0.0))
}

/// The rest after an operation on a disk for which requests wait for the share `need` of the time.
pub(super) fn after_disk_work(took: Duration, need: f64) -> Duration {
    rest_after(took, need).min(DISK_REST_MAX)
}

/// Returns the time to rest and the size of the next piece, after a piece of `bytes` whose round trip `took` this long.
///
/// Each message of a request may wait for one piece, so smaller pieces lower the need. The next piece approaches the
/// largest size that takes no rest.
pub(super) fn after_piece(bytes: usize, took: Duration, messages_per_s: u32) -> (Duration, usize) {
    let need = f64::from(messages_per_s) * took.as_secs_f64();
    let rest_max = LINK_REST_MAX * bytes.div_ceil(PIECE_BYTES) as u32;
    let next_bytes = (bytes as f64 * (LOSS_MAX / need).min(2.0)) as usize;
    (rest_after(took, need).min(rest_max), next_bytes.clamp(PIECE_BYTES, CHUNK_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const SIMULATED_S: f64 = 60.0;
    /// Round trips in seconds, and bytes per second.
    const SLOW: (f64, f64) = (12e-3, 6.25e6);
    const WIFI: (f64, f64) = (5e-3, 37.5e6);
    const GIGABIT: (f64, f64) = (0.5e-3, 125e6);

    /// Downloads beside a chat that computes for about `step_s` before each message. A message waits for the piece that
    /// is on the wire. Returns the chat's share of its usual speed, and the download's share of the bandwidth.
    fn share_link((round_trip_s, bytes_per_s): (f64, f64), step_s: f64) -> (f64, f64) {
        let (start, seconds) = (Instant::now(), Duration::from_secs_f64);
        let mut rate = RecentRate::new(start);
        let (mut now, mut bytes, mut received) = (0.0, PIECE_BYTES, 0);
        let (mut messages, mut message_at, mut computed_s) = (0.0, step_s, step_s);
        // Steps vary, as real ones do, so that they do not fall into the rhythm of the pieces.
        let step_after = |messages: f64| step_s * (0.5 + (messages * 0.618).fract());
        while now < SIMULATED_S {
            let sent_at = now + round_trip_s / 2.0;
            let on_wire = sent_at..sent_at + bytes as f64 / bytes_per_s;
            let arrived_at = on_wire.end + round_trip_s / 2.0;
            while message_at < arrived_at {
                messages += 1.0;
                computed_s += step_after(messages);
                message_at =
                    step_after(messages) + if on_wire.contains(&message_at) { on_wire.end } else { message_at };
            }
            let messages_per_s = rate.update(start + seconds(arrived_at), messages).round() as u32;
            let (rest, next_bytes) = after_piece(bytes, seconds(arrived_at - now), messages_per_s);
            (now, bytes, received) = (arrived_at + rest.as_secs_f64(), next_bytes, received + bytes);
        }
        (computed_s / message_at, received as f64 / bytes_per_s / now)
    }

    /// Copies beside a model that computes for `step_s` before each read of `read_s`. A read waits for the copy's
    /// operation. Returns the model's share of its usual speed, and the copy's share of the time.
    fn share_disk(step_s: f64, read_s: f64) -> (f64, f64) {
        let (start, took) = (Instant::now(), Duration::from_millis(2));
        let mut need = RecentRate::new(start);
        let (mut now, mut worked_s) = (0.0, 0.0);
        let (mut steps, mut read_at, mut waited_s) = (0.0, step_s, 0.0);
        while now < SIMULATED_S {
            let working = now..now + took.as_secs_f64();
            while read_at < working.end {
                let read_until = read_s + if working.contains(&read_at) { working.end } else { read_at };
                (steps, waited_s, read_at) = (steps + 1.0, waited_s + read_until - read_at, read_until + step_s);
            }
            let rest = after_disk_work(took, need.update(start + Duration::from_secs_f64(working.end), waited_s));
            (now, worked_s) = (working.end + rest.as_secs_f64(), worked_s + took.as_secs_f64());
        }
        (steps * (step_s + read_s) / (read_at - step_s), worked_s / now)
    }

    #[test]
    fn a_chat_keeps_nine_tenths_of_its_speed_on_any_link() {
        for link in [SLOW, WIFI, GIGABIT, (1e-3, 1.25e6)] {
            for step_s in [1e-3, 7e-3, 0.05, 0.5] {
                let (chat, _) = share_link(link, step_s);
                assert!(chat > 0.9, "{chat} with steps of {step_s} s on {link:?}");
            }
        }
    }

    #[test]
    fn a_download_gets_more_of_a_link_the_less_a_chat_needs_it() {
        for (link, step_s, expected) in [
            (SLOW, 7e-3, 0.02..0.05),
            (SLOW, 0.05, 0.07..0.12),
            (SLOW, 0.5, 0.6..0.85),
            (GIGABIT, 1e-3, 0.04..0.07),
            (GIGABIT, 0.05, 0.8..0.95),
        ] {
            let (_, download) = share_link(link, step_s);
            assert!(expected.contains(&download), "{download} with steps of {step_s} s on {link:?}");
        }
    }

    #[test]
    fn a_copy_gets_more_of_a_disk_the_less_a_model_waits_for_it() {
        for (step_s, read_s, expected) in [(0.05, 1e-3, 0.99..1.01), (7e-3, 3e-3, 0.25..0.4), (1e-3, 9e-3, 0.1..0.13)] {
            let (model, copy) = share_disk(step_s, read_s);
            assert!(model > 0.9 && expected.contains(&copy), "{model} and {copy} with reads of {read_s} s");
        }
    }

    #[test]
    fn a_stall_causes_no_long_rest() {
        let stall = Duration::from_secs(40);
        assert_eq!(after_piece(PIECE_BYTES, stall, u32::MAX), (LINK_REST_MAX, PIECE_BYTES));
        assert_eq!(after_disk_work(stall, 3.0), DISK_REST_MAX);
    }

    #[test]
    fn pieces_double_up_to_a_chunk_without_messages() {
        assert_eq!(after_piece(PIECE_BYTES, 170 * MS, 0), (Duration::ZERO, 2 * PIECE_BYTES));
        assert_eq!(after_piece(CHUNK_BYTES, Duration::ZERO, 0), (Duration::ZERO, CHUNK_BYTES));
    }

    #[test]
    fn a_rate_follows_its_total_and_ignores_a_reset() {
        let start = Instant::now();
        let mut rate = RecentRate::new(start);
        let readings = [(1, 40.0), (2, 80.0), (3, 0.0), (3, 5.0), (12, 5.0)];
        let rates = readings.map(|(second, total)| rate.update(start + Duration::from_secs(second), total));
        assert_eq!(rates, [20.0, 30.0, 15.0, 20.0, 2.0]);
    }
}
