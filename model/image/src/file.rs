//! An image file whose header has been checked, and its decoding.

use std::{fmt, io::Cursor, panic, sync::Arc};

use image::{ColorType, ImageDecoder, ImageEncoder, ImageFormat, Limits, codecs, metadata::Orientation};

use crate::{
    container,
    jpeg::{self, Jpeg},
    pixels::{Pixels, Size},
    resize::Filter,
};

/// Most pixels accepted. It admits the photos of 64-megapixel cameras.
pub const PIXELS_MAX: u64 = 1 << 26;
/// Longest side accepted, which is JPEG's and GIF's own limit. It bounds row buffers and filter tables.
const SIDE_MAX: u32 = 65_535;
/// Longest side of a [reduced](Image::reduced) image, as in OpenAI's `detail: low`.
const REDUCED_SIDE_MAX: usize = 512;
/// The allowance for row buffers and filter tables, for each pixel of the width and of the height.
const BYTES_PER_SIDE_PIXEL: u64 = 512;

/// Why a file is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    #[error("the image is not a PNG, JPEG, WebP, GIF or BMP file")]
    Format,
    #[error(
        "the image has {width} x {height} pixels, and the limit is {PIXELS_MAX} in total and {SIDE_MAX} on a side; \
         scale it down"
    )]
    TooLarge { width: u32, height: u32 },
    #[error("the image cannot be decoded: {0}")]
    Damaged(String),
}

fn damaged(why: impl ToString) -> ImageError {
    ImageError::Damaged(why.to_string().trim().to_owned())
}

/// A PNG, JPEG, WebP, GIF or BMP file of 1 to [`PIXELS_MAX`] pixels. Clones share the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Image {
    hash: [u8; 32],
    format: ImageFormat,
    orientation: Orientation,
    /// Upright, before any reduction.
    size: Size,
    is_reduced: bool,
    decode_bytes: u64,
    bytes: Arc<Vec<u8>>,
}

impl fmt::Debug for Image {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Image({}, {} x {})", self.media_type(), self.size.width, self.size.height)
    }
}

impl Image {
    /// Detects the format from the content and checks the header, without decoding any pixels.
    pub fn new(bytes: Vec<u8>) -> Result<Self, ImageError> {
        let format = image::guess_format(&bytes).map_err(|_| ImageError::Format)?;
        guarded(move || {
            let mut decoder = open(&bytes, format)?;
            let (width, height) = decoder.dimensions();
            let sample_bytes = decoder.total_bytes();
            let exif = decoder.exif_metadata().ok().flatten().unwrap_or_default();
            drop(decoder);
            // Some writers of WebP and PNG keep the prefix that EXIF has in a JPEG.
            let orientation = Orientation::from_exif_chunk(exif.strip_prefix(b"Exif\0\0").unwrap_or(&exif));
            let orientation = orientation.unwrap_or(Orientation::NoTransforms);
            let size = Size { width: width as usize, height: height as usize }.oriented(orientation);
            let pixels = size.pixels() as u64;
            let rgb_bytes = 3 * pixels;
            // An RGB copy takes the place of the decoder's buffers afterwards.
            let buffer_bytes = decoder_buffer_bytes(&bytes, format, pixels)?.max(rgb_bytes);
            let side_bytes = BYTES_PER_SIDE_PIXEL * u64::from(width + height);
            let decode_bytes = sample_bytes.max(rgb_bytes) + buffer_bytes + side_bytes + metadata_bytes_max(&bytes);
            let hash = blake3::hash(&bytes).into();
            Ok(Self { hash, format, orientation, size, is_reduced: false, decode_bytes, bytes: bytes.into() })
        })
    }

    /// This image scaled down to fit 512 x 512 pixels, unless it fits already. The file stays as it is.
    #[must_use]
    pub fn reduced(self) -> Self {
        if self.size().longest_side() <= REDUCED_SIDE_MAX {
            return self;
        }
        Self { hash: blake3::keyed_hash(&self.hash, b"reduced").into(), is_reduced: true, ..self }
    }

    /// Whether it is smaller than the image in its [file](Self::bytes).
    pub fn is_reduced(&self) -> bool {
        self.is_reduced
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Identifies the pixels: BLAKE3 of the file, hashed again if the image is reduced.
    pub fn hash(&self) -> [u8; 32] {
        self.hash
    }

    /// The size after EXIF rotation and reduction.
    pub fn size(&self) -> Size {
        if self.is_reduced { self.size.with_longest_side(REDUCED_SIDE_MAX) } else { self.size }
    }

    pub fn media_type(&self) -> &'static str {
        self.format.to_mime_type()
    }

    /// Peak memory of decoding the image and scaling it down, without the scaled copy.
    pub fn decode_bytes(&self) -> u64 {
        self.decode_bytes
    }

    /// The upright pixels on a white background. An animation gives its first frame.
    pub fn decode(&self) -> Result<Pixels, ImageError> {
        let (samples, color) = self.samples()?;
        Ok(Pixels::from_samples(samples, color, self.orientation, self.size).resized(self.size(), Filter::Bicubic))
    }

