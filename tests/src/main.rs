//! The program under test: the testnet, which acts as `coel` when given its hidden first argument.

fn main() -> std::process::ExitCode {
    // Without the prefix `COEL_`, so that a testnet passes it on to its nodes.
    if let Some(folder) = std::env::var_os("TEST_CALIBRATIONS").filter(|folder| !folder.is_empty()) {
        coel_node::internal::reuse_calibrations(folder.into());
    }
    coel_testnet::set_commit(coel_commit::commit!());
    coel_testnet::main()
}
