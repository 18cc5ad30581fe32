//! The encoding of a message's rows. Every format is lossless for the rows that it is used for.
//!
//! ```text
//! rows := format u8, then for f32: a list of values
//!                         otherwise: width u32, row count u32, a list of bytes
//! ```

use bytes::BytesMut;
use coel_common::codec::RowFormat;

use super::{ROW_VALUES_MAX, Reader, WireError, Writer};
use crate::rounding::Packing;

/// The values that one tag of the `Rounded` format covers.
const BLOCK_VALUES: usize = 128;

impl Packing {
    /// The format, width and bytes of `values`, if they are whole, finite rows that get shorter.
    fn pack(self, values: &[f32]) -> Option<(RowFormat, usize, BytesMut)> {
        let (format, width) = self.0?;
        let are_whole = !values.is_empty() && values.len().is_multiple_of(width);
        if !are_whole || RowFormat::for_rounded(values) == RowFormat::F32 {
            return None;
        }
        let mut bytes = BytesMut::new();
        format.encode(values, width, &mut bytes);
        (bytes.len() < size_of_val(values)).then_some((format, width, bytes))
    }
}

impl Writer<'_> {
    pub(super) fn rows(&mut self, values: &[f32], packing: Packing) {
        let Some((format, width, bytes)) = packing.pack(values) else {
            self.put([RowFormat::F32.into()]);
            return self.list(values, f32::to_le_bytes);
        };
        self.put([format.into()]);
        self.u32(width as u32);
        self.u32((values.len() / width) as u32);
        self.bytes(&bytes);
    }
}

impl Reader<'_> {
    pub(super) fn rows(&mut self) -> Result<Vec<f32>, WireError> {
        let format = RowFormat::try_from(self.u8()?).map_err(|_| WireError::Invalid("row format"))?;
        match format {
            RowFormat::F32 => return self.list("values", ROW_VALUES_MAX, f32::from_le_bytes),
            RowFormat::Quantized => return Err(WireError::Invalid("row format")),
            RowFormat::Bf16 | RowFormat::Rounded => {}
        }
        let width = self.len("values", ROW_VALUES_MAX)?;
        let rows_max = ROW_VALUES_MAX.checked_div(width).ok_or(WireError::Invalid("row width"))?;
        let rows = self.len("rows", rows_max)?;
        let bytes = self.slice("bytes of rows", size_of::<f32>() * rows * width, 1)?;
        // Every format needs a byte for each block of values, so a short message cannot cause a large allocation.
        if bytes.len() < rows * width.div_ceil(BLOCK_VALUES) {
            return Err(WireError::Truncated);
        }
        format.decode(bytes, rows, width).ok_or(WireError::Invalid("row encoding"))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use coel_common::rounding::WirePrecision;

    use super::*;

    const WIDTH: usize = 256;

    fn encoded(values: &[f32], precision: WirePrecision) -> Vec<u8> {
        let mut bytes = Vec::new();
        Writer(&mut bytes).rows(values, Packing::new(precision, WIDTH));
        bytes
    }

    /// Rows of different magnitudes, each with an outlier.
    fn residuals(outlier: f32) -> Vec<f32> {
        let value = |index: usize| {
            let outlier = if index % WIDTH == 7 { outlier } else { 1.0 };
            (index as f32 * 0.73).sin() * outlier * 10f32.powi((index / WIDTH) as i32 - 2)
        };
        (0..4 * WIDTH).map(value).collect()
    }

    #[test]
    fn rounded_rows_arrive_unchanged_in_fewer_bytes() {
        let int6 = WirePrecision::Bits(6);
        for (precision, outlier, bits_max) in [(WirePrecision::Bf16, 3e3, 16.2), (int6, 30.0, 10.0), (int6, 3e3, 16.0)]
        {
            let mut rows = residuals(outlier);
            precision.round_residual(&mut rows, WIDTH);
            assert_ne!(rows, residuals(outlier));
            let bytes = encoded(&rows, precision);
            assert_eq!(Reader(&bytes).rows().unwrap(), rows);
            let bits = 8.0 * bytes.len() as f64 / rows.len() as f64;
            assert!(bits < bits_max, "{bits} bits at {precision}");
            assert!((0..bytes.len()).all(|len| Reader(&bytes[..len]).rows().is_err()));
        }
    }

    #[test]
    fn rows_that_cannot_be_packed_travel_as_they_are() {
        let mut infinite = residuals(1.0);
        infinite[3] = f32::INFINITY;
        for rows in [infinite, residuals(1.0)[1..].to_vec(), Vec::new()] {
            assert_eq!(Reader(&encoded(&rows, WirePrecision::Bits(6))).rows().unwrap(), rows);
        }
    }

    #[test]
    fn sizes_are_checked_before_rows_are_allocated() {
        let decoded = |width: u32, rows: u32| {
            let sizes = [width, rows, 0].map(u32::to_le_bytes).concat();
            Reader(&[&[RowFormat::Rounded.into()], &sizes[..]].concat()).rows()
        };
        assert_eq!(decoded(0, 1), Err(WireError::Invalid("row width")));
        assert_matches!(decoded(4096, u32::MAX), Err(WireError::TooLong { .. }));
        assert_eq!(decoded(4096, 1000), Err(WireError::Truncated));
    }
}
