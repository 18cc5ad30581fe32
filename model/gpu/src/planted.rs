//! Faults that tests plant in the tuned kernels, on any runtime.
//!
//! `COEL_TEST_GPU_FAULT=[DEVICE=]KIND:KERNEL[:FILE]` describes one. `KIND` is `lost`, `fail`, `drop`, `nan` or `wrong`.
//! `KERNEL` is a kernel, a module of [`device`](crate::device), `module.kernel`, `subgroups` or `*`, or else `upload`
//! for background uploads. With a `FILE`, the fault is active only while that file exists.

use std::{
    cell::Cell,
    env,
    path::PathBuf,
    sync::{LazyLock, PoisonError, RwLock},
};

use cubecl::prelude::*;

use crate::{
    launch::{Argument, Arguments, cubes},
    watch::{Lost, checked},
    words::Words,
};

const VARIABLE: &str = "COEL_TEST_GPU_FAULT";
const THREADS: usize = 256;
/// Clearing this bit lowers half of all floats by 6 to 11 %. An index that is stored as a float stays in range.
const WRONG_BIT: u32 = 1 << 20;

static FAULT: LazyLock<RwLock<Option<Fault>>> =
    LazyLock::new(|| RwLock::new(env::var(VARIABLE).ok().filter(|text| !text.is_empty()).and_then(|text| read(&text))));

#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Lost,
    Fail,
    Drop,
    Nan,
    Wrong,
}

#[derive(Clone, Debug)]
struct Fault {
    device: Option<String>,
    kind: Kind,
    kernel: String,
    file: Option<PathBuf>,
}

fn parse(text: &str) -> Option<Fault> {
    let (device, description) = match text.split_once('=') {
        Some((device, description)) => (Some(device.into()), description),
        None => (None, text),
    };
    let mut parts = description.splitn(3, ':');
    let kind = match parts.next()? {
        "lost" => Kind::Lost,
        "fail" => Kind::Fail,
        "drop" => Kind::Drop,
        "nan" => Kind::Nan,
        "wrong" => Kind::Wrong,
        _ => return None,
    };
    Some(Fault { device, kind, kernel: parts.next()?.into(), file: parts.next().map(PathBuf::from) })
}

/// Like [`parse`], but logs the outcome.
fn read(text: &str) -> Option<Fault> {
    let fault = parse(text);
    match fault {
        Some(_) => tracing::warn!("{VARIABLE} plants the fault {text}"),
        None => tracing::warn!("ignoring {VARIABLE}={text}; expected [DEVICE=]lost|fail|drop|nan|wrong:KERNEL[:FILE]"),
    }
    fault
}

fn active() -> Option<Fault> {
    let fault = FAULT.read().unwrap_or_else(PoisonError::into_inner).clone();
    fault.filter(|fault| fault.file.as_ref().is_none_or(|file| file.exists()))
}

/// Replaces the fault of the whole process.
pub fn plant(fault: Option<&str>) {
    *FAULT.write().unwrap_or_else(PoisonError::into_inner) = fault.and_then(read);
}

/// Describes the active fault.
pub fn planted() -> Option<String> {
    active().map(|fault| format!("{fault:?}"))
}

/// The kernels of one engine, as a fault selects them.
pub(crate) struct Site {
    pub(crate) device: String,
    pub(crate) uses_subgroups: bool,
    /// Whether the open submission counts as dropped.
    pub(crate) has_dropped: Cell<bool>,
}

impl Site {
    fn fault(&self) -> Option<Fault> {
        active().filter(|fault| fault.device.as_ref().is_none_or(|device| *device == self.device))
    }

    /// The active fault in background uploads.
    pub(crate) fn upload_fault(&self) -> Option<Kind> {
        self.fault().filter(|fault| fault.kernel == "upload").map(|fault| fault.kind)
    }

    /// Applies the active fault to a launch: fails it, loses the device, or returns the damage to its output.
    pub(crate) fn strike(&self, [module, kernel]: [&str; 2], lost: &Lost) -> Option<Corruption> {
        let fault = self.fault()?;
        let is_named = ["*", module, kernel, &format!("{module}.{kernel}")].contains(&fault.kernel.as_str());
        let uses_shuffles = self.uses_subgroups && kernel == "packed";
        let is_selected = is_named || (uses_shuffles && fault.kernel == "subgroups");
        if !is_selected {
            return None;
        }
        let wrong_floats = Corruption { keep: !WRONG_BIT, set: 0, floats_only: true };
        match fault.kind {
            Kind::Lost => {
                lost.get_or_init(|| "it was reset or removed: a planted fault".into());
                None
            }
            Kind::Fail => checked(|| Err(format!("a planted fault in the kernel {kernel}"))),
            // Stale values are finite and wrong. Skipping the launch could also leave indices out of range.
            Kind::Drop => {
                self.has_dropped.set(true);
                Some(wrong_floats)
            }
            // A plan has no floats, so it is emptied.
            Kind::Wrong if kernel == "plan" => Some(Corruption { keep: 0, set: 0, floats_only: false }),
            Kind::Wrong => Some(wrong_floats),
            Kind::Nan => Some(Corruption { keep: 0, set: f32::NAN.to_bits(), floats_only: true }),
        }
    }
}

/// Damage to the output of one launch: the bits of each word to keep and to set.
pub(crate) struct Corruption {
    keep: u32,
    set: u32,
    floats_only: bool,
}

impl Corruption {
    /// The grid and the arguments with which the [`corrupting_kernel`] damages `output`.
    pub(crate) fn launch<'a, R: Runtime>(&self, output: &'a Words) -> (CubeCount, Arguments<'a>) {
        let mut arguments = Arguments::default();
        arguments.identify::<corrupt::Corrupt<R>>(());
        output.arg().pass(&mut arguments);
        for scalar in [output.len() as u32, self.keep, self.set, self.floats_only.into()] {
            scalar.pass(&mut arguments);
        }
        (cubes(output.len().div_ceil(THREADS)), arguments)
    }
}

pub(crate) fn corrupting_kernel<R: Runtime>(client: &ComputeClient<R>, output: &Words) -> corrupt::Corrupt<R> {
    let settings = KernelSettings::default().cube_dim(CubeDim::new_1d(THREADS as u32));
    corrupt::Corrupt::new(settings, client.clone(), output.arg().compiled(), (), (), (), ())
}

/// With `floats_only`, it changes only words that are normal floats. That spares small integers, which later kernels may
/// use as indices.
#[cube(launch_unchecked)]
pub(crate) fn corrupt(output: &mut Array<u32>, words: u32, keep: u32, set: u32, floats_only: u32) {
    let index = ABSOLUTE_POS;
    if index < words as usize {
        let exponent = (output[index] >> 23) & 255;
        if floats_only == 0 || (exponent != 0 && exponent != 255) {
            output[index] = (output[index] & keep) | set;
        }
    }
}
