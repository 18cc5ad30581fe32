//! The program `coel`; everything is in the library.

fn main() -> std::process::ExitCode {
    coel_base::system::set_commit(coel_commit::commit!());
    coel_os::terminal::run_main(|| coel_node::cli::run(std::env::args_os()))
}
