//! The best approximation of a product `B A` at a lower rank, computed without forming the product.
//!
//! Gram-Schmidt reduces both factors to orthonormal bases and a small core, which one-sided Jacobi SVD then decomposes.
//! All of it runs in f64.

/// The relative threshold for f32 rounding noise. It applies to a vector's remainder against its original length, and
/// to a singular value against the product's Frobenius norm.
const NOISE: f64 = 1e-7;

/// Rows count as orthogonal below this cosine.
const ORTHOGONAL: f64 = 1e-9;

/// Jacobi converges quadratically and needs about ten sweeps; this only bounds the loop.
const SWEEPS_MAX: usize = 60;

/// A, `[rank, inputs]`, and the transpose of B, `[rank, outputs]`.
#[derive(Default)]
pub(super) struct Factors {
    pub rank: usize,
    pub a: Vec<f32>,
    pub bt: Vec<f32>,
}

pub(super) struct Truncated {
    /// Of rank 0 if the product is zero.
    pub factors: Factors,
    /// The squared Frobenius norms of the discarded part and of the whole product.
    pub removed: f64,
    pub total: f64,
}

/// Keeps the `rank` largest singular values. The new A has orthonormal rows. Factors of at most that rank are returned
/// unchanged.
pub(super) fn truncate(factors: Factors, rank: usize) -> Truncated {
    let (basis_a, coordinates_a) = orthonormalize(&factors.a, factors.rank);
    let (basis_b, coordinates_b) = orthonormalize(&factors.bt, factors.rank);
    let width = basis_a.len();

    // B A = basis_b^T core basis_a. Each row of the core is followed by a row of the identity, which records the
    // rotations.
    let mut rows: Vec<_> = (0..basis_b.len())
        .map(|i| {
            let mut row = vec![0.0; width + basis_b.len()];
            for (a, b) in coordinates_a.iter().zip(&coordinates_b) {
                // Coordinates omit their trailing zeros.
                add_scaled(&mut row[..width], b.get(i).copied().unwrap_or(0.0), a);
            }
            row[width + i] = 1.0;
            row
        })
        .collect();
    // The squared length of a row of the core. Once the rows are orthogonal, it is a squared singular value.
    let squared_length = |row: &[f64]| dot(&row[..width], &row[..width]);
    let total: f64 = rows.iter().map(|row| squared_length(row)).sum();
    if factors.rank <= rank {
        return Truncated { factors, removed: 0.0, total };
    }

    let noise = NOISE * NOISE * total;
    orthogonalize(&mut rows, width, noise);
    rows.sort_by(|a, b| squared_length(b).total_cmp(&squared_length(a)));
    let kept_rank = rows.iter().take(rank).filter(|row| squared_length(row) > noise).count();
    let mut kept = Factors { rank: kept_rank, ..Factors::default() };
    for row in &rows[..kept.rank] {
        let singular = squared_length(row).sqrt();
        kept.a.extend(combine(&row[..width], &basis_a).iter().map(|value| (value / singular) as f32));
        kept.bt.extend(combine(&row[width..], &basis_b).iter().map(|value| (value * singular) as f32));
    }
    let removed = rows[kept.rank..].iter().fold(0.0, |sum, row| sum + squared_length(row));
    Truncated { factors: kept, removed, total }
}

/// An orthonormal basis of the `count` rows of `matrix`, and each row's coordinates in it, without trailing zeros.
fn orthonormalize(matrix: &[f32], count: usize) -> (Vec<Vec<f64>>, Vec<Vec<f64>>) {
    let mut basis = Vec::<Vec<f64>>::new();
    let mut all_coordinates = Vec::new();
    for row in matrix.chunks(matrix.len() / count) {
        let mut row: Vec<_> = row.iter().map(|value| f64::from(*value)).collect();
        let length = dot(&row, &row).sqrt();
        let mut coordinates = Vec::new();
        for vector in &basis {
            let along = dot(&row, vector);
            add_scaled(&mut row, -along, vector);
            coordinates.push(along);
        }
        let remainder = dot(&row, &row).sqrt();
        if remainder > NOISE * length {
            coordinates.push(remainder);
            basis.push(row.iter().map(|value| value / remainder).collect());
        }
        all_coordinates.push(coordinates);
    }
    (basis, all_coordinates)
}

/// Rotates pairs of rows until their first `width` values are orthogonal. Squared lengths up to `noise` count as zero.
fn orthogonalize(rows: &mut [Vec<f64>], width: usize, noise: f64) {
    for _ in 0..SWEEPS_MAX {
        let mut is_done = true;
        for index in 1..rows.len() {
            let (earlier, [q, ..]) = rows.split_at_mut(index) else { unreachable!("the index is within the rows") };
            for p in earlier {
                let left = &p[..width];
                let right = &q[..width];
                let pp = dot(left, left);
                let qq = dot(right, right);
                let pq = dot(left, right);
                if pp.min(qq) <= noise || pq.abs() <= ORTHOGONAL * (pp * qq).sqrt() {
                    continue;
                }
                is_done = false;
                // The Jacobi rotation that makes this pair orthogonal.
                let zeta = (qq - pp) / (2.0 * pq);
                let tangent = zeta.signum() / (zeta.abs() + (1.0 + zeta * zeta).sqrt());
                let cosine = 1.0 / (1.0 + tangent * tangent).sqrt();
                for (p, q) in p.iter_mut().zip(q.iter_mut()) {
                    (*p, *q) = (cosine * (*p - tangent * *q), cosine * (*q + tangent * *p));
                }
            }
        }
        if is_done {
            return;
        }
    }
}

/// The weighted sum of `vectors`.
fn combine(weights: &[f64], vectors: &[Vec<f64>]) -> Vec<f64> {
    let mut sum = vec![0.0; vectors.first().map_or(0, Vec::len)];
    weights.iter().zip(vectors).for_each(|(weight, vector)| add_scaled(&mut sum, *weight, vector));
    sum
}

fn add_scaled(to: &mut [f64], factor: f64, from: &[f64]) {
    to.iter_mut().zip(from).for_each(|(to, from)| *to += factor * from);
}

/// With eight partial sums, so that it vectorizes.
fn dot(a: &[f64], b: &[f64]) -> f64 {
    let (a_blocks, a_rest) = a.as_chunks::<8>();
    let (b_blocks, b_rest) = b.as_chunks::<8>();
    let mut sums = [0.0; 8];
    for (a, b) in a_blocks.iter().zip(b_blocks) {
        for lane in 0..8 {
            sums[lane] += a[lane] * b[lane];
        }
    }
    sums.iter().sum::<f64>() + a_rest.iter().zip(b_rest).map(|(a, b)| a * b).sum::<f64>()
}