    pub(crate) fn samples(&self) -> Result<(Vec<u8>, ColorType), ImageError> {
        guarded(|| {
            if self.format == ImageFormat::Jpeg
                && let Some(jpeg) = Jpeg::new(&self.bytes).filter(Jpeg::is_misread)
            {
                let decode = |file| Self::new(file).ok()?.decode().ok();
                // Applying the orientation again gives the size before rotation.
                let stored_size = self.size.oriented(self.orientation);
                let samples = jpeg.decode_scans(stored_size, decode);
                let samples = samples.ok_or_else(|| damaged("a scan of the JPEG file is malformed"))?;
                return Ok((samples, ColorType::Rgb8));
            }
            let decoder = open(&self.bytes, self.format)?;
            let color = decoder.color_type();
            let mut samples = vec![0; decoder.total_bytes() as usize];
            decoder.read_image_boxed(&mut samples).map_err(damaged)?;
            Ok((samples, color))
        })
    }
}

/// Turns a decoder's panic into an error.
fn guarded<T>(run: impl FnOnce() -> Result<T, ImageError> + panic::UnwindSafe) -> Result<T, ImageError> {
    panic::catch_unwind(run).unwrap_or_else(|_| Err(damaged("the file is malformed")))
}

/// The size of the decoder's own buffers for an image of `pixels` pixels.
fn decoder_buffer_bytes(file: &[u8], format: ImageFormat, pixels: u64) -> Result<u64, ImageError> {
    Ok(match format {
        ImageFormat::Jpeg => {
            let jpeg = Jpeg::new(file).ok_or_else(|| damaged("the JPEG file is truncated"))?;
            let unsupported = "this JPEG file's subsampling is unsupported; save it again, or as PNG";
            jpeg.buffer_bytes().ok_or_else(|| damaged(unsupported))? * pixels
        }
        // A lossy partition is allocated at its stated size, which has 24 bits.
        ImageFormat::WebP => 9 * pixels + (1 << 24),
        ImageFormat::Gif => 5 * pixels,
        _ => 0,
    })
}

/// The allowance for a decoder's tables, its copies of the file, and decompressed metadata.
fn metadata_bytes_max(file: &[u8]) -> u64 {
    3 * file.len() as u64 + (2 << 20)
}

fn open(file: &[u8], format: ImageFormat) -> Result<Box<dyn ImageDecoder + '_>, ImageError> {
    let limits = |frame_bytes: u64| {
        let mut limits = Limits::no_limits();
        limits.max_alloc = Some(metadata_bytes_max(file) + frame_bytes);
        limits
    };
    let mut decoder: Box<dyn ImageDecoder> = match format {
        ImageFormat::Png => {
            if let Some((width, height)) = container::png_size(file) {
                check_size(width, height)?;
            }
            if !container::is_whole_png(file) {
                return Err(damaged("the PNG file is truncated"));
            }
            Box::new(codecs::png::PngDecoder::with_limits(Cursor::new(file), limits(0)).map_err(damaged)?)
        }
        ImageFormat::Jpeg => {
            let file = jpeg::with_default_tables(file);
            Box::new(codecs::jpeg::JpegDecoder::new(Cursor::new(file)).map_err(damaged)?)
        }
        ImageFormat::Bmp => {
            let decoder = codecs::bmp::BmpDecoder::new(Cursor::new(file)).map_err(damaged)?;
            let (width, height) = decoder.dimensions();
            check_size(width, height)?;
            if container::bmp_length(file, width, height).is_none_or(|length| length > file.len() as u64) {
                return Err(damaged("the BMP file is truncated"));
            }
            Box::new(decoder)
        }
        ImageFormat::Gif => Box::new(codecs::gif::GifDecoder::new(Cursor::new(file)).map_err(damaged)?),
        ImageFormat::WebP => {
            let file = container::checked_webp(file);
            let file = file.ok_or_else(|| damaged("the WebP file is truncated, or its sizes disagree"))?;
            Box::new(codecs::webp::WebPDecoder::new(Cursor::new(file)).map_err(damaged)?)
        }
        _ => return Err(ImageError::Format),
    };
    let (width, height) = decoder.dimensions();
    check_size(width, height)?;
    // Limit allocations to one frame of the image's size, because a GIF's frame may claim to be larger.
    let frame_bytes = decoder.total_bytes();
    decoder.set_limits(limits(frame_bytes)).map_err(damaged)?;
    Ok(decoder)
}

fn check_size(width: u32, height: u32) -> Result<(), ImageError> {
    match u64::from(width) * u64::from(height) {
        0 => Err(damaged("it has no pixels")),
        pixels if pixels > PIXELS_MAX || width.max(height) > SIDE_MAX => Err(ImageError::TooLarge { width, height }),
        _ => Ok(()),
    }
}

/// A PNG whose pattern depends on `seed`, for tests.
pub fn test_png(width: u32, height: u32, seed: u8) -> Vec<u8> {
    let pixel = |at| [at % width * 3, at / width * 5, at].map(|value| value as u8 ^ seed.wrapping_mul(101));
    let rgb: Vec<u8> = (0..width * height).flat_map(pixel).collect();
    let mut file = Vec::new();
    let written = codecs::png::PngEncoder::new(&mut file).write_image(&rgb, width, height, ColorType::Rgb8.into());
    written.expect("a test asks for a valid size");
    file
}
