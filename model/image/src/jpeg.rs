//! The structure of a JPEG file, for the files that the decoder would refuse, or misread without an error.

use crate::{
    pixels::{Pixels, Size},
    resize::Filter,
};

const BASELINE_FRAME: u8 = 0xC0;
const PROGRESSIVE_FRAME: u8 = 0xC2;
const START_OF_SCAN: u8 = 0xDA;
const END_OF_IMAGE: [u8; 2] = [0xFF, 0xD9];
/// The markers of Huffman tables, quantization tables and the restart interval.
const TABLES: [u8; 3] = [0xC4, 0xDB, 0xDD];
/// The offsets of the component count in a frame's and in a scan's segment. The components follow it.
const FRAME_COUNT_AT: usize = 9;
const SCAN_COUNT_AT: usize = 4;
/// A component's sampling byte has the horizontal factor in its high nibble, and the vertical one in its low nibble.
const HORIZONTAL_SHIFT: u8 = 4;
const VERTICAL_SHIFT: u8 = 0;
const ONE_BY_ONE_SAMPLING: u8 = 0x11;

/// A JPEG file that is not truncated.
pub(crate) struct Jpeg<'a> {
    file: &'a [u8],
    /// The id, sampling factors and quantization table of each component.
    components: &'a [[u8; 3]],
    is_progressive: bool,
    /// Whether it is a sequential file with several scans.
    is_split: bool,
}

/// Each marker, with the rest of the file from that marker on.
fn markers(file: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    // These bytes after 0xFF start no segment: a stuffed zero, padding, and the restart markers.
    let is_marker = |pair: &[u8]| pair[0] == 0xFF && !matches!(pair[1], 0 | 0xFF | 0xD0..=0xD7);
    // Skip the start-of-image marker.
    let mut unread = file.get(2..);
    std::iter::from_fn(move || {
        let bytes = unread?;
        let segment = &bytes[bytes.windows(2).position(is_marker)?..];
        unread = after_segment(segment);
        Some((segment[1], segment))
    })
}

/// The bytes after the segment whose marker starts `segment`. `None` at the end of the image or of the file.
fn after_segment(segment: &[u8]) -> Option<&[u8]> {
    if segment.starts_with(&END_OF_IMAGE) {
        return None;
    }
    // The length follows the marker's two bytes, and does not count them.
    let length = u16::from_be_bytes(*segment[2..].first_chunk()?);
    segment.get(2 + usize::from(length)..)
}

/// The horizontal or the vertical factor of a sampling byte.
fn sampling_factor(sampling: u8, shift: u8) -> u8 {
    (sampling >> shift) & 15
}

/// The file, marked as a Motion JPEG frame. Only then does the decoder use the standard's Huffman tables (Annex K.3) in
/// place of missing ones, which libjpeg-turbo does for any file. Many webcams write neither the tables nor the mark.
pub(crate) fn with_default_tables(file: &[u8]) -> Vec<u8> {
    const MOTION_JPEG: &[u8] = b"\xFF\xE0\0\x08AVI1\0\0";
    let (start_of_image, segments) = file.split_at(file.len().min(2));
    [start_of_image, MOTION_JPEG, segments].concat()
}

impl<'a> Jpeg<'a> {
    pub fn new(file: &'a [u8]) -> Option<Self> {
        let mut markers = markers(file);
        let (kind, frame) = markers.find(|(marker, _)| (BASELINE_FRAME..=PROGRESSIVE_FRAME).contains(marker))?;
        let (_, scan) = markers.find(|(marker, _)| *marker == START_OF_SCAN)?;
        // A file without an end marker is truncated.
        scan.windows(2).rfind(|pair| *pair == END_OF_IMAGE)?;
        let count = *frame.get(FRAME_COUNT_AT)?;
        let is_progressive = kind == PROGRESSIVE_FRAME;
        let components = frame[FRAME_COUNT_AT + 1..].get(..3 * usize::from(count))?.as_chunks().0;
        let is_split = !is_progressive && *scan.get(SCAN_COUNT_AT)? < count;
        Some(Self { file, components, is_progressive, is_split })
    }

