//! Kernel launches with low host overhead.
//!
//! A token has hundreds of launches, which the host must list faster than the device runs them. So [`launch!`] only
//! borrows its buffers and packs its [`Arguments`] on the stack. On CUDA it builds CubeCL's description of a kernel only
//! for that kernel's first launch.

use std::{
    any::TypeId,
    hash::{Hash, Hasher},
    marker::PhantomData,
};

use arrayvec::ArrayVec;
use cubecl::prelude::*;

use crate::{
    device::{
        append::{Projected, ProjectedCompilationArg},
        attention::{Pages, PagesCompilationArg, View, ViewCompilationArg},
        delta::{Rates, RatesCompilationArg},
        memory::{PARTS, Parts, PartsCompilationArg},
        new_row::{NewRow, NewRowCompilationArg},
        norm::{Norm, NormCompilationArg},
        product::{Product, ProductCompilationArg, Quad},
    },
    words::Buffer,
};

/// The width of a launch grid. Larger launches wrap into the second axis.
const CUBES_WIDE: usize = 32768;
/// The most buffers of a launch, and the most scalars of each type. A sequence counts with all its elements.
const ARGUMENTS_MAX: usize = 24;
pub(crate) const SEQUENCE_MAX: usize = 8;
const _: () = assert!(PARTS <= SEQUENCE_MAX);
const IDENTITY_BYTES_MAX: usize = 256;

/// A grid of at least `n` cubes, for a kernel that indexes them linearly.
pub(crate) fn cubes(n: usize) -> CubeCount {
    CubeCount::Static(n.clamp(1, CUBES_WIDE) as u32, n.div_ceil(CUBES_WIDE).max(1) as u32, 1)
}

/// Records the bytes that values hash to, which identify them.
#[derive(Default)]
struct Identity(ArrayVec<u8, IDENTITY_BYTES_MAX>);

impl Hasher for Identity {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0.try_extend_from_slice(bytes).expect("a kernel has few constants");
    }

    fn finish(&self) -> u64 {
        unreachable!("the bytes are compared whole")
    }
}

/// The arguments of one launch.
#[derive(Default)]
pub(crate) struct Arguments<'a> {
    identity: Identity,
    pub(crate) buffers: ArrayVec<Buffer<'a>, ARGUMENTS_MAX>,
    /// The bits of the `f32`, `i32` and `u32` scalars. CubeCL lays them out in this order.
    scalars: [ArrayVec<u32, ARGUMENTS_MAX>; 3],
}

impl Arguments<'_> {
    /// Names the kernel `K`, and the `constants` that it is compiled with.
    pub(crate) fn identify<K: 'static>(&mut self, constants: impl Hash) {
        (TypeId::of::<K>(), constants).hash(&mut self.identity);
    }

    /// Launches with equal bytes run the same compiled kernel.
    pub(crate) fn identity(&self) -> &[u8] {
        &self.identity.0
    }

    /// Appends the struct that CubeCL's kernels take after their buffers: the scalars of each type, padded to eight bytes, and
    /// then twice the length of each buffer.
    pub(crate) fn append_info(&self, info: &mut Vec<u64>) {
        let word = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
        for scalars in &self.scalars {
            info.extend(scalars.chunks(2).map(|pair| word(pair[0], pair.get(1).copied().unwrap_or(0))));
        }
        let count = self.buffers.len();
        let length = |index: usize| self.buffers[if index < count { index } else { index - count }].length as u32;
        info.extend((0..count).map(|pair| word(length(2 * pair), length(2 * pair + 1))));
    }
}

/// A run-time kernel argument.
pub(crate) trait Argument<'a> {
    /// The corresponding argument type of CubeCL's launch function.
    type Checked<R: Runtime>;
    /// The argument's compile-time parameters.
    type Compiled;

    fn pass(&self, arguments: &mut Arguments<'a>);

    fn compiled(&self) -> Self::Compiled;
}

/// For code that is type-checked, but never runs.
pub(crate) fn checked<'a, R: Runtime, A: Argument<'a>>(_: &A) -> A::Checked<R> {
    unreachable!("only the type is used")
}

impl<'a> Argument<'a> for Buffer<'a> {
    type Checked<R: Runtime> = ArrayArg<R>;
    type Compiled = ArrayCompilationArg;

    fn pass(&self, arguments: &mut Arguments<'a>) {
        arguments.buffers.push(*self);
    }

    fn compiled(&self) -> ArrayCompilationArg {
        ArrayCompilationArg { inplace: None }
    }
}

/// The arguments for a `Sequence<T>`.
pub(crate) struct Many<T, A>(ArrayVec<A, SEQUENCE_MAX>, PhantomData<T>);

impl<T, A> FromIterator<A> for Many<T, A> {
    fn from_iter<I: IntoIterator<Item = A>>(arguments: I) -> Self {
        Self(arguments.into_iter().collect(), PhantomData)
    }
}

impl<'a, T: LaunchArg, A: Argument<'a, Compiled = T::CompilationArg>> Argument<'a> for Many<T, A> {
    type Checked<R: Runtime> = SequenceArg<R, T>;
    type Compiled = SequenceCompilationArg<T>;

    fn pass(&self, arguments: &mut Arguments<'a>) {
        self.0.len().hash(&mut arguments.identity);
        self.0.iter().for_each(|argument| argument.pass(arguments));
    }

    fn compiled(&self) -> Self::Compiled {
        SequenceCompilationArg { values: self.0.iter().map(A::compiled).collect() }
    }
}

