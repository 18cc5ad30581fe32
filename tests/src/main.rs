//! The program under test: the testnet, which acts as `coel` when given its hidden first argument.

fn main() -> std::process::ExitCode {
    // The variables have no `COEL_` prefix, because the testnet removes such variables from its nodes' environment.
    if let Some(folder) = std::env::var_os("TEST_CALIBRATIONS").filter(|folder| !folder.is_empty()) {
        coel_node::import::reuse::reuse_calibrations(folder.into());
    }
    if let Ok(factor) = std::env::var("TEST_SUM_FACTOR") {
        coel_calls::driver::planted::plant_wrong_sums(factor.parse().expect("TEST_SUM_FACTOR is a number"));
    }
    if std::env::var_os("TEST_WAIT_FOR_PEERS").is_some() {
        coel_node::import::ahead::wait_for_slow_peers();
    }
    coel_base::system::set_commit(coel_commit::commit!());
    coel_testnet::main()
}
