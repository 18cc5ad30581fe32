//! The router's choice of experts, which has no gradient.

use coel_burn::layer::Chosen;
use serde::{Deserialize, Serialize};

/// A batch's routing statistics for one layer. Both lists are by expert, and empty for a dense layer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Routing {
    /// The sum of the expert's gate weights.
    pub mass: Vec<f64>,
    /// The number of rows routed to the expert.
    pub rows: Vec<u64>,
}

/// The rows of each expert of a layer, ascending.
pub(crate) struct Routes(Vec<Vec<usize>>);

impl Routes {
    /// Groups rows by the experts that they chose, in a layer with `count` experts.
    pub(crate) fn new(count: usize, chosen: &Chosen) -> (Self, Routing) {
        let mut rows = vec![Vec::new(); count];
        let mut mass = vec![0.0; count];
        for (row, experts) in chosen.iter().enumerate() {
            for &(expert, weight) in experts {
                // Hash routing may choose an expert twice for one row. Its weights then add up.
                let expert_rows = &mut rows[usize::from(expert)];
                if expert_rows.last() != Some(&row) {
                    expert_rows.push(row);
                }
                mass[usize::from(expert)] += f64::from(weight);
            }
        }
        let routing = Routing { mass, rows: rows.iter().map(|rows| rows.len() as u64).collect() };
        (Self(rows), routing)
    }

    /// The experts that any row chose, with their rows.
    pub(crate) fn used(&self) -> impl Iterator<Item = (u16, &[usize])> {
        (0..=u16::MAX).zip(&self.0).filter(|(_, rows)| !rows.is_empty()).map(|(expert, rows)| (expert, &rows[..]))
    }

    /// The flat indices of an expert's rows in a matrix `[n, experts]`.
    pub(crate) fn cells(&self, expert: u16) -> impl Iterator<Item = usize> {
        let experts = self.0.len();
        let column = usize::from(expert);
        self.0[column].iter().map(move |row| row * experts + column)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duplicate_route_is_computed_once() {
        let (routes, routing) = Routes::new(2, &vec![vec![(1, 0.5), (1, 0.5)], vec![(1, 0.25), (0, 0.75)]]);
        assert_eq!((routes.0, routing.mass), (vec![vec![1], vec![0, 1]], vec![0.75, 1.25]));
    }
}
