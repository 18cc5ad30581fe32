//! Runs the passes over a vocabulary on the CPU's widest vectors. The build itself assumes only SSE2.

/// Calls `pass`, compiled for the best instruction set. Its argument says whether multiply-adds are fused in hardware.
/// Only code that is inlined into `pass` gains, and the closure must be `#[inline(always)]` too.
#[inline(always)]
pub(super) fn vectorized<T>(pass: impl FnOnce(bool) -> T) -> T {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma") {
        let has_avx512 = is_x86_feature_detected!("avx512f")
            && is_x86_feature_detected!("avx512bw")
            && is_x86_feature_detected!("avx512vl");
        // SAFETY: each function's features were detected above.
        return unsafe { if has_avx512 { on_avx512(pass) } else { on_avx2(pass) } };
    }
    pass(cfg!(target_arch = "aarch64"))
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
fn on_avx2<T>(pass: impl FnOnce(bool) -> T) -> T {
    pass(true)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma,avx512f,avx512bw,avx512vl")]
fn on_avx512<T>(pass: impl FnOnce(bool) -> T) -> T {
    pass(true)
}
