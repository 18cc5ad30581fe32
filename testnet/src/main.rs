//! The program `coel-testnet`; see the library.

fn main() -> std::process::ExitCode {
    coel_base::system::set_commit(coel_commit::commit!());
    coel_testnet::main()
}
