//! Sizes, rates, lists and invites as people write them.

use std::collections::BTreeSet;

use coel_node::weights::Listing;

use crate::support::{coel, coel_at, fixture, mesh, run, turn, unloaded};

#[tokio::test]
async fn every_spelling_of_a_size_is_the_same_budget() {
    let model = fixture();
    let inspect = ["model", "inspect", model.to_str().unwrap(), "--json"];
    let with = async |flags: &str| coel(inspect.into_iter().chain(flags.split(' '))).await;
    let plain = with("--memory 50331648 --kv-tokens 1024").await;
    assert_eq!(with("--memory 48,0 MiB --kv-tokens 1k").await.printed(), plain.printed());
    assert_ne!(with("--memory 48MB --kv-tokens 1k").await.printed(), plain.printed());
    with("--memory 48").await.refused(2, &["--memory", "48GiB"]);
    let shown = coel(["model", "inspect", model.to_str().unwrap(), "--memory", "48MiB"]).await;
    assert!(
        shown.printed().contains("In 48.0 MiB, beside a KV cache of 4096 tokens that all requests share"),
        "{shown:#?}"
    );
}

#[tokio::test]
async fn variables_from_an_env_file_reach_the_configuration() {
    let data = tempfile::tempdir().unwrap();
    let mut up = unloaded(["up", "--data", data.path().to_str().unwrap()]);
    up.envs([("COEL_VRAM", "\"1.5G\"\r"), ("COEL_DEVICE", "'CPU'\r"), ("COEL_MDNS", "0"), ("COEL_DISK", "")]);
    run(up).await.refused(2, &["--vram 1.5 GiB conflicts with --device cpu"]);
}

#[tokio::test]
async fn commands_accept_part_ranges_and_a_line_wrapped_invite() {
    let _turn = turn().await;
    let (mesh, ..) = mesh(1, 100).await;
    let data = mesh.nodes()[0].data();
    let ls = async |flags: &str| coel_at(&data, ["weights", "ls", "--json"].into_iter().chain(flags.split(' '))).await;
    let parts = async |flags: &str| {
        let listing: Listing = ls(flags).await.json();
        Vec::from_iter(listing.slices.into_iter().map(|row| row.part).collect::<BTreeSet<_>>())
    };
    assert_eq!(parts("--layer 0–1, 5").await, parts("--layer 0 --layer 1 --layer 5").await);
    assert_eq!(parts("--expert 0.23-1.1,3.4-5").await, ["0.23", "1.0", "1.1", "3.4", "3.5"]);
    for (layers, named) in [("4-9", "no layer 9"), ("0-99999", "no layer 99999")] {
        ls(&format!("--layer {layers}")).await.refused(1, &[named, "the last one is 5"]);
    }

    let invite = coel_at(&data, ["invite", "--expires", "1,5", "hours"]).await;
    let (start, end) = invite.printed().trim().split_at(70);
    let truncated = coel_at(&data, ["invite", "revoke", start]).await;
    truncated.refused(1, &["truncated"]);
    assert!(!truncated.stderr.contains(&start[5..]), "{truncated:?}");
    coel_at(&data, ["invite", "revoke", &format!("“{start}="), ">", &format!("{end}”.")]).await.printed();
    assert!(coel_at(&data, ["invite", "ls"]).await.printed().contains("revoked"));
}
