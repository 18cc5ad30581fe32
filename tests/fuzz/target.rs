//! The fuzz target. `DECODER` selects the decoder, so that all decoders share one binary, which takes minutes to build.
#![no_main]

// Some items of this module are used only by the integration tests.
#[allow(dead_code)]
mod decoders;

use std::sync::LazyLock;

use decoders::{DECODERS, Decoder};

static CHOSEN: LazyLock<&Decoder> = LazyLock::new(|| {
    let name = std::env::var("DECODER").unwrap_or_default();
    let names = || DECODERS.iter().map(|decoder| decoder.name).collect::<Vec<_>>().join(", ");
    let chosen = DECODERS.iter().find(|decoder| decoder.name == name);
    chosen.unwrap_or_else(|| panic!("DECODER must be one of {}", names()))
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    CHOSEN.accepts(bytes);
});
