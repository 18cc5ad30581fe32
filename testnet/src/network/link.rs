//! Models one direction of a link: bandwidth, queue, delay, jitter and loss.
//!
//! A packet waits for earlier ones, is transmitted at the link's rate, and arrives after the delay. Jitter never
//! reorders packets. The model stores no packets, and takes time and randomness as arguments.

use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

/// Link parameters. The default has unlimited bandwidth, and no delay or loss.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Shape {
    /// Bandwidth, counting whole IP packets.
    pub bytes_per_s: f64,
    /// One-way propagation delay.
    pub delay: Duration,
    /// Maximum extra delay, uniformly distributed.
    pub jitter: Duration,
    /// Probability that a packet is lost.
    pub loss: f64,
    /// Maximum queueing delay. A packet that would wait longer is dropped.
    pub queue: Duration,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            bytes_per_s: f64::INFINITY,
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss: 0.0,
            // A typical home router's buffer: enough for TCP to fill the link, and noticeable to competing traffic.
            queue: Duration::from_millis(100),
        }
    }
}

/// The outcome of sending a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Arrives(Instant),
    Lost,
    /// The queue was full.
    Dropped,
}

/// The state of one direction of a link.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    shape: Shape,
    /// The time at which the queue is empty.
    free: Instant,
    /// Arrival time of the last packet.
    last: Instant,
}

impl Link {
    /// An idle link.
    pub fn new(shape: Shape, now: Instant) -> Self {
        Self { shape, free: now, last: now }
    }

    /// Changes the parameters for packets that are sent from now on.
    pub fn reshape(&mut self, shape: Shape) {
        self.shape = shape;
    }

    pub fn shape(&self) -> Shape {
        self.shape
    }

    /// Schedules a packet of `bytes` bytes.
    pub fn send(&mut self, bytes: usize, now: Instant, rng: &mut impl Rng) -> Fate {
        let Shape { bytes_per_s, delay, jitter, loss, queue } = self.shape;
        let begins = self.free.max(now);
        if begins - now > queue {
            return Fate::Dropped;
        }
        self.free = begins + Duration::from_secs_f64(bytes as f64 / bytes_per_s);
        // A lost packet still uses bandwidth.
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

    /// Sends 1000-byte packets at these times, and returns their arrival times. Both are in milliseconds.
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
        assert_eq!(link.send(1, begin + MS, &mut rng), Fate::Arrives(begin + 20 * MS), "packets stay in order");
        assert_eq!(link.send(1, begin + 30 * MS, &mut rng), Fate::Arrives(begin + 35 * MS));
    }
}
