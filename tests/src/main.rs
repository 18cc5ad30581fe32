//! The program under test: the testnet, which acts as `coel` when given its hidden first argument.

fn main() -> std::process::ExitCode {
    // The variable has no `COEL_` prefix, because the testnet removes such variables from its nodes' environment.
    if let Some(folder) = std::env::var_os("TEST_CALIBRATIONS").filter(|folder| !folder.is_empty()) {
        coel_node::internal::reuse_calibrations(folder.into());
    }
    coel_testnet::set_commit(coel_commit::commit!());
    coel_testnet::main()
}
