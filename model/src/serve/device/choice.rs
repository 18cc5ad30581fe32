//! The selection policy for `--device auto`. It does no I/O: a [`Machine`] answers its hardware queries.

use coel_gpu::hardware::{GpuKind, Unavailable};

use super::{Device, error::ProbeError};
use crate::serve::{drivers::supports, setup::ExecutorKind};

/// A GPU must beat the CPU by this factor, so that noise in the measurement does not decide.
const SPEEDUP_MIN: f64 = 1.1;
/// The estimated ratio of prompt tokens to generated tokens, which weights prefill against decode when devices are
/// compared.
const PROMPT_RATIO: f64 = 2.0;

/// Matmul time per token, in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct TokenTimes {
    pub(super) decode_s: f64,
    pub(super) prefill_s: f64,
}

impl TokenTimes {
    fn request_s(self) -> f64 {
        self.decode_s + PROMPT_RATIO * self.prefill_s
    }
}

/// Hardware queries. They are slow, so the policy makes only those it needs.
pub(super) trait Machine {
    /// The kinds of the CUDA devices, by number.
    fn cuda(&self) -> Result<Vec<GpuKind>, Unavailable>;
    /// The kinds of the Vulkan devices, by number.
    fn vulkan(&self) -> Result<Vec<GpuKind>, Unavailable>;
    /// Probes a GPU, and runs the self-check on it.
    fn check(&self, device: Device) -> Result<(), ProbeError>;
    /// Whether the model is known. Until it is, a discrete GPU is taken to be the faster device.
    fn knows_model(&self) -> bool;
    /// Times the model on `device`. Uses a typical model if the real one is not known yet.
    fn time(&self, device: Device) -> Result<TokenTimes, ProbeError>;
}

/// The reason for skipping a device, which sets the log level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// There is no such hardware.
    Absent,
    /// There is a GPU, but it is not the right choice here.
    Unsuitable,
    /// There is a GPU that would be used if it worked.
    Faulty,
}

/// The device to compute on, and the GPUs that were tried before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// Never [`Device::Auto`].
    pub device: Device,
    /// The skipped devices in the order in which they were tried, each with the reason. If CUDA or Vulkan is
    /// unavailable, the reason is listed under its device 0.
    pub skipped: Vec<(Device, String)>,
    /// One for each of `skipped`.
    pub(super) causes: Vec<Cause>,
}

impl Selection {
    pub(super) fn of(device: Device) -> Self {
        Self { device, skipped: Vec::new(), causes: Vec::new() }
    }

    /// Whether `device` was skipped although it exists and would be used if it worked.
    pub fn is_faulty(&self, device: Device) -> bool {
        let mut skips = self.skipped.iter().zip(&self.causes);
        skips.any(|((skipped, _), cause)| *skipped == device && *cause == Cause::Faulty)
    }

    fn skip(&mut self, device: Device, cause: Cause, reason: String) {
        self.skipped.push((device, reason));
        self.causes.push(cause);
    }

    /// Selects the first of `kinds` that is suitable, discrete GPUs first, and returns whether there was one.
    fn try_each(
        &mut self,
        machine: &impl Machine,
        executor: ExecutorKind,
        device: fn(usize) -> Device,
        kinds: Vec<GpuKind>,
    ) -> bool {
        // `GpuKind` is ordered by preference, and kinds after `Integrated` are never chosen.
        let mut gpus: Vec<_> = kinds.into_iter().zip(0..).filter(|(kind, _)| *kind <= GpuKind::Integrated).collect();
        gpus.sort();
        for (kind, number) in gpus {
            match judge(machine, executor, device(number), kind) {
                Ok(()) => {
                    self.device = device(number);
                    return true;
                }
                Err((cause, reason)) => self.skip(device(number), cause, reason),
            }
        }
        false
    }
}

