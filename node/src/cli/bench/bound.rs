//! The upper bound on the speedup from more threads, which `coel bench` derives from profiles of the thread pool.

use std::fmt;

use coel_kernels::cpu::profile::Profile;
use coel_model::tools::bench::Bench;
use serde::Serialize;

use super::BenchArgs;
use crate::cli::Failure;

#[derive(Debug, Serialize)]
pub(super) struct Bound {
    threads: usize,
    prefill: Phase,
    decode: Phase,
}

#[derive(Debug, Serialize)]
struct Phase {
    speedup: f64,
    tok_s: f64,
    /// The rate of the same pieces one after another, for comparison with a real run on one thread.
    one_thread_tok_s: f64,
    serial_share: f64,
    #[serde(flatten)]
    profile: Profile,
}

impl Phase {
    fn new(tokens: usize, profile: Profile) -> Self {
        Self {
            speedup: profile.work_s / profile.bound_s,
            tok_s: tokens as f64 / profile.bound_s,
            one_thread_tok_s: tokens as f64 / profile.work_s,
            serial_share: profile.serial_s / profile.work_s,
            profile,
        }
    }
}

impl Bound {
    /// Profiles half as many rounds as were timed, and takes the median of each phase.
    pub(super) fn measure(
        args: &BenchArgs,
        bench: &mut Bench<'_>,
        prefill_context: usize,
    ) -> Result<Option<Self>, Failure> {
        let threads = usize::from(args.bound_threads);
        let mut median = |context: usize, tokens: usize, step: usize| -> Result<Option<Phase>, Failure> {
            let mut rounds: Vec<Phase> = Vec::new();
            for _ in 0..args.rounds.div_ceil(2) {
                if let Some(profile) = bench.profile(context, tokens, step, threads)? {
                    rounds.push(Phase::new(tokens, profile));
                }
            }
            rounds.sort_by(|a, b| a.speedup.total_cmp(&b.speedup));
            let middle = rounds.len() / 2;
            Ok(rounds.into_iter().nth(middle))
        };
        let prefill = median(prefill_context, args.prompt, args.prompt)?;
        let decode = median(args.context, args.r#gen, 1)?;
        Ok(prefill.zip(decode).map(|(prefill, decode)| Self { threads, prefill, decode }))
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1}x ({:.1} % serial)", self.speedup, 100.0 * self.serial_share)
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { threads, prefill, decode } = self;
        write!(f, "upper bound on the speedup of {threads} threads over one, ignoring memory bandwidth: ")?;
        write!(f, "prefill {prefill}, decode {decode}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn phase(tokens: usize, serial_s: f64, bound_s: f64) -> Phase {
        let profile = Profile { work_s: 8.0, serial_s, bound_s, serial_sections: Vec::new(), regions: Vec::new() };
        Phase::new(tokens, profile)
    }

    #[test]
    fn the_speedup_is_reported_as_a_bound() {
        let bound = Bound { threads: 16, prefill: phase(512, 0.0, 0.5), decode: phase(64, 1.0, 2.0) };
        let line = bound.to_string();
        assert!(line.starts_with("upper bound on the speedup of 16 threads"), "{line}");
        assert!(line.ends_with("prefill 16.0x (0.0 % serial), decode 4.0x (12.5 % serial)"), "{line}");

        let json = serde_json::to_value(&bound).unwrap();
        let fields = ["speedup", "tok_s", "one_thread_tok_s", "serial_share"];
        assert_eq!(fields.map(|field| json["decode"][field].as_f64().unwrap()), [4.0, 32.0, 8.0, 0.125]);
        assert!(json["decode"]["serial_sections"].is_array() && json["decode"]["regions"].is_array(), "{json}");
    }
}
