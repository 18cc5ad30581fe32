//! Slices as files: written part by part, checked, read back.
//!
//! | room | what it owns |
//! |---|---|
//! | [`source`] | the weight files of a checkpoint, and what identifies their content |
//! | [`part_slices`] | the slices of one part, as bytes |
//! | `widened` | packed tensors, read as F32 |
//! | `tee` | the hash of a part's exact blob, taken while the part is read |
//! | [`writer`] | the loop that writes the slices of all parts into a [`SliceSink`](writer::SliceSink), resumably |
//! | `checksums` | whether files still are what was written |
//! | [`sliced_folder`] | a folder that holds a model as slices |
//! | [`quantized`] | what precisions mean for a checkpoint that is quantized already |
//! | `folder_sink` | such a folder, written |
//!
//! Arrows point upwards in this table. Nothing here knows what a precision is good for.

mod checksums;
mod folder_sink;
pub mod part_slices;
pub mod quantized;
pub mod sliced_folder;
pub mod source;
pub(crate) mod tee;
mod widened;
pub mod writer;

#[doc(hidden)]
pub use self::checksums::verify as verify_checksums;
pub use self::{
    folder_sink::{Material, SlicingError, slice_checkpoint, write_slices},
    source::ReadAt,
    tee::Digest,
    widened::widened_parts,
};
