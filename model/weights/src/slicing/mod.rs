//! Writes slice files part by part, verifies them and reads them back.
//!
//! | module | contents |
//! |---|---|
//! | [`source`] | the weight files of a checkpoint, and their identity |
//! | [`part_slices`] | the slices of one part, as bytes |
//! | `widened` | packed tensors, read as F32 |
//! | `tee` | the hash of a part's exact blob, taken while the part is read |
//! | [`writer`] | the loop that writes the slices of all parts into a [`SliceSink`](writer::SliceSink), resumably |
//! | `checksums` | verification of files |
//! | [`sliced_folder`] | a folder that holds a model as slices |
//! | [`quantized`] | precisions of an already quantized checkpoint |
//! | `folder_sink` | the writer of a sliced folder |
//!
//! Modules depend only on those above them in this table. None chooses a precision for a workload.

mod checksums;
mod folder_sink;
pub mod part_slices;
pub mod quantized;
pub mod sliced_folder;
pub(crate) mod source;
pub(crate) mod tee;
mod widened;
pub mod writer;

pub use self::{
    folder_sink::{Material, SlicingError, slice_checkpoint, write_slices},
    source::{ReadAt, SourceError, SourceFiles},
    tee::{Digest, digest_part},
    widened::widened_parts,
};
