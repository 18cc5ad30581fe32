//! Upright 8-bit RGB pixels, and their conversion from a decoder's samples.

use image::{ColorType, metadata::Orientation};

/// A size in pixels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub width: usize,
    pub height: usize,
}

impl Size {
    pub fn pixels(self) -> usize {
        self.width * self.height
    }

    pub(crate) fn longest_side(self) -> usize {
        self.width.max(self.height)
    }

    /// The nearest nonempty size of the same proportions whose longest side is `side`.
    pub(crate) fn with_longest_side(self, side: usize) -> Self {
        let longest = self.longest_side();
        let scaled = |length: usize| ((length * side + longest / 2) / longest).max(1);
        Self { width: scaled(self.width), height: scaled(self.height) }
    }

    /// The displayed size of a stored image, or the reverse.
    pub(crate) fn oriented(self, orientation: Orientation) -> Self {
        if swaps_axes(orientation) { Self { width: self.height, height: self.width } } else { self }
    }
}

/// Whether stored rows are displayed as columns.
fn swaps_axes(orientation: Orientation) -> bool {
    orientation.to_exif() > 4
}

/// An image in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pixels {
    pub size: Size,
    /// `[height, width, 3]`.
    pub rgb: Vec<u8>,
}

impl Pixels {
    /// The lines of one cell in a grid whose cells have the size `cell`.
    pub fn lines(&self, [row, column]: [usize; 2], cell: Size) -> impl Iterator<Item = &[u8]> {
        let lines = self.rgb.chunks_exact(3 * self.size.width).skip(row * cell.height).take(cell.height);
        lines.map(move |line| &line[3 * column * cell.width..][..3 * cell.width])
    }

    /// `samples` are grey or RGB, with or without alpha, in 8 or 16 native-endian bits. `size` is the displayed one.
    pub(crate) fn from_samples(samples: Vec<u8>, color: ColorType, orientation: Orientation, size: Size) -> Self {
        if (color, orientation) == (ColorType::Rgb8, Orientation::NoTransforms) {
            return Self { size, rgb: samples };
        }
        let channels = usize::from(color.channel_count());
        let pixel_bytes = usize::from(color.bytes_per_pixel());
        let is_8_bit = pixel_bytes == channels;
        let sample = |pixel: &[u8], channel: usize| {
            if is_8_bit {
                u32::from(pixel[channel])
            } else {
                // Scale 0..=65535 to 0..=255, rounding to nearest.
                (u32::from(u16::from_ne_bytes([pixel[2 * channel], pixel[2 * channel + 1]])) + 128) / 257
            }
        };
        let has_alpha = channels.is_multiple_of(2);
        let is_grey = channels <= 2;
        let is_transposed = swaps_axes(orientation);
        let flips_x = matches!(orientation.to_exif(), 2 | 3 | 6 | 7);
        let flips_y = matches!(orientation.to_exif(), 3 | 4 | 7 | 8);
        let mut rgb = vec![[0; 3]; size.pixels()];
        for (row, pixels) in samples.chunks_exact(size.oriented(orientation).width * pixel_bytes).enumerate() {
            for (column, pixel) in pixels.chunks_exact(pixel_bytes).enumerate() {
                let (x, y) = if is_transposed { (row, column) } else { (column, row) };
                let x = if flips_x { size.width - 1 - x } else { x };
                let y = if flips_y { size.height - 1 - y } else { y };
                let alpha = if has_alpha { sample(pixel, channels - 1) } else { 255 };
                for (channel, out) in rgb[y * size.width + x].iter_mut().enumerate() {
                    let value = sample(pixel, if is_grey { 0 } else { channel });
                    // Blend onto white, rounding to nearest.
                    *out = ((value * alpha + 255 * (255 - alpha) + 127) / 255) as u8;
                }
            }
        }
        Self { size, rgb: rgb.into_flattened() }
    }
}
