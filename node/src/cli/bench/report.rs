//! `coel bench --report`: a device summary for pasting into a bug report.

use std::io::Write;
use std::path::Path;

use coel_base::system::release;
use coel_model::tools::report::{DeviceReport, SYNTHETIC_BYTES, SYNTHETIC_NAME, start_synthetic};
use coel_placement::size::Size;
use coel_weights::folder::ModelFolder;

use crate::cli::console::note;
use crate::cli::local::LocalArgs;
use crate::cli::{Failure, print};

/// The placeholder value of `--model` when the user gave no model.
pub(super) const NO_MODEL: &str = "(synthetic)";

/// Prints the report. Fails after printing if the speed could not be measured, or the selected GPU failed a check.
pub(super) fn run(mut local: LocalArgs, json: bool) -> Result<(), Failure> {
    let device = local.device()?;
    let executor = local.executor();
    let threads = local.threads();
    let is_synthetic = local.dir() == Path::new(NO_MODEL);
    let model = if is_synthetic {
        if [local.memory(), local.vram()].into_iter().flatten().any(|budget| budget < SYNTHETIC_BYTES) {
            let needed = Size(SYNTHETIC_BYTES);
            return Err(Failure::usage(format!(
                "--report needs {needed}; raise --memory and --vram, or give a smaller --model"
            )));
        }
        SYNTHETIC_NAME.to_owned()
    } else {
        // Only the last path component: the others may contain a user name.
        let name = local.dir().file_name().unwrap_or(local.dir().as_os_str()).to_string_lossy().into_owned();
        local.fetch()?;
        let is_dense =
            ModelFolder::open(local.dir()).is_ok_and(|folder| folder.spec().sparse_layers().next().is_none());
        format!("{name}, {}", print::weight_precisions(is_dense, local.precision(), local.trunk()))
    };
    note(format_args!("checking and measuring; this takes a minute or two"));
    let mut start = |device, kv_tokens| {
        if is_synthetic {
            start_synthetic(device, executor, threads, kv_tokens).map_err(|error| error.to_string())
        } else {
            // The report is about the GPU, even if the CPU is faster on this model.
            local.set_device(device);
            let opened = local.open_with(Some(kv_tokens)).map_err(|failure| failure.message)?;
            opened.unmap_offloaded_experts(local.dir(), local.precision()).map_err(|error| error.to_string())?;
            Ok(opened.engine)
        }
    };
    let mut report = DeviceReport::measure(release(), device, executor, threads, &model, &mut start);
    if is_synthetic {
        report.measure_offloaded_synthetic(threads);
    } else {
        report.measure_offloaded(start);
    }
    if json {
        print::json(&report)?;
    } else {
        write!(coel_base::text::stdout(), "{report}")?;
    }
    report.error().map_or(Ok(()), |error| Err(Failure { message: error.to_owned(), code: 1 }))
}
