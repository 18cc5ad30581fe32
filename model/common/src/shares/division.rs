//! Divides a matmul so that the home and its helpers finish together.

/// A further helper must cut the time to this fraction, since predictions ignore jitter.
const TIME_KEPT_MAX: f64 = 0.96;

/// A matmul, as pieces of equal cost on the home.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Divisible {
    pub pieces: usize,
    /// The pieces that must stay on the home.
    pub kept: usize,
    pub piece_s: f64,
    /// The home's time for sending one call and taking its reply.
    pub call_s: f64,
}

/// How soon a helper returns some pieces.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HelperPace {
    /// The time of a call, apart from the helper's computation.
    pub latency_s: f64,
    pub piece_s: f64,
}

impl HelperPace {
    pub(crate) fn reply_s(&self, pieces: usize) -> f64 {
        self.latency_s + pieces as f64 * self.piece_s
    }
}

/// The pieces of each helper, and the predicted time of the whole matmul.
#[derive(Clone, Debug, PartialEq)]
pub struct Division {
    pub counts: Vec<usize>,
    pub seconds: f64,
}

impl Divisible {
    /// The division that ends first. It often gives a helper nothing.
    pub fn divide(&self, helpers: &[HelperPace]) -> Division {
        let mut best = Division { counts: vec![0; helpers.len()], seconds: self.pieces as f64 * self.piece_s };
        let mut chosen = Vec::new();
        loop {
            let others = (0..helpers.len()).filter(|helper| !chosen.contains(helper));
            let with_one_more = others.map(|helper| (helper, self.among(helpers, &[&chosen[..], &[helper]].concat())));
            match with_one_more.min_by(|(_, a), (_, b)| a.seconds.total_cmp(&b.seconds)) {
                Some((helper, division)) if division.seconds < TIME_KEPT_MAX * best.seconds => {
                    chosen.push(helper);
                    best = division;
                }
                _ => return best,
            }
        }
    }

    /// The best division among the home and the `chosen` helpers.
    fn among(&self, helpers: &[HelperPace], chosen: &[usize]) -> Division {
        let calls_s = chosen.len() as f64 * self.call_s;
        // If pieces could be cut, all would finish at the same time.
        let paces = || chosen.iter().map(|&helper| helpers[helper]);
        let pieces_per_s = self.piece_s.recip() + paces().map(|pace| pace.piece_s.recip()).sum::<f64>();
        let lost_pieces = calls_s / self.piece_s + paces().map(|pace| pace.latency_s / pace.piece_s).sum::<f64>();
        let even_s = (self.pieces as f64 + lost_pieces) / pieces_per_s;

        let mut counts = vec![0; helpers.len()];
        let mut own = self.pieces;
        for &helper in chosen {
            let HelperPace { latency_s, piece_s } = helpers[helper];
            counts[helper] = (((even_s - latency_s) / piece_s) as usize).min(own.saturating_sub(self.kept));
            own -= counts[helper];
        }
        // Rounding down has left the remainder on the home.
        let own_s = |own: usize| calls_s + own as f64 * self.piece_s;
        for &helper in chosen {
            if own > self.kept && helpers[helper].reply_s(counts[helper] + 1) < own_s(own) {
                counts[helper] += 1;
                own -= 1;
            }
        }
        let called = chosen.iter().filter(|&&helper| counts[helper] > 0);
        let seconds = called.map(|&helper| helpers[helper].reply_s(counts[helper])).fold(own_s(own), f64::max);
        Division { counts, seconds }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn work(pieces: usize, piece_s: f64) -> Divisible {
        Divisible { pieces, kept: 1, piece_s, call_s: 0.0 }
    }

    fn pace(latency_s: f64, piece_s: f64) -> HelperPace {
        HelperPace { latency_s, piece_s }
    }

    #[test]
    fn the_home_takes_the_larger_part() {
        assert_eq!(work(100, 1.0).divide(&[pace(20.0, 1.0)]), Division { counts: vec![40], seconds: 60.0 });
        assert_eq!(work(100, 1.0).divide(&[pace(10.0, 2.0)]), Division { counts: vec![30], seconds: 70.0 });
        assert_eq!(work(100, 1.0).divide(&[pace(10.0, 1.0); 2]), Division { counts: vec![30, 30], seconds: 40.0 });
    }

    #[test]
    fn a_helper_that_saves_little_gets_nothing() {
        assert_eq!(work(100, 1.0).divide(&[pace(95.0, 1.0)]), Division { counts: vec![0], seconds: 100.0 });
        assert_eq!(work(100, 1.0).divide(&[pace(59.0, 1.0), pace(20.0, 1.0)]).counts, [0, 40]);
        assert_eq!(Divisible { call_s: 97.0, ..work(100, 1.0) }.divide(&[pace(0.0, 1.0)]).counts, [0]);
    }

    #[test]
    fn one_helper_gets_the_best_count_that_the_home_can_spare() {
        for (pieces, kept) in [(1, 1), (4, 1), (9, 2), (64, 50)] {
            for helper in [0.0, 0.3, 1.5, 7.0].into_iter().flat_map(|it| [0.1, 1.0, 2.5].map(|piece| pace(it, piece))) {
                let seconds = |count: usize| helper.reply_s(count).max((pieces - count) as f64);
                let best = (1..=pieces - kept).map(seconds).fold(f64::MAX, f64::min);
                let expected = if best < TIME_KEPT_MAX * pieces as f64 { best } else { pieces as f64 };
                let division = Divisible { kept, ..work(pieces, 1.0) }.divide(&[helper]);
                assert_eq!(division.seconds, expected, "{pieces} pieces with {helper:?}");
            }
        }
    }
}
