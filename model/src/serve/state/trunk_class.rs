//! The kernel class that an engine has only with its trunk.

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, Ordering},
};

/// The class of an engine whose attention runs on tensor cores. A device has one such class, and the self-check of a
/// later trunk may give it up.
#[derive(Default)]
pub(crate) struct TrunkClass {
    name: OnceLock<String>,
    is_used: AtomicBool,
}

impl TrunkClass {
    pub(crate) fn get(&self) -> Option<&str> {
        self.name.get().map(String::as_str).filter(|_| self.is_used.load(Ordering::Acquire))
    }

    pub(super) fn set(&self, class: Option<&str>) {
        if let Some(class) = class {
            let name = self.name.get_or_init(|| class.to_owned());
            assert_eq!(name, class, "a device has one class for f16 attention");
        }
        self.is_used.store(class.is_some(), Ordering::Release);
    }
}