    /// Whether the decoder would return wrong pixels for this arrangement of subsampled components.
    pub fn is_misread(&self) -> bool {
        self.components.iter().any(|&[_, sampling, _]| {
            let [_, luma_sampling, _] = self.components[0];
            let exceeds_luma = |shift| sampling_factor(sampling, shift) > sampling_factor(luma_sampling, shift);
            let is_split_and_subsampled = self.is_split && sampling != ONE_BY_ONE_SAMPLING;
            exceeds_luma(HORIZONTAL_SHIFT) || exceeds_luma(VERTICAL_SHIFT) || is_split_and_subsampled
        })
    }

    /// The bytes per pixel that decoding takes beside its result. `None` if the file cannot be decoded.
    pub fn buffer_bytes(&self) -> Option<u64> {
        if !self.is_misread() {
            let has_several_scans = self.is_progressive || self.is_split;
            return Some(if has_several_scans { 2 * self.components.len() as u64 } else { 0 });
        }
        let scans = markers(self.file).filter(|(marker, _)| *marker == START_OF_SCAN).count();
        // Of the misread files, `decode_scans` handles those with three components in a scan each.
        let has_scan_per_component = self.is_split && self.components.len() == 3 && scans == 3;
        if has_scan_per_component { Some(9) } else { None }
    }

    /// The RGB samples of a YCbCr file with one scan per component. Each scan is decoded as a greyscale file.
    pub fn decode_scans(&self, Size { width, height }: Size, decode: fn(Vec<u8>) -> Option<Pixels>) -> Option<Vec<u8>> {
        let mut pixels = vec![[0u8; 3]; width * height];
        for (channel, &[id, sampling, table]) in self.components.iter().enumerate() {
            let across = self.subsampling(sampling, HORIZONTAL_SHIFT)?;
            let down = self.subsampling(sampling, VERTICAL_SHIFT)?;
            let stored = Size { width: width.div_ceil(across), height: height.div_ceil(down) };
            let full = Size { width: stored.width * across, height: stored.height * down };
            let plane = decode(self.greyscale(id, table, stored)?)?;
            let plane = plane.resized(full, Filter::Bilinear);
            // The plane is grey RGB, so one of every three bytes is enough.
            let values = plane.lines([0, 0], Size { width, height }).flat_map(|line| line.iter().step_by(3));
            pixels.iter_mut().zip(values).for_each(|(pixel, value)| pixel[channel] = *value);
        }
        for pixel in &mut pixels {
            *pixel = ycbcr_to_rgb(*pixel);
        }
        Some(pixels.into_flattened())
    }

    /// The pixels per sample along one axis, for a component with `sampling`. `None` if that is not a whole number.
    fn subsampling(&self, sampling: u8, shift: u8) -> Option<usize> {
        let largest = self.components.iter().map(|&[_, other, _]| sampling_factor(other, shift)).max()?;
        let factor = sampling_factor(sampling, shift);
        if largest.checked_rem(factor)? != 0 {
            return None;
        }
        Some(usize::from(largest / factor))
    }

    /// A file with only the scan of component `id`, and the tables before it.
    fn greyscale(&self, id: u8, table: u8, size: Size) -> Option<Vec<u8>> {
        let sides = [size.height, size.width].map(|side| (side as u16).to_be_bytes());
        // The start of the image, and a sequential frame with a header of 11 bytes and 8-bit samples.
        let start = [0xFF, 0xD8, 0xFF, 0xC1, 0, 11, 8];
        let one_component = [1, id, ONE_BY_ONE_SAMPLING, table];
        let mut file = [&start[..], sides.as_flattened(), &one_component[..]].concat();
        for ((marker, from_marker), (_, from_next)) in markers(self.file).zip(markers(self.file).skip(1)) {
            // Up to the next marker, so a scan includes its compressed data.
            let segment = &from_marker[..from_marker.len() - from_next.len()];
            if TABLES.contains(&marker) {
                file.extend(segment);
            } else if marker == START_OF_SCAN && segment.get(SCAN_COUNT_AT..SCAN_COUNT_AT + 2) == Some(&[1, id]) {
                return Some([&file, segment, &END_OF_IMAGE].concat());
            }
        }
        None
    }
}

fn ycbcr_to_rgb(pixel: [u8; 3]) -> [u8; 3] {
    let [luma, blue, red] = pixel.map(f32::from);
    let blue = blue - 128.0;
    let red = red - 128.0;
    [1.402 * red, -0.34414 * blue - 0.71414 * red, 1.772 * blue].map(|chroma| (luma + chroma + 0.5) as u8)
}
