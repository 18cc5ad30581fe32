//! Kernel launches with low host overhead.
//!
//! [`launch!`] packs a kernel's arguments as CubeCL's generated launch function would, and hands them to the
//! [`Queue`](crate::queue::Queue). That function sends them to CubeCL's thread, after cloning all device properties.

use cubecl::{
    InfoBuilder,
    ir::AddressType,
    prelude::*,
    server::{Binding, KernelArguments},
};

use crate::device::{
    append::{ProjectedCompilationArg, ProjectedLaunch},
    attention::{PagesCompilationArg, PagesLaunch, ViewCompilationArg, ViewLaunch},
    delta::{RatesCompilationArg, RatesLaunch},
    memory::{PartsCompilationArg, PartsLaunch},
    norm::{NormCompilationArg, NormLaunch},
    product::{ProductCompilationArg, ProductLaunch},
};

/// The width of a launch grid. Larger launches wrap into the second axis.
const CUBES_WIDE: usize = 32768;

/// A grid of at least `n` cubes, for a kernel that indexes them linearly.
pub(crate) fn cubes(n: usize) -> CubeCount {
    CubeCount::Static(n.clamp(1, CUBES_WIDE) as u32, n.div_ceil(CUBES_WIDE).max(1) as u32, 1)
}

/// The run-time arguments of one launch. It is reused, so that a launch allocates little.
#[derive(Default)]
pub(crate) struct Arguments {
    buffers: Vec<Binding>,
    info: InfoBuilder,
}

impl Arguments {
    /// Takes the arguments in the layout of CubeCL's kernels: the buffers, then the scalars and lengths.
    pub(crate) fn finish(&mut self) -> KernelArguments {
        let capacity = self.buffers.len();
        let buffers = std::mem::replace(&mut self.buffers, Vec::with_capacity(capacity));
        KernelArguments { buffers, info: self.info.finish(AddressType::U32), tensor_maps: Vec::new() }
    }
}

/// A run-time kernel argument.
pub(crate) trait Argument {
    /// The compile-time parameters of the kernel.
    type Compiled;

    fn pass(self, arguments: &mut Arguments) -> Self::Compiled;
}

impl<R: Runtime> Argument for ArrayArg<R> {
    type Compiled = ArrayCompilationArg;

    fn pass(self, arguments: &mut Arguments) -> ArrayCompilationArg {
        let length = self.size() as u64;
        let Self::Handle { handle } = self else { unreachable!("no argument is an alias") };
        arguments.info.metadata.register_array(length, length, AddressType::U32);
        arguments.buffers.push(handle.handle);
        ArrayCompilationArg { inplace: None }
    }
}

impl<R: Runtime, T: LaunchArg> Argument for SequenceArg<R, T>
where
    T::RuntimeArg<R>: Argument<Compiled = T::CompilationArg>,
{
    type Compiled = SequenceCompilationArg<T>;

    fn pass(self, arguments: &mut Arguments) -> Self::Compiled {
        SequenceCompilationArg { values: self.values.into_iter().map(|value| value.pass(arguments)).collect() }
    }
}

macro_rules! scalars {
    ($($scalar:ty),*) => {
        $(impl Argument for $scalar {
            type Compiled = ();

            fn pass(self, arguments: &mut Arguments) {
                arguments.info.scalars.push(self);
            }
        })*
    };
}

scalars!(u32, i32, f32);

/// Fields must be listed in the order of their declaration.
macro_rules! structs {
    ($($passed:ident => $compiled:ident { $($field:ident),* })*) => {
        $(impl<R: Runtime> Argument for $passed<R> {
            type Compiled = $compiled;

            fn pass(self, arguments: &mut Arguments) -> $compiled {
                $compiled { $($field: self.$field.pass(arguments)),* }
            }
        })*
    };
}

structs! {
    NormLaunch => NormCompilationArg { weight, weight_rows, width, eps, int8_at }
    PagesLaunch => PagesCompilationArg { spans, kv_heads, page_tokens, row_words }
    PartsLaunch => PartsCompilationArg { words, counts }
    ProductLaunch => ProductCompilationArg {
        slabs, table, plan, pairs, x, int8_at, stage, launch, unit_rows, stride, first_row
    }
    ProjectedLaunch => ProjectedCompilationArg { values, norm, run, heads }
    RatesLaunch => RatesCompilationArg { a, b, decay, step_bias }
    ViewLaunch => ViewCompilationArg { window, ratio, group_rows, groups_max, first_part }
}

/// `launch!(module::kernel::Kernel, queue, cubes, threads, [arguments], [constants])` on the runtime `R`. Unsafe:
/// bounds are not checked.
///
/// All arguments are evaluated before any is packed, because an argument that uploads may launch a kernel of its own.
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
        let client = $queue.client();
        let dim = cubecl::CubeDim::new_1d($threads as u32);
        if false {
            // Never runs. It makes the compiler type-check the arguments against the kernel.
            $module::$function::launch_unchecked::<R>(client, $cubes, dim, $($argument,)* $($constant),*);
        } else {
            $queue.launch([stringify!($module), stringify!($function)], $cubes, |arguments| {
                $module::$function::$kernel::<R>::new(
                    cubecl::KernelSettings::default().cube_dim(dim),
                    client.clone(),
                    $($crate::launch::Argument::pass($argument, arguments),)*
                    $($constant),*
                )
            });
        }
    }};
}

pub(crate) use launch;
