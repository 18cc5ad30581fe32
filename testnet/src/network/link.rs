//! One direction of the link between two machines: when a packet arrives, if it does.
//!
//! Owns the wire's time: a packet waits until the wire has sent those before it, takes its own time on it, and then the delay. The
//! invariant: packets arrive in the order in which they were sent, whatever the jitter. It holds no packet, and time and randomness are
//! arguments.

use std::time::{Duration, Instant};

use rand::Rng;

/// What a link is like. The default is a wire without limits.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Shape {
    /// Bytes of IP packets that it carries in a second.
    pub bytes_per_s: f64,
    /// From the end of the sending to the arrival.
    pub delay: Duration,
    /// At most so much more, evenly spread.
    pub jitter: Duration,
    /// Share of the packets that are lost on the way.
    pub loss: f64,
    /// A packet that would wait longer for the wire is dropped.
    pub queue: Duration,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            bytes_per_s: f64::INFINITY,
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss: 0.0,
            // What home routers keep: enough for TCP to fill the wire, and felt by whoever shares it.
            queue: Duration::from_millis(100),
        }
    }
}

/// What becomes of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Arrives(Instant),
    Lost,
    /// Too many were waiting.
    Dropped,
}

/// A link at work.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    shape: Shape,
    /// When the wire has sent all that it was given.
    free: Instant,
    /// When the last packet arrives.
    last: Instant,
}

impl Link {
    /// A link on which nothing is on its way.
    pub fn new(shape: Shape, now: Instant) -> Self {
        Self { shape, free: now, last: now }
    }

    /// Changes what it is like for packets that are sent from now on.
    pub fn reshape(&mut self, shape: Shape) {
        self.shape = shape;
    }

    /// What it is like.
    pub fn shape(&self) -> Shape {
        self.shape
    }

    /// A packet of so many bytes is sent.
    pub fn send(&mut self, bytes: usize, now: Instant, rng: &mut impl Rng) -> Fate {
        let Shape { bytes_per_s, delay, jitter, loss, queue } = self.shape;
        let begins = self.free.max(now);
        if begins - now > queue {
            return Fate::Dropped;
        }
        self.free = begins + Duration::from_secs_f64(bytes as f64 / bytes_per_s);
        // What is lost has taken its time on the wire all the same.
        if rng.random_bool(loss) {
            return Fate::Lost;
        }
        self.last = self.last.max(self.free + delay + jitter.mul_f64(rng.random()));
        Fate::Arrives(self.last)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Sends packets of 1000 bytes at these milliseconds; returns the millisecond at which each arrives.
    fn arrivals(shape: Shape, sent: impl IntoIterator<Item = u32>) -> Vec<Option<f64>> {
        let begin = Instant::now();
        let mut link = Link::new(shape, begin);
        let mut rng = SmallRng::seed_from_u64(1);
        let fate = |at| match link.send(1000, begin + at * MS, &mut rng) {
            Fate::Arrives(due) => Some((due - begin).as_micros() as f64 / 1e3),
            Fate::Lost | Fate::Dropped => None,
        };
        sent.into_iter().map(fate).collect()
    }

    #[test]
    fn link_serializes_packets() {
        let shape = Shape { bytes_per_s: 1e6, delay: 5 * MS, ..Shape::default() };
        assert_eq!(arrivals(shape, [0, 0, 0, 10]), [Some(6.0), Some(7.0), Some(8.0), Some(16.0)]);
        assert_eq!(arrivals(Shape::default(), [0, 0, 3]), [Some(0.0), Some(0.0), Some(3.0)]);
    }

    #[test]
    fn full_queue_drops_packets() {
        let shape = Shape { bytes_per_s: 1e6, queue: 2 * MS, ..Shape::default() };
        assert_eq!(arrivals(shape, [0, 0, 0, 0, 1]), [Some(1.0), Some(2.0), Some(3.0), None, Some(4.0)]);
    }

    #[test]
    fn jitter_delays_and_never_reorders() {
        let shape = Shape { delay: 10 * MS, jitter: 5 * MS, ..Shape::default() };
        let arrivals: Vec<_> = arrivals(shape, 0..1000).into_iter().flatten().collect();
        assert_eq!(arrivals.len(), 1000);
        assert!(arrivals.is_sorted());
        let late: Vec<_> = arrivals.iter().zip(0..).map(|(arrival, sent)| arrival - f64::from(sent)).collect();
        assert!(late.iter().all(|late| (10.0..=15.0).contains(late)));
        assert!(late.iter().any(|late| *late < 11.0) && late.iter().any(|late| *late > 14.0));
    }

    #[test]
    fn loss_rate_matches_the_shape() {
        let lost =
            arrivals(Shape { loss: 0.1, ..Shape::default() }, 0..10_000).iter().filter(|one| one.is_none()).count();
        assert!((900..1100).contains(&lost), "{lost}");
        assert!(arrivals(Shape { loss: 1.0, ..Shape::default() }, 0..100).iter().all(Option::is_none));
    }

    #[test]
    fn reshape_affects_only_later_packets() {
        let begin = Instant::now();
        let mut rng = SmallRng::seed_from_u64(1);
        let mut link = Link::new(Shape { delay: 20 * MS, ..Shape::default() }, begin);
        assert_eq!(link.send(1, begin, &mut rng), Fate::Arrives(begin + 20 * MS));
        link.reshape(Shape { delay: 5 * MS, ..Shape::default() });
        assert_eq!(link.send(1, begin + MS, &mut rng), Fate::Arrives(begin + 20 * MS), "it does not overtake");
        assert_eq!(link.send(1, begin + 30 * MS, &mut rng), Fate::Arrives(begin + 35 * MS));
    }
}
