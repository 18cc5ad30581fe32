//! Superseded functions that are kept for API compatibility. Each is re-exported from its original module.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::bench::memory::measure_with;
use crate::cluster::mesh::Mesh;
use crate::laboratory::load::LoadPlan;
use crate::laboratory::scenario::Scenario;
use crate::laboratory::{self, run_with_load};
use crate::main_job::checks::{BlobSizes, Expected, import_failures, memory_failures};
use crate::main_job::rejected;
use crate::main_job::report::Report;
use crate::system::process::Launcher;

/// Runs the memory benchmark on models with these numbers of layers, 1.1 GB each, and prints the result.
///
/// # Errors
/// A mesh operation fails, or the disk is too small: a model needs three times its size.
pub async fn measure(folder: &Path, layers: &[u16]) -> Result<()> {
    measure_with(&Launcher::this_program()?, folder, layers).await
}

/// Runs a scenario in an empty mesh. Plots are written to the folder `plots`, if there is one.
///
/// # Errors
/// A step fails. Unmet expectations are in the report instead.
pub async fn run(scenario: &Scenario, mesh: &mut Mesh, plots: Option<&Path>) -> Result<laboratory::report::Report> {
    Ok(run_with_load(scenario, &LoadPlan::default(), mesh, plots).await?.0)
}

/// Describes each failed check. Assumes experts of equal size, and that no node fetched slices before exact weights.
pub fn failures(report: &Report, expected: &Expected) -> Vec<String> {
    let sizes = BlobSizes {
        smallest_expert_bytes: expected.budget.expert_bytes,
        slice_bytes: 0,
        copy_bytes: 0,
        kept_bytes: 0,
        mtp_bytes: 0,
        late_manifest_bytes: 0,
    };
    [import_failures(report, expected, sizes, rejected::rows(report)), memory_failures(report, 0)].concat()
}

impl Scenario {
    /// Reads and validates a scenario file. Paths in it are relative to its folder.
    ///
    /// If no such file exists, `path` may also be the name of a built-in scenario.
    ///
    /// # Errors
    /// The file is missing or invalid; the error then names the field, its value and a fix. Also fails for a scenario
    /// with outside load or keys about stages, which this type cannot describe.
    pub fn read(path: &Path) -> Result<Self> {
        let (scenario, load) = LoadPlan::read(path)?;
        ensure!(
            load == LoadPlan::default(),
            "{} has outside load or keys about stages; run it with `coel-testnet run`",
            path.display()
        );
        Ok(scenario)
    }
}
