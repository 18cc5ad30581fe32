//! Byte counts in error messages.
//!
//! A need is rounded up and a limit down, so that the two never look equal and the printed need is enough as a budget.

pub(crate) fn rounded_up(bytes: &u64) -> String {
    format(*bytes, |unit| unit - 1)
}

pub(crate) fn rounded_down(bytes: &u64) -> String {
    // A budget of 1.2 GiB has lost a fraction of a byte.
    format(*bytes, |_| 9)
}

/// `bias` is added before rounding down, in tenths of a byte.
fn format(bytes: u64, bias: fn(u128) -> u128) -> String {
    let (bytes, units) = (u128::from(bytes), [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)]);
    let Some((name, unit)) = units.into_iter().find(|(_, unit)| bytes >= *unit) else { return format!("{bytes} B") };
    let tenths = (bytes * 10 + bias(unit)) / unit;
    format!("{}.{} {name}", tenths / 10, tenths % 10)
}
