//! The median, lower median and upper median of floats. Each is `None` for an empty slice.

/// For an even count, the mean of the two middle values.
pub fn median(values: &[f64]) -> Option<f64> {
    middle(values).map(|[lower, upper]| (lower + upper) / 2.0)
}

pub(crate) fn lower_median(values: &[f64]) -> Option<f64> {
    middle(values).map(|[lower, _]| lower)
}

pub fn upper_median(values: &[f64]) -> Option<f64> {
    middle(values).map(|[_, upper]| upper)
}

fn middle(values: &[f64]) -> Option<[f64; 2]> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    Some([sorted[sorted.len().checked_sub(1)? / 2], sorted[sorted.len() / 2]])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_differ_only_for_an_even_count() {
        let all = |values: &[f64]| [lower_median(values), median(values), upper_median(values)];
        assert_eq!(all(&[]), [None; 3]);
        assert_eq!(all(&[9.0, 1.0, 2.0]), [Some(2.0); 3]);
        assert_eq!(all(&[9.0, 1.0, 4.0, 2.0]), [Some(2.0), Some(3.0), Some(4.0)]);
    }
}
