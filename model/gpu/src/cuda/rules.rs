//! Compatibility rules between NVRTC, driver and GPU, with installation advice.
//!
//! The driver gets NVRTC's machine code and no PTX (see [`bind`](super::bind)). By NVIDIA's minor version
//! compatibility, it therefore takes the output of every NVRTC of its own major version, and of older ones.

use std::fmt;

/// A CUDA version: major and minor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Version(pub(super) u32, pub(super) u32);

impl Version {
    /// Decodes the integer form that the driver and the headers use: 12040 is 12.4.
    pub(super) fn decode(number: u32) -> Self {
        Self(number / 1000, number % 1000 / 10)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// CUDA 13 dropped Maxwell, Pascal and Volta, the architectures before this one.
const TURING: u32 = 75;
const LAST_BEFORE_13: Version = Version(12, 9);
/// The oldest driver and NVRTC that coel accepts. NVRTC 11 cannot compile the kernels.
pub(super) const OLDEST: Version = Version(12, 0);

/// A device and its driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Target {
    /// The newest CUDA version that the driver supports.
    pub(super) driver: Version,
    /// The compute capability: 89 is `sm_89`.
    pub(super) architecture: u32,
}

impl Target {
    /// The reason that NVRTC `version` is unusable, as a predicate such as "cannot compile for sm_61". `architectures`
    /// is empty if NVRTC does not list them.
    pub(super) fn objection(self, version: Version, architectures: &[u32]) -> Option<String> {
        let Self { driver, architecture } = self;
        let is_dropped = version > LAST_BEFORE_13 && architecture < TURING;
        let is_unlisted = !architectures.is_empty() && !architectures.contains(&architecture);
        if version < OLDEST {
            Some(format!("is older than {OLDEST}"))
        } else if is_dropped || is_unlisted {
            Some(format!("cannot compile for sm_{architecture}"))
        } else if version.0 > driver.0 {
            Some(format!("is newer than the driver, which supports CUDA {driver}"))
        } else {
            None
        }
    }

    /// The NVRTC version to advise. It is always new enough for the device, because the driver supports the device.
    fn best(self) -> Version {
        if self.architecture < TURING { LAST_BEFORE_13 } else { self.driver.max(LAST_BEFORE_13) }
    }

    /// Instructions for installing a usable NVRTC.
    pub(super) fn advice(self) -> String {
        let best = self.best();
        format!("install NVRTC {best} and its headers ({})", packages(best, &["nvrtc", "runtime"]))
    }

    /// NVRTC's option for this device, as CubeCL passes it.
    pub(super) fn option(self) -> String {
        format!("--gpu-architecture=sm_{}{}", self.architecture, if self.architecture >= 90 { "a" } else { "" })
    }
}

/// Whether an error in NVRTC's log is about a missing header. Releases say "cannot" or "could not".
pub(super) fn names_missing_file(error: &str) -> bool {
    error.contains("not open source file")
}

/// Instructions for installing the headers of an NVRTC.
pub(super) fn header_advice(version: Version) -> String {
    let packages = packages(version, &["runtime"]);
    format!("install the headers ({packages}), or set CUDA_PATH to the folder that has include/cuda_runtime.h")
}

fn packages(version: Version, wheels: &[&str]) -> String {
    // The names of NVIDIA's wheels lost their suffix with CUDA 13.
    let suffix = if version > LAST_BEFORE_13 { String::new() } else { format!("-cu{}", version.0) };
    let wheels: Vec<_> = wheels.iter().map(|wheel| format!("'nvidia-cuda-{wheel}{suffix}=={version}.*'")).collect();
    format!("the CUDA {version} toolkit, or pip install {}", wheels.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(driver: u32, architecture: u32) -> Target {
        Target { driver: Version::decode(driver), architecture }
    }

    #[test]
    fn a_driver_takes_every_nvrtc_from_12_0_to_the_end_of_its_major_version() {
        for driver in [12000, 12020, 12070, 12090] {
            let card = target(driver, 86);
            for version in [Version(12, 0), Version(12, 2), Version(12, 9)] {
                assert_eq!(card.objection(version, &[]), None);
            }
            assert!(card.objection(Version(13, 0), &[]).unwrap().contains("newer than the driver"));
            assert_eq!(card.objection(Version(11, 8), &[]), Some("is older than 12.0".into()));
            assert!(card.advice().contains("'nvidia-cuda-nvrtc-cu12==12.9.*' 'nvidia-cuda-runtime-cu12==12.9.*'"));
        }
        for version in [Version(12, 0), Version(13, 0), Version(13, 5)] {
            assert_eq!(target(13000, 86).objection(version, &[]), None);
        }
    }

    #[test]
    fn the_advised_nvrtc_is_accepted() {
        for driver in [12000, 12070, 13000, 13020] {
            for architecture in [52, 61, 70, 75, 86, 90] {
                let card = target(driver, architecture);
                assert_eq!(card.objection(card.best(), &[]), None, "{card:?}");
            }
        }
    }

    #[test]
    fn nvrtc_13_is_refused_before_turing_and_12_is_advised() {
        for architecture in [61, 70] {
            let card = target(13000, architecture);
            assert_eq!(card.objection(Version(13, 0), &[]), Some(format!("cannot compile for sm_{architecture}")));
            assert_eq!(card.objection(Version(12, 9), &[]), None);
            assert!(card.advice().starts_with("install NVRTC 12.9 "), "{}", card.advice());
        }
        assert_eq!(target(13000, 75).objection(Version(13, 0), &[75, 80]), None);
    }

    #[test]
    fn nvrtc_must_support_the_architecture() {
        let card = target(13010, 120);
        assert_eq!(card.objection(Version(12, 4), &[75, 89, 90]), Some("cannot compile for sm_120".into()));
        assert!(card.advice().contains("'nvidia-cuda-nvrtc==13.1.*'"), "{}", card.advice());
        assert_eq!(card.option(), "--gpu-architecture=sm_120a");
    }

    #[test]
    fn only_a_missing_file_is_blamed_on_the_headers() {
        assert!(names_missing_file("catastrophic error: cannot open source file \"cuda_fp16.h\""));
        assert!(names_missing_file("catastrophic error: could not open source file \"cuda_fp16.h\""));
        assert!(!names_missing_file("nvrtc: error: failed to open libnvrtc-builtins.so.12.4."));
        assert!(!names_missing_file("nvrtc: error: invalid value for --gpu-architecture (-arch)"));
    }
}
