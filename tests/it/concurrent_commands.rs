//! Random commands run at once on one data folder, and none fails because of another.

use std::path::Path;
use std::time::Duration;

use coel_node::control::NodeFile;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::commands::{Detached, on_loopback};
use crate::model_update::SMALL;
use crate::support::{QUESTION, fixture, seed, setting, turn};

const COMMANDS_PER_ROUND: usize = 5;
/// Spreads the commands over the start, the work and the end of a temporary node.
const DELAY_MS_MAX: u64 = 3000;

async fn succeed_after(delay_ms: u64, data: &Path, args: &[&str], round: &str) {
    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    let ended = on_loopback(data, args).await;
    assert_eq!(ended.code, Some(0), "{args:?} in {round}: {ended:#?}");
}

/// `stop` and `restart` are left out, since they are meant to end other commands' work.
#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn no_command_fails_because_of_another_and_only_up_leaves_a_node() {
    const UP: &[&str] = &["up", "--detach"];
    const REMOVE: &[&str] = &["rm", "spare"];
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path();
    let _detached = Detached(data);
    let model = fixture();
    let pull = ["pull", model.to_str().unwrap(), "--name", "tiny"];
    let choices: [&[&str]; 6] = [&pull, &["run", "tiny", QUESTION], &["ls"], &["ps"], &["show", "tiny"], UP];
    on_loopback(data, &pull).await.printed();

    let mut rng = StdRng::seed_from_u64(seed());
    for _ in 0..setting::<u32>("COEL_COMMAND_ROUNDS").unwrap_or(6) {
        on_loopback(data, &["pull", SMALL, "--name", "spare"]).await.printed();
        let mut commands = vec![(rng.random_range(0..DELAY_MS_MAX), REMOVE)];
        while commands.len() < COMMANDS_PER_ROUND {
            commands.push((rng.random_range(0..DELAY_MS_MAX), *choices.choose(&mut rng).unwrap()));
        }
        let round = format!("{commands:?} of seed {}", seed());
        join_all(commands.iter().map(|&(delay_ms, args)| succeed_after(delay_ms, data, args, &round))).await;

        let listed = on_loopback(data, &["ls"]).await;
        assert!(listed.printed().contains("tiny") && !listed.printed().contains("spare"), "{round}: {listed:#?}");
        let has_up = commands.iter().any(|(_, args)| *args == UP);
        assert_eq!(NodeFile::read(data).map(|node| node.is_temporary), has_up.then_some(false), "{round}");
        on_loopback(data, &["stop"]).await.printed();
    }
}
