//! The vector operations that packed kernels are written in. Each 32-bit lane belongs to one row of the matrix.

use crate::cpu::activations::Values;
pub(super) use crate::cpu::stripe::Rows;

/// A vector of 32-bit lanes, which an operation reads as integers, bytes or floats.
///
/// # Safety
/// Call the methods only from a function that enables the instruction set. Pointers need no alignment.
pub(super) trait Vector: Copy {
    const LANES: usize;

    /// Transposes 16 bytes of each of `LANES` rows: vector `k` has word `k` of every row.
    unsafe fn words(rows: Rows) -> [Self; 4];
    /// Like [`Self::words`], for 32 bytes of each row.
    #[inline(always)]
    unsafe fn eight_words(rows: Rows) -> [Self; 8] {
        // SAFETY: guaranteed by the caller.
        let [a, b, c, d] = unsafe { Self::words(rows) };
        // SAFETY: as above.
        let [e, f, g, h] = unsafe { Self::words(rows.at(16)) };
        [a, b, c, d, e, f, g, h]
    }
    /// Per-lane table lookup. Reads each lane as an array of `I`, and uses its element `field` as the index, which must
    /// be in bounds.
    #[inline(always)]
    unsafe fn gather<I: Copy + Into<usize>>(&self, field: usize, table: &[u32]) -> Self {
        let mut entries = *self;
        for lane in 0..Self::LANES {
            // SAFETY: a vector is `LANES` words, and the caller guarantees valid indices. The read is volatile because
            // a load is cheaper than extracting the index from a register.
            unsafe {
                let index = (&raw const *self).cast::<u32>().add(lane).cast::<I>().add(field).read_volatile();
                (&raw mut entries).cast::<u32>().add(lane).write(*table.as_ptr().add(index.into()));
            }
        }
        entries
    }
    /// [`Self::gather`] by byte `field`, from a table whose bytes are all below 16.
    #[inline(always)]
    unsafe fn gather_nibbles(&self, field: usize, table: &[u32; 256]) -> Self {
        // SAFETY: guaranteed by the caller; any byte is in bounds.
        unsafe { self.gather::<u8>(field, table) }
    }
    unsafe fn splat(value: u32) -> Self;
    /// Broadcasts `bytes` to every 128-bit block.
    unsafe fn repeat(bytes: [u8; 16]) -> Self;
    /// Byte shuffle within each 128-bit block, like `pshufb`. An index is below 16, or 255 to give zero.
    unsafe fn shuffle(self, indices: Self) -> Self;
    unsafe fn min_bytes(self, other: Self) -> Self;
    unsafe fn and(self, other: Self) -> Self;
    unsafe fn or(self, other: Self) -> Self;
    unsafe fn xor(self, other: Self) -> Self;
    unsafe fn shl(self, bits: u32) -> Self;
    unsafe fn shr(self, bits: u32) -> Self;
    unsafe fn shr_signed(self, bits: u32) -> Self;
    unsafe fn add(self, other: Self) -> Self;
    unsafe fn max(self, other: Self) -> Self;
    /// The dot product of each lane's two signed 16-bit halves.
    unsafe fn dot_pairs(self, other: Self) -> Self;
    /// Converts signed integers to f32.
    unsafe fn float(self) -> Self;
    /// Converts the f16 in the low half of each lane to f32.
    unsafe fn widen_f16(self) -> Self;
    /// The f32 product.
    unsafe fn times(self, other: Self) -> Self;
    /// `self + a * b` in f32, rounded once.
    unsafe fn add_product(self, a: Self, b: Self) -> Self;
}

/// Implements methods of [`Vector`] that are one expression each.
macro_rules! methods {
    ($(fn $name:ident($($arguments:tt)*) = $body:expr;)*) => {$(
        #[inline(always)]
        unsafe fn $name($($arguments)*) -> Self {
            // SAFETY: the caller enables the instruction set, and guarantees that the memory is readable.
            unsafe { $body }
        }
    )*};
}

/// Evaluates `$body` for each index. The compiler would not unroll loops of this size.
macro_rules! each {
    ($name:ident in $($index:literal)* => $body:expr) => {
        [$({ let $name: usize = $index; $body }),*]
    };
}

pub(super) use {each, methods};

/// A four-way byte dot product, like `vpdpbusd`: each lane accumulates four unsigned levels times four signed values.
///
/// # Safety
/// As [`Vector`].
pub(super) trait Dot {
    type Vector: Vector;

    /// Whether [`Self::add`] keeps two 16-bit sums in a lane, which [`Vector::dot_pairs`] must combine before they
    /// overflow.
    const NARROW: bool = false;
    /// Whether levels are read as signed bytes.
    const SIGNED: bool = false;

    /// Loads columns `4 * quad..` of a group for [`Self::add`].
    unsafe fn values(group: &Values, quad: usize) -> Self::Vector;

    unsafe fn add(sums: Self::Vector, levels: Self::Vector, values: Self::Vector, quad: usize) -> Self::Vector;
}
