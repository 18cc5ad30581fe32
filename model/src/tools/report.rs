//! The output of `coel bench --report`: this machine's versions, the GPU self-check, and speed.
//!
//! A report is most useful when something is broken, so a failure is recorded in the report instead of aborting it.

use std::fmt;

use coel_os::machine;
use serde::Serialize;
use serde_json::Value;

use self::{checks::Checks, offload::Offloaded, speed::Speed};
pub use self::{
    speed::copy_gb_s,
    synthetic::{NAME as SYNTHETIC_NAME, NEEDED_BYTES as SYNTHETIC_BYTES, start as start_synthetic},
};
use crate::{
    serve::{
        device::{self, Device},
        drivers,
        engine::{Engine, block_on},
        setup::ExecutorKind,
    },
    system::machine_bytes,
};

mod checks;
mod offload;
mod speed;
mod synthetic;

/// Facts about one machine and one device. Its text form is a block of `name: value` lines.
#[derive(Debug, Serialize)]
pub struct DeviceReport {
    coel: String,
    os: String,
    cpu: String,
    gpus: Vec<Gpu>,
    nvrtc: Option<String>,
    executor: ExecutorKind,
    /// `None` if the device that was asked for cannot be used.
    device: Option<String>,
    skipped: Vec<Skipped>,
    #[serde(flatten)]
    checks: Checks,
    model: String,
    speed: Option<Speed>,
    offloaded: Option<Offloaded>,
    #[serde(skip)]
    selected: Option<Device>,
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct Gpu {
    device: String,
    name: String,
    driver: String,
    /// Free memory before the model was loaded. Known only for the selected device.
    free_bytes: Option<u64>,
    total_bytes: Option<u64>,
    rated_gb_s: Option<f64>,
}

#[derive(Debug, Serialize)]
struct Skipped {
    device: String,
    reason: String,
}

impl DeviceReport {
    /// Selects and checks a device, then benchmarks the engine that `start` returns. `start` takes the device and the
    /// KV cache size in tokens. `release` is the program's version, and `model` describes what `start` loads.
    pub fn measure(
        release: &str,
        asked: Device,
        executor: ExecutorKind,
        threads: usize,
        model: &str,
        start: impl FnOnce(Device, usize) -> Result<Engine, String>,
    ) -> Self {
        checks::forget(asked);
        let selection = device::select(asked, executor);
        let selected = selection.as_ref().ok().map(|selection| selection.device);
        let skipped = selection.as_ref().map_or(&[][..], |selection| &selection.skipped);
        let is_faulty = |device: &Device| selection.as_ref().is_ok_and(|selection| selection.is_faulty(*device));
        let wanted = selected.unwrap_or(asked);
        // Run the self-check on the devices that were skipped as faulty too.
        let to_check = skipped.iter().map(|(device, _)| *device).filter(is_faulty).chain([wanted]);
        let gpus = gpus(wanted, selected.is_some());
        let speed = selection.as_ref().map_err(ToString::to_string).and_then(|selection| {
            // Measure the bandwidth first, while the memory is still free.
            let reference = speed::reference_gb_s(selection.device, threads).map_err(|error| error.to_string())?;
            let engine = start(selection.device, speed::KV_TOKENS)?;
            if engine.device() != selection.device {
                return Err(format!("the model does not run on {}; the log says why", selection.device));
            }
            let speed = Speed::measure(&engine, reference).map_err(|error| error.to_string());
            // The remaining checks need the memory.
            block_on(engine.shut_down());
            speed
        });
        let checks = Checks::run(to_check.collect(), executor);
        let error = speed.as_ref().err().cloned().or_else(|| checks.failure(selected?));
        Self {
            coel: release.to_owned(),
            os: os(),
            cpu: cpu(threads),
            gpus,
            nvrtc: coel_gpu::cuda::compiler(),
            executor,
            device: selected.map(|device| device.to_string()),
            skipped: skipped.iter().map(|(of, why)| Skipped { device: of.to_string(), reason: why.clone() }).collect(),
            checks,
            model: model.to_owned(),
            error,
            speed: speed.ok(),
            offloaded: None,
            selected,
        }
    }

