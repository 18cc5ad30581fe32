//! Embeds the Git commit in a binary.
//!
//! This is a macro and not a build script because a build script's output belongs to its whole package: every commit
//! would recompile the libraries. A macro that only `main.rs` invokes recompiles only the binaries.

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// Expands to an `Option<&'static str>`: the hash of the commit that the workspace has checked out, or `None` without
/// Git or outside a checkout. The calling package must be directly below the workspace root.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    let root = package.as_deref().and_then(Path::parent);
    let hash = root.and_then(hash);
    // Cargo recompiles the caller when an included file changes. Unnamed constants do not reach the binary.
    let files = root.map(files_that_track_head).unwrap_or_default();
    let includes: String = files.iter().map(|file| format!("const _: &[u8] = include_bytes!({file:?});")).collect();
    format!("{{ {includes} {hash:?} }}").parse().expect("the expansion is valid Rust")
}

fn hash(root: &Path) -> Option<String> {
    git(root, &["rev-parse", "--verify", "HEAD"])
}

/// The existing files of which at least one changes when HEAD moves.
fn files_that_track_head(root: &Path) -> Vec<String> {
    let branch = git(root, &["symbolic-ref", "HEAD"]);
    let names = ["HEAD", "logs/HEAD", "reftable/tables.list"].into_iter().chain(branch.as_deref());
    let paths = names.filter_map(|name| git(root, &["rev-parse", "--git-path", name])).map(|path| root.join(path));
    paths.filter(|path| path.is_file()).filter_map(|path| path.into_os_string().into_string().ok()).collect()
}

/// Runs Git on the repository at `root`, never on one that merely contains it.
fn git(root: &Path, args: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--git-dir=.git").args(args).current_dir(root).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_inside_another_repository_have_no_commit() {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR"));
        assert_eq!((hash(sources), files_that_track_head(sources)), (None, vec![]));
    }
}
