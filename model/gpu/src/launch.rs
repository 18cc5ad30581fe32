//! Kernel launches with low host overhead.
//!
//! The launch function that CubeCL generates first clones all device properties, including the trees of supported
//! types, although none of our arguments needs them. [`launch!`] does the same work without that clone.

use cubecl::prelude::*;

use crate::device::{
    append::{Projected, ProjectedLaunch},
    attention::{Pages, PagesLaunch, View, ViewLaunch},
    delta::{Rates, RatesLaunch},
    memory::{Parts, PartsLaunch},
    norm::{Norm, NormLaunch},
    product::{Product, ProductLaunch},
};
use crate::planted::Corruption;

/// The width of a launch grid. Larger launches wrap into the second axis.
const CUBES_WIDE: usize = 32768;

/// A grid of at least `n` cubes, for a kernel that indexes them linearly.
pub(crate) fn cubes(n: usize) -> CubeCount {
    CubeCount::Static(n.clamp(1, CUBES_WIDE) as u32, n.div_ceil(CUBES_WIDE).max(1) as u32, 1)
}

/// A run-time kernel argument.
pub(crate) trait Argument<R: Runtime>: Sized {
    /// The parameter type in the kernel's signature. All arrays of 32-bit values are passed the same way.
    type Declared: LaunchArg<RuntimeArg<R> = Self>;

    /// Registers the argument with `launcher`. An array also becomes the target of a planted fault, if there is one.
    fn pass(self, launcher: &mut KernelLauncher<R>, _: &mut Option<Corruption>) -> Compiled<Self::Declared> {
        Self::Declared::register(self, launcher)
    }
}

type Compiled<T> = <T as LaunchArg>::CompilationArg;

impl<R: Runtime> Argument<R> for ArrayArg<R> {
    type Declared = Array<u32>;

    fn pass(self, launcher: &mut KernelLauncher<R>, planted: &mut Option<Corruption>) -> Compiled<Array<u32>> {
        if let Some(corruption) = planted {
            corruption.aim_at(&self);
        }
        <Array<u32> as LaunchArg>::register(self, launcher)
    }
}

macro_rules! arguments {
    ($($passed:ty => $declared:ty,)*) => {
        $(impl<R: Runtime> Argument<R> for $passed {
            type Declared = $declared;
        })*
    };
}

arguments! {
    u32 => u32,
    i32 => i32,
    f32 => f32,
    NormLaunch<R> => Norm,
    PagesLaunch<R> => Pages,
    PartsLaunch<R> => Parts,
    ProductLaunch<R> => Product,
    ProjectedLaunch<R> => Projected,
    RatesLaunch<R> => Rates,
    SequenceArg<R, View> => Sequence<View>,
    ViewLaunch<R> => View,
}

/// `launch!(module::kernel::Kernel, queue, cubes, threads, [arguments], [constants])` on the runtime `R`. Unsafe:
/// bounds are not checked.
///
/// All arguments are evaluated before any is registered. An argument that uploads may launch a kernel of its own, and
/// CubeCL collects the registered scalars and lengths per thread.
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
        let client = $queue.launch();
        let dim = cubecl::CubeDim::new_1d($threads as u32);
        if false {
            // Never runs. It makes the compiler type-check the arguments against the kernel.
            $module::$function::launch_unchecked::<R>(client, $cubes, dim, $($argument,)* $($constant),*);
        } else {
            let mut planted = $queue.planted_fault(stringify!($module), stringify!($function));
            let settings = cubecl::KernelSettings::default().cube_dim(dim);
            let mut launcher = cubecl::prelude::KernelLauncher::<R>::new(settings.clone());
            let kernel = $module::$function::$kernel::<R>::new(
                settings,
                client.clone(),
                $($crate::launch::Argument::<R>::pass($argument, &mut launcher, &mut planted),)*
                $($constant),*
            );
            launcher.launch_unchecked($cubes, $crate::device::registers::Budgeted::on::<R>(kernel), client);
            if let Some(corruption) = planted {
                corruption.apply(client, $crate::launch::cubes);
            }
            $queue.launched();
        }
    }};
}

pub(crate) use launch;
