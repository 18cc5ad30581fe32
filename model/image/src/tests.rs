//! Tests against the files of `model/scripts/make_image_references.py`.

#[path = "../../tests/support/allocator.rs"]
mod allocator;

use std::{
    fs,
    path::{Path, PathBuf},
};

use self::allocator::thread_peak;
use crate::{
    file::{Image, ImageError, test_png},
    pixels::{Pixels, Size},
    resize::Filter,
};

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(name)
}

fn files(folder: &str) -> Vec<(String, Vec<u8>)> {
    let read = |entry: fs::DirEntry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap());
    fs::read_dir(path(folder)).unwrap().map(|entry| read(entry.unwrap())).collect()
}

fn decode(file: Vec<u8>) -> Result<Pixels, ImageError> {
    Image::new(file)?.decode()
}

/// A file with `bytes` written at `offset` from the first `tag`.
fn patched(name: &str, tag: &[u8], offset: usize, bytes: &[u8]) -> Vec<u8> {
    let mut file = fs::read(path("files").join(name)).unwrap();
    let at = file.windows(tag.len()).position(|window| window == tag).unwrap() + offset;
    file[at..at + bytes.len()].copy_from_slice(bytes);
    file
}

#[test]
fn every_encoding_is_decoded_as_pillow_shows_it() {
    for (name, file) in files("files") {
        let expected = decode(fs::read(path(&format!("decoded/{name}.png"))).unwrap()).unwrap();
        let image = Image::new(file).unwrap();
        let found = image.decode().unwrap();
        assert_eq!((image.size(), found.size), (expected.size, expected.size), "{name}");
        let error = found.rgb.iter().zip(&expected.rgb).map(|(a, b)| a.abs_diff(*b)).max().unwrap();
        // JPEG leaves rounding to the decoder.
        assert!(error <= if name.ends_with(".jpg") { 2 } else { 0 }, "{name} is off by {error}");
    }
}

#[test]
fn a_jpeg_file_may_leave_out_any_of_the_standard_huffman_tables() {
    for (name, tables) in [("rotated.jpg", 4), ("grey.jpg", 2)] {
        let mut file = fs::read(path("files").join(name)).unwrap();
        let whole = decode(file.clone()).unwrap();
        for _ in 0..tables {
            let at = file.windows(2).position(|marker| marker == b"\xFF\xC4").unwrap();
            let length = usize::from(u16::from_be_bytes([file[at + 2], file[at + 3]]));
            file.drain(at..at + 2 + length);
            assert!(decode(file.clone()).unwrap() == whole, "{name}");
        }
    }
}

#[test]
fn resizing_gives_the_bytes_of_torchvision() {
    let noise = decode(fs::read(path("noise.png")).unwrap()).unwrap();
    for (name, file) in files("resized") {
        let filters = [Filter::Bilinear, Filter::Bicubic, Filter::Lanczos];
        let filter = filters.into_iter().find(|filter| name.starts_with(&format!("{filter:?}"))).unwrap();
        let expected = decode(file).unwrap();
        assert!(noise.clone().resized(expected.size, filter) == expected, "{name}");
    }
}

#[test]
fn extreme_scales_keep_a_plain_colour() {
    let plain = |(width, height)| Pixels { size: Size { width, height }, rgb: [255, 0, 77].repeat(width * height) };
    for (from, to) in [((1, 1), (64, 48)), ((65_535, 1), (32, 32)), ((1, 65_535), (2, 24))] {
        assert!(plain(from).resized(plain(to).size, Filter::Lanczos) == plain(to), "{from:?}");
    }
}

#[test]
fn too_many_pixels_are_refused_from_the_header() {
    for (file, width, height) in [
        (patched("alpha.png", b"IHDR", 4, &[0, 0, 32, 1, 0, 0, 32, 0]), 8193, 8192),
        (patched("alpha.png", b"IHDR", 4, &[0, 1, 0, 0]), 65_536, 13),
        (patched("grey.jpg", b"\xFF\xC0", 5, &[255; 4]), 65_535, 65_535),
        (patched("colour.bmp", b"BM", 18, &[255, 63, 0, 0, 255, 63, 0, 0]), 16_383, 16_383),
        (patched("animated.gif", b"GIF", 6, &[255; 4]), 65_535, 65_535),
        (patched("animated.webp", b"VP8X", 12, &[255, 63, 0, 255, 63, 0]), 16_384, 16_384),
    ] {
        let (result, peak) = thread_peak(|| Image::new(file));
        assert_eq!(result, Err(ImageError::TooLarge { width, height }));
        assert!(peak < 1 << 20, "{peak}");
    }
    assert!(Image::new(patched("grey.jpg", b"\xFF\xC0", 5, &[32, 0, 32, 0])).is_ok());
}

