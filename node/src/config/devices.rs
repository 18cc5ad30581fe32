//! The value of `--device`: one device, or a list of GPUs that each run a pipeline stage.

use coel_gpu::hardware::{CPU_ONLY, HAS_BACKENDS};
use coel_model::serve::device_name::{Device, DeviceError};
use coel_store::Slot;

use super::spelling;

/// An invalid value of `--device`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadDevices {
    #[error("--device: {0}")]
    Name(DeviceError),
    #[error("--device {text}: {fault}")]
    List { text: String, fault: ListFault },
}

/// The reason that devices cannot be used together.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ListFault {
    #[error("a node uses at most {max} devices, not {0}", max = Slot::DEVICES_MAX)]
    TooMany(usize),
    #[error("{0} cannot be in a list; list GPUs by number, such as cuda:0,cuda:1")]
    NotAGpu(Device),
    #[error("{0} is listed twice")]
    Repeated(Device),
    #[error("{0} and {1} use different APIs; list only cuda:N or only vulkan:N")]
    MixedApis(Device, Device),
}

/// `--vram` in a build without GPU backends, where no `--device` could help.
#[derive(Debug, thiserror::Error)]
#[error("--vram is set, but {CPU_ONLY}")]
pub(crate) struct NoGpuBackends;

/// Parses a comma-separated list of at least one device. Does not check that the devices exist.
pub(crate) fn parse_devices(text: &str) -> Result<Vec<Device>, BadDevices> {
    let parse = |name: &str| name.trim().parse::<Device>().map_err(BadDevices::Name);
    let devices = text.split(',').map(parse).collect::<Result<Vec<_>, _>>()?;
    check_list(&devices).map_err(|fault| BadDevices::List { text: text.to_owned(), fault })?;
    Ok(devices)
}

fn check_list(devices: &[Device]) -> Result<(), ListFault> {
    if devices.len() > Slot::DEVICES_MAX {
        return Err(ListFault::TooMany(devices.len()));
    }
    if devices.len() > 1
        && let Some(device) = devices.iter().find(|device| matches!(device, Device::Auto | Device::Cpu))
    {
        return Err(ListFault::NotAGpu(*device));
    }
    for (index, device) in devices.iter().enumerate() {
        if devices[..index].contains(device) {
            return Err(ListFault::Repeated(*device));
        }
        // CUDA and Vulkan number GPUs independently, so a mixed list could name one GPU twice and count its memory
        // twice.
        if std::mem::discriminant(device) != std::mem::discriminant(&devices[0]) {
            return Err(ListFault::MixedApis(devices[0], *device));
        }
    }
    Ok(())
}

pub(crate) fn check_vram(vram_bytes: Option<u64>) -> Result<(), NoGpuBackends> {
    match vram_bytes {
        Some(_) if !HAS_BACKENDS => Err(NoGpuBackends),
        _ => Ok(()),
    }
}

/// Reads the `device` key of `coel.toml`, which is a string or a list of strings. Returns it in the syntax of
/// `--device`.
pub(crate) fn text_or_list<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    // Refuse a bare number.
    let name = |name: &str| match name.parse::<f64>() {
        Ok(_) => Err(r#"expected a device such as "cuda:0", or a list such as ["cuda:0", "cuda:1"]"#),
        Err(_) => Ok(name.to_ascii_lowercase()),
    };
    Ok(Some(spelling::list(deserializer, name)?.join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_keeps_its_order() {
        assert_eq!(parse_devices("auto"), Ok(vec![Device::Auto]));
        assert_eq!(parse_devices("cuda:1,cuda:0"), Ok(vec![Device::Cuda(1), Device::Cuda(0)]));
        assert_eq!(parse_devices("vulkan:0, vulkan:2"), Ok(vec![Device::Vulkan(0), Device::Vulkan(2)]));
    }

    #[test]
    fn a_bad_list_is_refused_with_the_cause() {
        let cards = |count| (0..count).map(|index| format!("cuda:{index}")).collect::<Vec<_>>().join(",");
        assert!(parse_devices(&cards(Slot::DEVICES_MAX)).is_ok());
        for (text, cause) in [
            ("", r#""" is not a device"#),
            ("cuda:0,", r#""" is not a device"#),
            ("cuda:0,1", r#""1" is not a device"#),
            ("cuda:0,cuda:1,cuda:00", "cuda:0 is listed twice"),
            ("auto,cuda:1", "auto cannot be in a list"),
            ("cuda:0,cpu", "cpu cannot be in a list"),
            ("cuda:0,vulkan:1", format!("cuda:0 and {} use different APIs", Device::Vulkan(1)).as_str()),
            (&cards(Slot::DEVICES_MAX + 1), "at most 16 devices, not 17"),
        ] {
            let error = parse_devices(text).unwrap_err().to_string();
            assert!(error.starts_with("--device") && error.contains(cause), "{text}: {error}");
        }
    }
}
