//! Tests of the model crate as its users see it, in one binary.

mod adapters;
mod as_found;
mod budgets;
mod checkpoints;
mod cpu_offload;
mod decoding;
mod dense_folders;
mod disk_offload;
mod drafts;
mod engines;
mod families;
mod folders;
mod gguf;
mod gpu;
mod hybrid;
mod images;
mod ladder;
mod mtp;
mod ngram_tables;
mod part_blobs;
mod published;
mod routers;
mod routing;
mod self_check;
mod several_gpus;
mod shares;
mod slices;
mod speculation;
mod stages;
#[path = "../../kernels/tests/it/support.rs"]
#[allow(dead_code)]
mod support;
mod survey;
mod synth;
#[path = "../../gpu/tests/it/device.rs"]
mod test_device;
mod whole;
mod windows;
