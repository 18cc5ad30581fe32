//! Checks of a file's structure that the decoders lack.

/// The width and height in a PNG's first chunk. The decoder reserves a row before it reports them.
pub(crate) fn png_size(file: &[u8]) -> Option<(u32, u32)> {
    let [tag, width, height] = file.get(12..24)?.as_chunks::<4>().0 else { return None };
    (tag == b"IHDR").then_some((u32::from_be_bytes(*width), u32::from_be_bytes(*height)))
}

/// Whether a PNG's chunks lead to its final one.
pub(crate) fn is_whole_png(file: &[u8]) -> bool {
    const SIGNATURE_BYTES: usize = 8;
    let mut chunks = std::iter::successors(file.get(SIGNATURE_BYTES..), |chunk| next_png_chunk(chunk));
    chunks.any(|chunk| chunk.starts_with(b"\0\0\0\0IEND"))
}

/// Skips the PNG chunk at the start of `chunks`. `None` if it is truncated.
fn next_png_chunk(chunks: &[u8]) -> Option<&[u8]> {
    /// A chunk's length, tag and checksum.
    const OVERHEAD_BYTES: usize = 12;
    let data_bytes = u32::from_be_bytes(*chunks.first_chunk()?) as usize;
    chunks.get(OVERHEAD_BYTES..)?.get(data_bytes..)
}

/// The offset at which a BMP's pixels end. The file length in its header is not used, since writers often get it wrong.
pub(crate) fn bmp_length(file: &[u8], width: u32, height: u32) -> Option<u64> {
    // Byte offsets of header fields.
    const PIXELS_OFFSET: usize = 10;
    const HEADER_SIZE: usize = 14;
    const OS2_PIXEL_BITS: usize = 24;
    const PIXEL_BITS: usize = 28;
    const COMPRESSION: usize = 30;
    const DATA_SIZE: usize = 34;
    let field = |at: usize, bytes: usize| file.get(at..at + bytes).map(|field| little_endian(field) as u64);
    let has_os2_header = field(HEADER_SIZE, 4)? == 12;
    let is_run_length_encoded = !has_os2_header && matches!(field(COMPRESSION, 4)?, 1 | 2);
    let pixel_bits = field(if has_os2_header { OS2_PIXEL_BITS } else { PIXEL_BITS }, 2)?;
    // Rows are padded to whole 32-bit words.
    let row_bytes = (u64::from(width) * pixel_bits).div_ceil(32) * 4;
    let data_bytes = if is_run_length_encoded { field(DATA_SIZE, 4)? } else { row_bytes * u64::from(height) };
    Some(field(PIXELS_OFFSET, 4)? + data_bytes)
}

/// A WebP file without trailing bytes. `None` if a chunk overruns its parent, or a lossy bitstream has another size
/// than its frame: the decoder allocates for both before it checks them.
pub(crate) fn checked_webp(file: &[u8]) -> Option<&[u8]> {
    // The header is `RIFF`, the number of bytes after the first eight, and `WEBP`.
    let file_bytes = little_endian(file.get(4..8)?).checked_add(8)?;
    let file = file.get(..file_bytes)?;
    check_chunks(file.get(12..)?, None)?;
    Some(file)
}

/// `None` if the chunks are invalid. `frame` is the width and height of the animation frame that holds them.
fn check_chunks(mut chunks: &[u8], frame: Option<[usize; 2]>) -> Option<()> {
    // The size of the frame or the canvas. Without either, the first bitstream sets it.
    let mut size = frame;
    // In an animation frame, the chunk after an alpha chunk must be a lossy bitstream, whatever its tag.
    let mut follows_alpha = false;
    while let Some((header, after_header)) = chunks.split_first_chunk::<8>() {
        let tag = &header[..4];
        let body = after_header.get(..little_endian(&header[4..]))?;
        if tag == b"VP8 " || follows_alpha {
            // A lossy bitstream stores each side in 14 bits.
            let bitstream_size = [body.get(6..8)?, body.get(8..10)?].map(|side| little_endian(side) & 0x3FFF);
            let expected_size = *size.get_or_insert(bitstream_size);
            if bitstream_size != expected_size {
                return None;
            }
        } else if tag == b"VP8X" {
            // The extended header, which has the size of the canvas.
            size.get_or_insert(webp_size(body.get(4..10)?));
        } else if tag == b"ANMF" && frame.is_none() {
            // An animation frame, whose own chunks follow 16 bytes of header.
            let [width, height] = webp_size(body.get(6..12)?);
            let [canvas_width, canvas_height] = size?;
            if width > canvas_width || height > canvas_height {
                return None;
            }
            check_chunks(body.get(16..)?, Some([width, height]))?;
        }
        follows_alpha = frame.is_some() && tag == b"ALPH";
        // Bodies are padded to an even length.
        chunks = after_header.get(body.len().next_multiple_of(2)..).unwrap_or_default();
    }
    if follows_alpha { None } else { Some(()) }
}

/// A width and a height, each stored minus one in three bytes.
fn webp_size(bytes: &[u8]) -> [usize; 2] {
    [little_endian(&bytes[..3]) + 1, little_endian(&bytes[3..]) + 1]
}

fn little_endian(bytes: &[u8]) -> usize {
    bytes.iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte))
}
