//! A float tensor with the few burn operations that the decoder needs.
//!
//! Each method calls the backend's float operation, which `Autodiff` differentiates. `burn::tensor::Tensor` would call
//! the same one after checking at run time for quantized operands, and that check compiles burn's quantization kernels
//! for every backend.

use std::ops::{Add, Div, Mul, Range, Sub};

use burn::tensor::{
    Shape, Slice, Tensor, TensorData, TensorMetadata, TensorPrimitive,
    backend::Backend,
    ops::{FloatTensor, IntTensor},
};

/// An f32 tensor of any rank. Binary operators broadcast dimensions of size 1. Cloning copies no values.
#[derive(Clone, Debug)]
pub struct Array<B: Backend>(pub FloatTensor<B>);

/// Indices for selecting rows of `width` values.
///
/// burn's GPU kernel also reads the index buffer at every column number, and discards the result. The indices are
/// therefore a prefix of a buffer with at least `width` entries. CubeCL slices without copying when the padding is a
/// multiple of 512 bytes.
pub(crate) fn indices<B: Backend>(
    rows: impl IntoIterator<Item = usize>,
    width: usize,
    device: &B::Device,
) -> IntTensor<B> {
    let mut values: Vec<i32> = rows.into_iter().map(|row| row.try_into().expect("an index of 31 bits")).collect();
    let count = values.len();
    let padding = width.saturating_sub(count).next_multiple_of(512 / size_of::<i32>());
    values.resize(count + padding, 0);
    let shape = Shape::from([values.len()]);
    let slices = along(&shape, 0, 0..count);
    B::int_slice(B::int_from_data(TensorData::new(values, shape), device), &slices)
}

/// The slices that take `range` along `dim` of a tensor of this shape.
pub(crate) fn along(shape: &Shape, dim: usize, range: Range<usize>) -> Vec<Slice> {
    let mut ranges: Vec<_> = shape.iter().map(|&size| 0..size).collect();
    ranges[dim] = range;
    ranges.into_iter().map(|range| Slice::new(range.start as isize, Some(range.end as isize), 1)).collect()
}

impl<B: Backend> Array<B> {
    pub fn new<const D: usize>(values: Vec<f32>, shape: [usize; D], device: &B::Device) -> Self {
        // Uploaded flat, because CUDA pads the rows of other shapes.
        let count = values.len();
        Self(B::float_from_data(TensorData::new(values, [count]), device)).reshape(shape)
    }

    /// `values` as `[1, values.len()]`.
    pub fn row(values: Vec<f32>, device: &B::Device) -> Self {
        let width = values.len();
        Self::new(values, [1, width], device)
    }

    /// Concatenates at least one array along `dim`.
    pub fn cat(mut parts: Vec<Self>, dim: usize) -> Self {
        if parts.len() == 1 {
            return parts.remove(0);
        }
        Self(B::float_cat(parts.into_iter().map(|part| part.0).collect(), dim))
    }

    pub fn dims<const D: usize>(&self) -> [usize; D] {
        self.0.shape().dims()
    }

    pub fn device(&self) -> B::Device {
        B::float_device(&self.0)
    }

    pub fn reshape<const D: usize>(self, shape: [usize; D]) -> Self {
        Self(B::float_reshape(self.0, shape.into()))
    }

    /// Reshapes to `[n, width]`.
    pub fn rows_of(self, width: usize) -> Self {
        let count = self.0.shape().num_elements();
        self.reshape([count / width, width])
    }

    /// A view with two dimensions exchanged.
    pub fn swap(self, first: usize, second: usize) -> Self {
        Self(B::float_swap_dims(self.0, first, second))
    }

    /// The transpose of a matrix, stored row by row.
    pub(crate) fn transposed(self) -> Self {
        let [rows, cols] = self.dims();
        if rows == 1 || cols == 1 {
            self.reshape([cols, rows])
        } else {
            // A swap is only a view. Flattening it copies the values into their new order.
            self.swap(0, 1).reshape([rows * cols]).reshape([cols, rows])
        }
    }

    /// Transposes each run of `rows * cols` values as a matrix of that shape. The result is `[n * cols, rows]`.
    pub(crate) fn transpose_each(self, rows: usize, cols: usize) -> Self {
        let count = self.0.shape().num_elements();
        self.reshape([count / (rows * cols), rows, cols]).swap(1, 2).reshape([count]).rows_of(rows)
    }