    /// Also times a long request, if the measured model did not fit the GPU. `start` loads it again, with a larger KV
    /// cache.
    pub fn measure_offloaded<E: fmt::Display>(&mut self, start: impl FnOnce(Device, usize) -> Result<Engine, E>) {
        let offloaded = self.speed.as_ref().filter(|speed| speed.is_offloaded);
        if let Some(context_tokens) = offloaded.map(|speed| speed.context_tokens) {
            self.time_request(|device, kv_tokens| start(device, kv_tokens.min(context_tokens)));
        }
    }

    /// Also times a long request to the synthetic model, with most of its experts in host memory.
    pub fn measure_offloaded_synthetic(&mut self, threads: usize) {
        self.time_synthetic(&synthetic::shape(), synthetic::DEVICE_EXPERT_BYTES, threads);
    }

    fn time_synthetic(&mut self, shape: &Value, expert_bytes: u64, threads: usize) {
        let executor = self.executor;
        self.time_request(|device, kv_tokens| {
            synthetic::start_offloaded(shape, expert_bytes, device, executor, threads, kv_tokens)
        });
    }

    fn time_request<E: fmt::Display>(&mut self, start: impl FnOnce(Device, usize) -> Result<Engine, E>) {
        let gpu = self.selected.filter(|device| device.gpu().is_some() && self.error.is_none());
        let Some((device, short_speed)) = gpu.zip(self.speed.as_ref()) else { return };
        let engine = match start(device, offload::KV_TOKENS) {
            Ok(engine) => engine,
            // A budget that fits the short requests may have no space for this KV cache.
            Err(error) => {
                let reason = format!("the long request with offloaded experts: {error}");
                return self.skipped.push(Skipped { device: device.to_string(), reason });
            }
        };
        match Offloaded::measure(&engine, short_speed) {
            Ok(offloaded) => self.offloaded = Some(offloaded),
            Err(error) => self.error = Some(format!("with offloaded experts: {error}")),
        }
        block_on(engine.shut_down());
    }

    /// Why there are no speed figures, or which check the selected GPU failed.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }
}

/// The GPUs that the drivers list, and `wanted` even if it is a software device. Memory is queried only for
/// `wanted`, and only if it `works`.
fn gpus(wanted: Device, works: bool) -> Vec<Gpu> {
    let mut all = drivers::gpus();
    if all.iter().all(|(device, _)| *device != wanted) {
        all.extend(drivers::probe(wanted).ok().map(|info| (wanted, info)));
    }
    let described = all.into_iter().map(|(device, info)| {
        let memory = if works && device == wanted { device::memory(device) } else { None };
        Gpu {
            device: device.to_string(),
            name: info.name,
            driver: info.driver,
            free_bytes: memory.map(|memory| memory.free),
            total_bytes: memory.map(|memory| memory.total),
            rated_gb_s: info.rated_bytes_s.map(|rate| rate as f64 / 1e9),
        }
    });
    described.collect()
}

fn os() -> String {
    format!("{}, {}", machine::system_name(), std::env::consts::ARCH)
}

fn cpu(threads: usize) -> String {
    let name = machine::cpu_name().unwrap_or_else(|| "unknown".to_owned());
    format!("{name}, {threads} threads, {:.1} GiB", gib(machine_bytes()))
}

fn gib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 30)
}

