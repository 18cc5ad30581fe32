//! Checks of a file's structure that the decoders lack.

/// The width and height in a PNG's first chunk. The decoder reserves a row before it reports them.
pub(crate) fn png_size(file: &[u8]) -> Option<(u32, u32)> {
    let [tag, width, height] = file.get(12..24)?.as_chunks::<4>().0 else { return None };
    (tag == b"IHDR").then_some((u32::from_be_bytes(*width), u32::from_be_bytes(*height)))
}

/// Whether a PNG's chunks lead to its final one.
pub(crate) fn is_whole_png(file: &[u8]) -> bool {
    let mut chunks = std::iter::successors(file.get(8..), |chunk| {
        chunk.get(12..)?.get(u32::from_be_bytes(*chunk.first_chunk()?) as usize..)
    });
    chunks.any(|chunk| chunk.starts_with(b"\0\0\0\0IEND"))
}

/// The bytes per pixel that a JPEG's coefficients take between scans. Fails where the decoder would return wrong pixels
/// without an error: for a truncated file, and for two rare arrangements of subsampled components.
pub(crate) fn jpeg_coefficient_bytes(file: &[u8]) -> Result<u64, &'static str> {
    let (components, is_progressive, scanned) = jpeg_frame(file).ok_or("the JPEG file is truncated")?;
    let is_split = !is_progressive && scanned < components.len();
    let is_misread = |&[_, sampling, _]: &[u8; 3]| {
        let luma = components[0][1];
        sampling >> 4 > luma >> 4 || sampling & 15 > luma & 15 || (is_split && sampling != 0x11)
    };
    if components.iter().any(is_misread) {
        return Err("this JPEG file's subsampling is unsupported; save it again, or as PNG");
    }
    Ok(if is_progressive || is_split { 2 * components.len() as u64 } else { 0 })
}

/// A complete JPEG's components, whether it is progressive, and the number of components in its first scan.
fn jpeg_frame(file: &[u8]) -> Option<(&[[u8; 3]], bool, usize)> {
    const PROGRESSIVE_FRAME: u8 = 0xC2;
    const START_OF_SCAN: u8 = 0xDA;
    const END_OF_IMAGE: [u8; 2] = [0xFF, 0xD9];
    let (mut rest, mut components, mut is_progressive) = (file.get(2..)?, None, false);
    loop {
        let at = rest.windows(2).position(|pair| pair[0] == 0xFF && !matches!(pair[1], 0 | 0xFF))?;
        let (marker, segment) = (rest[at + 1], &rest[at + 2..]);
        rest = segment.get(usize::from(u16::from_be_bytes(*segment.first_chunk()?))..)?;
        if (0xC0..=PROGRESSIVE_FRAME).contains(&marker) {
            components = segment.get(8..8 + 3 * usize::from(*segment.get(7)?));
            is_progressive = marker == PROGRESSIVE_FRAME;
        } else if marker == START_OF_SCAN {
            rest.windows(2).rfind(|pair| *pair == END_OF_IMAGE)?;
            return Some((components?.as_chunks().0, is_progressive, usize::from(*segment.get(2)?)));
        }
    }
}

/// A WebP file without trailing bytes. `None` if a chunk overruns its parent, or a lossy bitstream has another size
/// than its frame: the decoder allocates for both before it checks them.
pub(crate) fn checked_webp(file: &[u8]) -> Option<&[u8]> {
    let file = file.get(..little_endian(file.get(4..8)?).checked_add(8)?)?;
    check_chunks(file.get(12..)?, None).map(|()| file)
}

/// `frame` is the size of the animation frame that holds the chunks.
fn check_chunks(mut chunks: &[u8], frame: Option<[usize; 2]>) -> Option<()> {
    let sides = |bytes: &[u8]| [little_endian(&bytes[..3]) + 1, little_endian(&bytes[3..]) + 1];
    let (mut size, mut follows_alpha) = (frame, false);
    while let Some((head, rest)) = chunks.split_first_chunk::<8>() {
        let (tag, body) = (&head[..4], rest.get(..little_endian(&head[4..]))?);
        if tag == b"VP8 " || follows_alpha {
            let found = [body.get(6..8)?, body.get(8..10)?].map(|side| little_endian(side) & 0x3FFF);
            (*size.get_or_insert(found) == found).then_some(())?;
        } else if tag == b"VP8X" {
            size.get_or_insert(sides(body.get(4..10)?));
        } else if tag == b"ANMF" && frame.is_none() {
            let (inner, canvas) = (sides(body.get(6..12)?), size?);
            (inner[0] <= canvas[0] && inner[1] <= canvas[1]).then_some(())?;
            check_chunks(body.get(16..)?, Some(inner))?;
        }
        follows_alpha = frame.is_some() && tag == b"ALPH";
        chunks = rest.get(body.len().next_multiple_of(2)..).unwrap_or_default();
    }
    (!follows_alpha).then_some(())
}

fn little_endian(bytes: &[u8]) -> usize {
    bytes.iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte))
}
