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

/// The offset at which a BMP's pixels end. The file length in its header is not used, since writers often get it wrong.
pub(crate) fn bmp_length(file: &[u8], width: u32, height: u32) -> Option<u64> {
    let field = |at: usize, bytes: usize| file.get(at..at + bytes).map(|field| little_endian(field) as u64);
    let has_os2_header = field(14, 4)? == 12;
    let is_run_length_encoded = !has_os2_header && matches!(field(30, 4)?, 1 | 2);
    let pixel_bits = field(if has_os2_header { 24 } else { 28 }, 2)?;
    let row_bytes = (u64::from(width) * pixel_bits).div_ceil(32) * 4;
    let data_bytes = if is_run_length_encoded { field(34, 4)? } else { row_bytes * u64::from(height) };
    Some(field(10, 4)? + data_bytes)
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
    let mut size = frame;
    let mut follows_alpha = false;
    while let Some((head, rest)) = chunks.split_first_chunk::<8>() {
        let tag = &head[..4];
        let body = rest.get(..little_endian(&head[4..]))?;
        if tag == b"VP8 " || follows_alpha {
            let found = [body.get(6..8)?, body.get(8..10)?].map(|side| little_endian(side) & 0x3FFF);
            (*size.get_or_insert(found) == found).then_some(())?;
        } else if tag == b"VP8X" {
            size.get_or_insert(sides(body.get(4..10)?));
        } else if tag == b"ANMF" && frame.is_none() {
            let inner = sides(body.get(6..12)?);
            let canvas = size?;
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