#[test]
fn false_sizes_inside_a_small_image_are_not_allocated() {
    for file in [
        patched("rotated-alpha.webp", b"EXIF", 4, &[0, 0, 0, 16]),
        patched("rotated-alpha.webp", b"VP8 ", 14, &[255, 63, 255, 63]),
        patched("colour.bmp", b"BM", 18, &[0, 32, 0, 0, 0, 32, 0, 0]),
        patched("palette.bmp", b"BM", 46, &[255; 4]),
        patched("animated.webp", b"VP8 ", 14, &[255, 63, 255, 63]),
        patched("animated.gif", b",\0\0\0\0", 5, &[0, 32, 0, 32]),
    ] {
        let (result, peak) = thread_peak(|| decode(file));
        assert!(matches!(result, Err(ImageError::Damaged(_))) && peak < 1 << 20, "{result:?} after {peak} bytes");
    }
}

#[test]
fn a_truncated_file_never_gives_other_pixels_and_trailing_bytes_are_ignored() {
    for (name, file) in files("files") {
        let whole = decode(file.clone()).unwrap();
        for length in 0..file.len() {
            assert!(decode(file[..length].to_vec()).ok().is_none_or(|cut| cut == whole), "{length} bytes of {name}");
        }
        assert!(name.ends_with(".gif") || Image::new(file[..file.len() - 20].to_vec()).is_err(), "{name}");
        assert_eq!(decode([&file[..], b"a video follows"].concat()), Ok(whole), "{name}");
    }
}

#[test]
fn other_formats_are_refused() {
    for file in [&b""[..], b"<svg></svg>", b"II*\0\0\0\0\0", b"\0\0\0\x18ftypheic"] {
        assert_eq!(Image::new(file.to_vec()), Err(ImageError::Format));
    }
}

#[test]
fn jpeg_files_that_the_decoder_would_misread_are_refused() {
    let finer_chroma = patched("rotated.jpg", b"\xFF\xC0", 11, &[0x11, 0, 2, 0x22]);
    let luma_scan = patched("rotated.jpg", b"\xFF\xDA", 2, &[0, 8, 1, 1, 0, 0, 63, 0]);
    for file in [finer_chroma, luma_scan] {
        assert!(Image::new(file).unwrap_err().to_string().contains("subsampling"));
    }
}

#[test]
fn a_reduced_image_fits_512_pixels_and_has_its_own_hash() {
    let image = |width, height| Image::new(test_png(width, height, 0)).unwrap();
    assert_eq!(image(512, 3).reduced(), image(512, 3));
    for (full, [width, height]) in [(image(1024, 31), [512, 16]), (image(1, 2000), [1, 512])] {
        let (reduced, size) = (full.clone().reduced(), Size { width, height });
        assert_eq!(reduced.size(), size);
        assert_eq!(reduced.decode().unwrap(), full.decode().unwrap().resized(size, Filter::Bicubic));
        assert_ne!(reduced.hash(), full.hash());
        assert_eq!(reduced.clone().reduced(), reduced);
    }
}

#[test]
fn the_memory_estimate_covers_decoding() {
    for file in [
        patched("rotated.jpg", b"\xFF\xC0", 5, &[5, 0, 5, 0]),
        patched("progressive.jpg", b"\xFF\xC2", 5, &[5, 0, 5, 0]),
        patched("scans.jpg", b"\xFF\xC0", 5, &[5, 0, 5, 0]),
        patched("animated.gif", b"GIF", 6, &[0, 5, 0, 4]),
    ] {
        let image = Image::new(file).unwrap();
        let (_, peak) = thread_peak(|| image.decode().unwrap());
        assert!(peak <= image.decode_bytes(), "{image:?} takes {peak} of {} bytes", image.decode_bytes());
    }
}

#[test]
fn a_verdict_comes_from_decoding_or_from_a_report_of_damage() {
    let damaged = |byte| Image::new(patched("alpha.png", b"IDAT", 8, &[byte; 8])).unwrap();
    damaged(1).record_failure("the work was cancelled");
    assert_eq!(damaged(1).verdict(), None);
    damaged(1).record_failure(&damaged(1).decode().unwrap_err().to_string());
    damaged(2).verify();
    for image in [1, 2].map(damaged) {
        assert_eq!(image.verdict(), Some(Err(image.decode().unwrap_err())));
    }
}
