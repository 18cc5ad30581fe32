//! The text form of a kernel class, which names the kernels that computed a row and the precision of the weights.
//!
//! An example is `cpu-avx512/exact`, or `cpu-avx512/q4+q8` if experts of both precisions took part. A node that
//! computes on two devices joins two classes: `cuda/exact and cpu-avx512/q4`. Homes store the classes that their hosts
//! report. That text is untrusted, so [`check`] accepts only short, printable classes.

use std::collections::BTreeSet;

use coel_kernels::is_batch_invariant;
use coel_store::Precision;

/// Longest class in bytes. The name of a Vulkan device takes at most 256.
pub(crate) const CLASS_BYTES_MAX: usize = 384;
/// Joins the classes of two devices that shared a call.
pub(crate) const AND: &str = " and ";

/// Classes that combine one of these devices with one of these precision sets are encoded as a number. Both lists are
/// part of the protocol.
const DEVICES: [&str; 4] = ["cpu-avx2", "cpu-avx512", "cpu-portable", "cuda"];
const PRECISIONS: [&str; 7] = ["exact", "q4", "q8", "q4+q8", "q4+exact", "q8+exact", "q4+q8+exact"];

/// The wire number of a common class.
pub(crate) fn number(class: &str) -> Option<usize> {
    let (device, precisions) = class.split_once('/')?;
    let device_index = DEVICES.iter().position(|known| *known == device)?;
    let precisions_index = PRECISIONS.iter().position(|known| *known == precisions)?;
    Some(device_index * PRECISIONS.len() + precisions_index)
}

/// The class that has this [`number`].
pub(crate) fn numbered(number: usize) -> Option<String> {
    let device = DEVICES.get(number / PRECISIONS.len())?;
    let precisions = PRECISIONS[number % PRECISIONS.len()];
    // Unlike `format!`, this allocates only once.
    Some([*device, precisions].join("/"))
}

/// Whether `text` is printable ASCII of at most `bytes_max` bytes.
fn is_printable(text: &str, bytes_max: usize) -> bool {
    text.len() <= bytes_max && text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

/// Whether `text` is a valid class: short, printable, and ending in a list of precisions. The device name before that
/// list is arbitrary.
pub fn check(text: &str) -> bool {
    let is_precision = |name: &str| name.parse::<Precision>().is_ok();
    let names = text.rsplit_once('/').map(|(_, names)| names);
    is_printable(text, CLASS_BYTES_MAX) && names.is_some_and(|names| names.split('+').all(is_precision))
}

/// Replaces the device name with a placeholder. The result keeps the precisions, and whether the class is
/// batch-invariant.
pub(crate) fn unlisted(class: &str) -> String {
    let precisions = precisions(class);
    let names: Vec<_> = precisions.iter().map(|precision| precision.name()).collect();
    let device = if is_batch_invariant(class) { "unlisted" } else { "burn-unlisted" };
    format!("{device}/{}", names.join("+"))
}

/// The first `bytes_max` characters of `text`, with `?` in place of everything that is not printable ASCII.
pub(crate) fn printable(text: &str, bytes_max: usize) -> String {
    let visible = |char: char| if matches!(char, ' '..='~') { char } else { '?' };
    text.chars().take(bytes_max).map(visible).collect()
}

/// The precisions that a class names. Unknown names are skipped.
pub fn precisions(class: &str) -> BTreeSet<Precision> {
    let named = class.split(AND).filter_map(|device| device.rsplit_once('/'));
    named.flat_map(|(_, names)| names.split('+')).filter_map(|name| name.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_are_short_and_printable() {
        assert!(check("vulkan llvmpipe (LLVM 19.1.7, 256 bits)/q4+q8"));
        assert!(check("vulkan This and That/exact"), "a device may have any name");
        let long = |bytes: usize| format!("{}/exact", "x".repeat(bytes - "/exact".len()));
        assert!(check(&long(CLASS_BYTES_MAX)) && !check(&long(CLASS_BYTES_MAX + 1)));
        for bad in ["a\nb/exact", "a\u{7f}/exact", "caf\u{e9}/exact"] {
            assert!(!check(bad), "{bad:?}");
        }
    }

    #[test]
    fn a_class_without_precisions_is_invalid() {
        for bad in ["", "cpu", "cpu/", "cpu/q5", "cpu/exact+q5", "cpu/exact and cuda", "unlisted"] {
            assert!(!check(bad), "{bad:?}");
        }
        assert_eq!(unlisted("cpu-avx2/q4 and cuda/exact+q4"), "unlisted/q4+exact");
        assert!(!is_batch_invariant(&unlisted("burn-cuda/q8")));
    }

    #[test]
    fn any_text_becomes_printable() {
        assert_eq!(printable("caf\u{e9}\n/exact", 64), "caf??/exact");
        assert_eq!(printable("abcdef", 3), "abc");
        assert!(is_printable(&printable(&"\u{1f600}".repeat(1000), CLASS_BYTES_MAX), CLASS_BYTES_MAX));
    }

    #[test]
    fn a_class_names_its_precisions() {
        assert_eq!(precisions("cpu-avx2/exact"), [Precision::Exact].into());
        assert_eq!(precisions("cpu-avx2/q4+q8"), [Precision::Q4, Precision::Q8].into());
        assert_eq!(precisions("vulkan a/b/exact and cpu-avx2/q4"), [Precision::Q4, Precision::Exact].into());
        for unknown in ["", "cpu", "cpu/", "cpu/q5", "unlisted"] {
            assert_eq!(precisions(unknown), BTreeSet::new(), "{unknown:?}");
        }
    }

    #[test]
    fn common_classes_have_numbers() {
        let classes: Vec<_> = (0..).map_while(numbered).collect();
        assert_eq!(classes.len(), DEVICES.len() * PRECISIONS.len());
        assert!(classes.iter().enumerate().all(|(index, class)| check(class) && number(class) == Some(index)));
        assert_eq!(number("cuda/exact and cpu-avx2/q4"), None);
    }
}