impl fmt::Display for DeviceReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = |name: &str, value: &dyn fmt::Display| writeln!(f, "{:<12}{value}", format!("{name}:"));
        line("coel", &self.coel)?;
        line("os", &self.os)?;
        line("cpu", &self.cpu)?;
        for Gpu { device, name, driver, free_bytes, total_bytes, rated_gb_s } in &self.gpus {
            let memory = free_bytes.zip(*total_bytes);
            let memory = memory.map(|(free, total)| format!("; {:.1} of {:.1} GiB free", gib(free), gib(total)));
            let rated = rated_gb_s.map(|rate| format!("; rated {rate:.0} GB/s"));
            line(device, &format!("{name}; {driver}{}{}", memory.unwrap_or_default(), rated.unwrap_or_default()))?;
        }
        line("nvrtc", &self.nvrtc.as_deref().unwrap_or("not used"))?;
        for Skipped { device, reason } in &self.skipped {
            line("skipped", &format!("{device}: {reason}"))?;
        }
        line("device", &format!("{}, executor {}", self.device.as_deref().unwrap_or("none"), self.executor))?;
        self.checks.lines().iter().try_for_each(|text| line("self-check", text))?;
        line("model", &self.model)?;
        if let Some(speed) = &self.speed {
            let reference = if self.device.as_deref() == Some("cpu") { "plain reads get" } else { "a copy gets" };
            let percent = 100.0 * speed.bandwidth_share;
            let limit = speed.reference_gb_s;
            line("kernels", &speed.kernel_class)?;
            line("decode", &format!("{:.1} tokens/s over {} tokens", speed.decode_tok_s, speed.decode_tokens))?;
            line("prefill", &format!("{:.1} tokens/s over {} tokens", speed.prefill_tok_s, speed.prefill_tokens))?;
            let read = speed.decode_gb_s;
            line(
                "bandwidth",
                &format!("decode reads {read:.1} GB/s, {percent:.0} % of the {limit:.1} GB/s that {reference}"),
            )?;
        }
        self.offloaded.iter().flat_map(Offloaded::lines).try_for_each(|text| line("offloaded", &text))?;
        self.error.iter().try_for_each(|error| line("error", error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_that_cannot_be_used_still_gives_a_report() {
        let start = |_, _| unreachable!("there is no device");
        let report = DeviceReport::measure("1.2.3", Device::Cuda(4096), ExecutorKind::Tuned, 1, "a model", start);
        assert!(report.error().unwrap().starts_with("cuda:4096 cannot be used: "), "{report}");
        let text = report.to_string();
        assert!(
            text.starts_with("coel:       1.2.3\n") && text.contains("\ndevice:     none, executor tuned\n"),
            "{text}"
        );
        assert!(text.contains("\nerror:      cuda:4096 cannot be used: ") && !text.contains("decode"), "{text}");
        let json = serde_json::to_value(&report).unwrap();
        assert!(json["speed"].is_null() && json["device"].is_null() && json["os"].is_string(), "{json}");
    }

    /// A report that has selected `device` and timed short requests, without the slow checks.
    fn timed_report(device: Device, speed: Speed) -> DeviceReport {
        DeviceReport {
            coel: String::new(),
            os: String::new(),
            cpu: String::new(),
            gpus: Vec::new(),
            nvrtc: None,
            executor: ExecutorKind::Tuned,
            device: Some(device.to_string()),
            skipped: Vec::new(),
            checks: Checks::default(),
            model: String::new(),
            speed: Some(speed),
            offloaded: None,
            selected: Some(device),
            error: None,
        }
    }

    #[test]
    fn the_synthetic_model_is_timed_with_offloaded_experts() {
        /// About a third of the experts.
        const EXPERT_BYTES: u64 = 512 << 10;
        let Some(device) = drivers::vulkan_or_skip() else { return };
        let mut shape = synthetic::narrow_shape();
        shape["num_hidden_layers"] = 2.into();
        let start = |device| synthetic::start_offloaded(&shape, EXPERT_BYTES, device, ExecutorKind::Tuned, 1, 64);

        let mut speed = Speed::measure(&start(Device::Cpu).unwrap(), 10.0).unwrap();
        // These rates give the shortest reply, and a prompt that is just long enough to stream experts.
        speed.prefill_tok_s = 1.25;
        speed.decode_tok_s = 0.5;
        let mut report = timed_report(device, speed);
        report.time_synthetic(&shape, EXPERT_BYTES, 1);
        assert!(report.error.is_none() && report.skipped.is_empty(), "{report}");
        assert_eq!(report.to_string().matches("\noffloaded:").count(), 3, "{report}");
        let json = serde_json::to_value(&report).unwrap();
        let offloaded = &json["offloaded"];
        assert_eq!(offloaded["experts"], 120);
        assert!((1..120).contains(&offloaded["device_experts"].as_u64().unwrap()), "{report}");
        for phase in ["prefill", "decode"] {
            assert!(offloaded[phase]["tok_s"].as_f64().unwrap() > 0.0, "{report}");
        }
        assert!(offloaded["prefill"]["hit_rate"].as_f64().unwrap() < 1.0, "{report}");

        let engine = start(device).unwrap();
        let advanced = offload::advance(&mut engine.open_session(1).unwrap(), &[1]).unwrap();
        assert!(advanced.shortlist.is_some());
        block_on(engine.shut_down());
    }
}