macro_rules! scalars {
    ($($scalar:ty => $index:literal),*) => {
        $(impl Argument<'_> for $scalar {
            type Checked<R: Runtime> = Self;
            type Compiled = ();

            fn pass(&self, arguments: &mut Arguments<'_>) {
                arguments.scalars[$index].push(bytemuck::cast(*self));
            }

            fn compiled(&self) {}
        })*
    };
}

scalars!(f32 => 0, i32 => 1, u32 => 2);

/// Declares the argument for each of the kernels' structs. Fields must be listed in the order of their declaration.
macro_rules! structs {
    ($($name:ident $(<$borrow:lifetime>)? for $parameter:ty as $compiled:ident { $($field:ident: $kind:ty),* $(,)? })*) => {
        $(pub(crate) struct $name $(<$borrow>)? {
            $(pub(crate) $field: $kind),*
        }

        impl<'a> Argument<'a> for $name $(<$borrow>)? {
            type Checked<R: Runtime> = <$parameter as LaunchArg>::RuntimeArg<R>;
            type Compiled = $compiled;

            fn pass(&self, arguments: &mut Arguments<'a>) {
                $(self.$field.pass(arguments);)*
            }

            fn compiled(&self) -> $compiled {
                $compiled { $($field: self.$field.compiled()),* }
            }
        })*
    };
}

structs! {
    NewRowArg<'a> for NewRow as NewRowCompilationArg {
        k: Buffer<'a>, v: Buffer<'a>, q_norm: Buffer<'a>, k_norm: Buffer<'a>, cos: Buffer<'a>, sin: Buffer<'a>,
        eps: f32, limit: f32, half: u32,
    }
    NormArg<'a> for Norm as NormCompilationArg {
        weight: Buffer<'a>, weight_rows: u32, width: u32, eps: f32, int8_at: u32,
    }
    PagesArg<'a> for Pages as PagesCompilationArg {
        spans: Buffer<'a>, kv_heads: u32, page_tokens: u32, row_words: u32,
    }
    PartsArg<'a> for Parts as PartsCompilationArg {
        words: Many<Array<u32>, Buffer<'a>>, counts: Many<u32, u32>,
    }
    ProductArg<'a> for Product as ProductCompilationArg {
        slabs: Many<Array<Quad>, Buffer<'a>>, table: Buffer<'a>, plan: Buffer<'a>, pairs: Buffer<'a>, x: Buffer<'a>,
        int8_at: u32, stage: u32, launch: u32, unit_rows: u32, stride: u32, first_row: u32,
    }
    ProjectedArg<'a> for Projected as ProjectedCompilationArg {
        values: Buffer<'a>, norm: Buffer<'a>, run: u32, heads: u32,
    }
    RatesArg<'a> for Rates as RatesCompilationArg {
        a: Buffer<'a>, b: Buffer<'a>, decay: Buffer<'a>, step_bias: Buffer<'a>,
    }
    ViewArg for View as ViewCompilationArg {
        window: u32, ratio: u32, group_rows: u32, groups_max: u32, first_part: u32,
    }
}

/// `launch!(module::kernel::Kernel, queue, cubes, threads, [arguments], [constants])` on the runtime `R`. Unsafe:
/// bounds are not checked.
macro_rules! launch {
    ($module:ident::$function:ident::$kernel:ident, $queue:expr, $cubes:expr, $threads:expr,
     [$($argument:expr),* $(,)?] $(, [$($constant:expr),* $(,)?])? $(,)?) => {
        launch!(@evaluate [$($argument,)*] [] $module::$function::$kernel, $queue, $cubes, $threads,
            [$($($constant),*)?])
    };
    // Evaluates the next argument. Macro hygiene makes each `argument` a distinct variable.
    (@evaluate [$next:expr, $($rest:expr,)*] [$($evaluated:ident)*] $($call:tt)*) => {
        // Unlike `let`, this keeps the argument's temporary buffers alive.
        match $next {
            argument => launch!(@evaluate [$($rest,)*] [$($evaluated)* argument] $($call)*),
        }
    };
    // All arguments are evaluated, so the kernel is launched.
    (@evaluate [] [$($argument:ident)*] $module:ident::$function:ident::$kernel:ident, $queue:expr, $cubes:expr,
     $threads:expr, [$($constant:expr),*]) => {{
        use $crate::launch::{Argument, Arguments, checked};
        let client = $queue.client();
        let dim = cubecl::CubeDim::new_1d($threads as u32);
        if false {
            // Never runs. It makes the compiler type-check the arguments against the kernel.
            $module::$function::launch_unchecked::<R>(
                client, $cubes, dim, $(checked::<R, _>(&$argument),)* $($constant),*
            );
        } else {
            let mut arguments = Arguments::default();
            arguments.identify::<$module::$function::$kernel<R>>((dim, $($constant),*));
            $($argument.pass(&mut arguments);)*
            $queue.launch([stringify!($module), stringify!($function)], $cubes, &arguments, || {
                let settings = cubecl::KernelSettings::default().cube_dim(dim);
                $module::$function::$kernel::<R>::new(settings, client.clone(), $($argument.compiled(),)* $($constant),*)
            });
        }
    }};
}

pub(crate) use launch;