    /// Reorders a matrix whose rows are `[outer, inner]` to `[inner, outer]`. Flex does this faster than a swap in
    /// three dimensions.
    pub(crate) fn regroup(self, outer: usize, inner: usize) -> Self {
        if outer == 1 || inner == 1 {
            return self;
        }
        self.rows((0..outer * inner).map(|row| row % outer * inner + row / outer))
    }

    pub fn slice(self, dim: usize, range: Range<usize>) -> Self {
        let shape = self.0.shape();
        if range.len() == shape[dim] { self } else { Self(B::float_slice(self.0, &along(&shape, dim, range))) }
    }

    /// Gathers rows of a matrix.
    pub fn rows(self, rows: impl IntoIterator<Item = usize>) -> Self {
        let indices = indices::<B>(rows, self.dims::<2>()[1], &self.device());
        self.select(indices)
    }

    /// Like [`rows`](Self::rows). Unless the matrix has one column, `indices` must be padded by the function `indices`.
    pub fn select(self, indices: IntTensor<B>) -> Self {
        Self(B::float_select(self.0, 0, indices))
    }

    /// The sum of each row of a matrix, `[n, 1]`.
    pub fn row_sums(self) -> Self {
        Self(B::float_sum_dim(self.0, 1))
    }

    /// The maximum of each row of a matrix, `[n, 1]`.
    pub(crate) fn row_maxima(self) -> Self {
        Self(B::float_max_dim(self.0, 1))
    }

    pub fn clamp(self, min: f32, max: f32) -> Self {
        Self(B::float_clamp(self.0, min.into(), max.into()))
    }

    pub fn abs(self) -> Self {
        Self(B::float_abs(self.0))
    }

    /// -1, 0 or 1.
    pub(crate) fn sign(self) -> Self {
        Self(B::float_sign(self.0))
    }

    pub fn exp(self) -> Self {
        Self(B::float_exp(self.0))
    }

    /// `ln(1 + x)`
    pub fn ln_1p(self) -> Self {
        Self(B::float_log1p(self.0))
    }

    pub fn tanh(self) -> Self {
        Self(B::float_tanh(self.0))
    }

    pub fn sqrt(self) -> Self {
        Self(B::float_sqrt(self.0))
    }

    /// Ties go to the even number.
    pub fn round(self) -> Self {
        Self(B::float_round(self.0))
    }

    pub(crate) fn sigmoid(self) -> Self {
        Self(B::sigmoid(self.0))
    }
}

macro_rules! operator {
    ($trait:ident, $method:ident, $operation:ident) => {
        impl<B: Backend> $trait for Array<B> {
            type Output = Self;

            fn $method(self, other: Self) -> Self {
                Self(B::$operation(self.0, other.0))
            }
        }
    };
}

operator!(Add, add, float_add);
operator!(Sub, sub, float_sub);
operator!(Mul, mul, float_mul);
operator!(Div, div, float_div);

impl<B: Backend> Add<f32> for Array<B> {
    type Output = Self;

    fn add(self, term: f32) -> Self {
        Self(B::float_add_scalar(self.0, term.into()))
    }
}

impl<B: Backend> Mul<f32> for Array<B> {
    type Output = Self;

    fn mul(self, factor: f32) -> Self {
        if factor == 1.0 { self } else { Self(B::float_mul_scalar(self.0, factor.into())) }
    }
}

impl<B: Backend> Div<f32> for Array<B> {
    type Output = Self;

    fn div(self, divisor: f32) -> Self {
        if divisor == 1.0 { self } else { Self(B::float_div_scalar(self.0, divisor.into())) }
    }
}

impl<B: Backend> From<Tensor<B, 2>> for Array<B> {
    fn from(tensor: Tensor<B, 2>) -> Self {
        match tensor.into_primitive() {
            TensorPrimitive::Float(primitive) => Self(primitive),
            TensorPrimitive::QFloat(_) => panic!("the decoder takes float tensors; dequantize this one first"),
        }
    }
}

impl<B: Backend> From<&Tensor<B, 2>> for Array<B> {
    fn from(tensor: &Tensor<B, 2>) -> Self {
        tensor.clone().into()
    }
}

impl<B: Backend> From<Array<B>> for Tensor<B, 2> {
    fn from(array: Array<B>) -> Self {
        Self::from_primitive(TensorPrimitive::Float(array.0))
    }
}