/// Tries CUDA, then Vulkan, then takes the CPU.
pub(super) fn choose(machine: &impl Machine, executor: ExecutorKind) -> Selection {
    let mut selection = Selection::of(Device::Cpu);
    let kinds = machine.cuda().unwrap_or_else(|Unavailable { reason, has_hardware, .. }| {
        selection.skip(Device::Cuda(0), if has_hardware { Cause::Faulty } else { Cause::Absent }, reason);
        Vec::new()
    });
    let has_cuda_device = selection.try_each(machine, executor, Device::Cuda, kinds);
    if has_cuda_device {
        return selection;
    }
    let kinds = machine.vulkan().unwrap_or_else(|Unavailable { reason, has_hardware, .. }| {
        // A server's display adapter has a device file too, so a missing driver is not reported as a fault.
        let cause = if has_hardware { Cause::Unsuitable } else { Cause::Absent };
        // If the executor cannot use Vulkan anyway, that is the more useful reason.
        let reason = supports(executor, Device::Vulkan(0)).err().map_or(reason, |error| error.to_string());
        selection.skip(Device::Vulkan(0), cause, reason);
        Vec::new()
    });
    selection.try_each(machine, executor, Device::Vulkan, kinds);
    selection
}

/// Accepts a GPU that works and is faster than the CPU. Otherwise returns why it is skipped.
fn judge(machine: &impl Machine, executor: ExecutorKind, device: Device, kind: GpuKind) -> Result<(), (Cause, String)> {
    let faulty = |error: ProbeError| (Cause::Faulty, error.to_string());
    supports(executor, device).map_err(|error| (Cause::Unsuitable, error.to_string()))?;
    machine.check(device).map_err(faulty)?;
    if kind == GpuKind::Discrete && !machine.knows_model() {
        return Ok(());
    }
    let gpu = machine.time(device).map_err(faulty)?;
    let cpu = machine.time(Device::Cpu).map_err(faulty)?;
    let decode_speedup = cpu.decode_s / gpu.decode_s;
    let prefill_speedup = cpu.prefill_s / gpu.prefill_s;
    // The GPU must not be slower in either phase, since either can dominate a request.
    if decode_speedup.min(prefill_speedup) >= 1.0 && SPEEDUP_MIN * gpu.request_s() <= cpu.request_s() {
        return Ok(());
    }
    let model = if machine.knows_model() { "this" } else { "a typical" };
    let reason = format!(
        "it is not clearly faster than the CPU on {model} model ({decode_speedup:.2} times its speed in decode, \
         {prefill_speedup:.2} in prefill); --device {device} uses it anyway"
    );
    Err((Cause::Unsuitable, reason))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use Cause::{Absent, Faulty, Unsuitable};
    use Device::{Cpu, Cuda, Vulkan};
    use ExecutorKind::{Burn, Tuned};
    use GpuKind::{Discrete, Integrated, Other, Software};

    use super::*;
    use crate::serve::drivers::DriverError;

    #[derive(Default)]
    struct Fake {
        cuda: Vec<GpuKind>,
        vulkan: Vec<GpuKind>,
        lacks_drivers: bool,
        broken: Vec<Device>,
        knows_model: bool,
        /// Each GPU's decode and prefill speedup over the CPU, by device number. Timing any other GPU fails.
        speedups: Vec<[f64; 2]>,
        measured: RefCell<Vec<Device>>,
    }

    impl Fake {
        fn list(&self, kinds: &[GpuKind]) -> Result<Vec<GpuKind>, Unavailable> {
            if kinds.is_empty() { Err(Unavailable::new("no driver", self.lacks_drivers)) } else { Ok(kinds.to_vec()) }
        }

        fn outcome(&self, executor: ExecutorKind) -> (Device, Vec<(Device, Cause)>) {
            let Selection { device, skipped, causes } = choose(self, executor);
            (device, skipped.into_iter().map(|(device, _)| device).zip(causes).collect())
        }
    }

    impl Machine for Fake {
        fn cuda(&self) -> Result<Vec<GpuKind>, Unavailable> {
            self.list(&self.cuda)
        }

        fn vulkan(&self) -> Result<Vec<GpuKind>, Unavailable> {
            self.list(&self.vulkan)
        }

        fn check(&self, device: Device) -> Result<(), ProbeError> {
            if self.broken.contains(&device) { Err(ProbeError::Rejected("differs".into())) } else { Ok(()) }
        }

        fn knows_model(&self) -> bool {
            self.knows_model
        }

        fn time(&self, device: Device) -> Result<TokenTimes, ProbeError> {
            self.measured.borrow_mut().push(device);
            let [decode, prefill] = match device {
                Cuda(number) | Vulkan(number) => {
                    *self.speedups.get(number).ok_or_else(|| DriverError::Backend("out of memory".into()))?
                }
                _ => [1.0; 2],
            };
            Ok(TokenTimes { decode_s: 0.1 / decode, prefill_s: 0.02 / prefill })
        }
    }

    #[test]
    fn cuda_comes_first_then_vulkan_then_the_cpu() {
        let mut machine = Fake { cuda: vec![Discrete; 2], vulkan: vec![Software, Discrete], ..Fake::default() };
        for device in [Cuda(0), Cuda(1), Vulkan(1), Cpu] {
            let skipped = machine.broken.iter().map(|device| (*device, Faulty)).collect();
            assert_eq!(machine.outcome(Tuned), (device, skipped));
            machine.broken.push(device);
        }
        let selection = choose(&machine, Tuned);
        assert_eq!(selection.skipped[0], (Cuda(0), "differs".into()));
        assert!(selection.is_faulty(Vulkan(1)) && !selection.is_faulty(Vulkan(0)));
        assert_eq!(*machine.measured.borrow(), [], "without a model, discrete GPUs are not timed");
    }

    #[test]
    fn missing_drivers_matter_only_if_there_is_a_gpu() {
        assert_eq!(Fake::default().outcome(Tuned), (Cpu, vec![(Cuda(0), Absent), (Vulkan(0), Absent)]));
        let machine = Fake { lacks_drivers: true, ..Fake::default() };
        assert_eq!(machine.outcome(Tuned), (Cpu, vec![(Cuda(0), Faulty), (Vulkan(0), Unsuitable)]));
    }

    #[test]
    fn an_integrated_gpu_must_measure_faster_than_the_cpu() {
        let laptop =
            |speedup| Fake { vulkan: vec![Other, Integrated], speedups: vec![[speedup; 2]; 2], ..Fake::default() };
        assert_eq!(laptop(1.5).outcome(Tuned).0, Vulkan(1));
        for speedup in [0.5, 1.05, f64::NAN] {
            assert_eq!(laptop(speedup).outcome(Tuned), (Cpu, vec![(Cuda(0), Absent), (Vulkan(1), Unsuitable)]));
        }
        assert!(choose(&laptop(0.5), Tuned).skipped[1].1.contains("a typical model (0.50 times"));
        let both = Fake { vulkan: vec![Integrated, Discrete], speedups: vec![[9.0; 2]; 2], ..Fake::default() };
        assert_eq!(both.outcome(Tuned).0, Vulkan(1));
        assert_eq!(Fake { cuda: vec![Integrated], speedups: vec![[0.5; 2]], ..Fake::default() }.outcome(Tuned).0, Cpu);
    }

    #[test]
    fn a_gpu_must_be_faster_overall_and_no_slower_in_decode_or_prefill() {
        let desktop = |speedups: &[[f64; 2]]| Fake {
            cuda: vec![Discrete; speedups.len().max(1)],
            knows_model: true,
            speedups: speedups.into(),
            ..Fake::default()
        };
        for (speedups, expected) in
            [([3.0, 9.0], Cuda(0)), ([1.0, 9.0], Cuda(0)), ([0.95, 90.0], Cpu), ([9.0, 0.9], Cpu), ([1.0, 1.2], Cpu)]
        {
            assert_eq!(desktop(&[speedups]).outcome(Tuned).0, expected, "{speedups:?}");
        }
        let two = desktop(&[[0.5, 2.0], [4.0, 4.0]]);
        assert_eq!(two.outcome(Tuned), (Cuda(1), vec![(Cuda(0), Unsuitable)]));
        assert!(
            choose(&two, Tuned).skipped[0].1.contains("this model (0.50 times its speed in decode, 2.00 in prefill)")
        );
        assert_eq!(desktop(&[]).outcome(Tuned), (Cpu, vec![(Cuda(0), Faulty), (Vulkan(0), Absent)]));
    }

    #[test]
    fn burn_skips_vulkan_without_trying_it() {
        let machine = Fake { vulkan: vec![Discrete], broken: vec![Vulkan(0)], ..Fake::default() };
        assert_eq!(machine.outcome(Burn), (Cpu, vec![(Cuda(0), Absent), (Vulkan(0), Unsuitable)]));
        assert!(choose(&machine, Burn).skipped[1].1.contains("only on CUDA and the CPU"));
        assert_eq!(Fake { cuda: vec![Discrete], ..machine }.outcome(Burn), (Cuda(0), Vec::new()));
    }
}
