//! Status, the dashboard, the weight tools and `leave` on a mesh whose model is split by layers.

use std::collections::BTreeSet;
use std::path::Path;

use coel_node::weights::SliceRow;
use coel_store::{Precision, Split};
use coel_testnet::Shares;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::layout::{Layout, Route};
use coel_testnet::cluster::stages::{self, Goal, MODEL, spec};
use serde_json::json;

use crate::browser::Browser;
use crate::support::{add_members, coel_at, eventually, fixture, turn};
use crate::weights::ls;

/// The layers that have a trunk slice which satisfies `wanted` in the listing of `data`.
async fn layers(data: &Path, wanted: impl Fn(&SliceRow) -> bool) -> BTreeSet<usize> {
    let rows = ls(data, &[]).await.slices.into_iter().filter(wanted);
    rows.filter_map(|row| row.part.strip_prefix("layer.")?.parse().ok()).collect()
}

fn assigned(layout: &Layout, node: &str) -> BTreeSet<usize> {
    layout.stages_of(node).flat_map(|stage| stage.range()).collect()
}

async fn the_page_shows_the_route(api: &str, layout: &Layout) {
    let Some(mut browser) = Browser::start().await else { return };
    browser.resize(375, 700, "light").await;
    browser.open(api).await;
    let stops = layout.route.0.iter().map(|hop| hop.node.as_str()).collect::<Vec<_>>().join(",");
    let shown = "[...document.querySelectorAll('#route .path b')].map((name) => name.textContent).join()";
    browser.until(&format!("{shown} === 'entry,{stops},entry'")).await;
    browser.until("document.querySelectorAll('#route .stage.used').length === 2").await;
    browser.until("document.querySelector('#route .note').textContent.startsWith('entry takes requests')").await;
    browser.until("document.documentElement.scrollWidth === 375").await;
    assert_eq!(browser.complaints, [] as [&str; 0]);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn stages_are_shown_kept_by_gc_and_handed_over() {
    let _turn = turn().await;
    let shares = Shares::of(&fixture(), Precision::Exact, 512).unwrap();
    // The node that imports the model is too small for its trunk.
    let budgets = [("entry", shares.entry()), ("a", shares.stage(2)), ("b", shares.stage(2))];
    let nodes = budgets.map(|(name, bytes)| spec(name, bytes, &shares)).into();
    let (mut mesh, layouts) = crate::stages::mesh(&fixture(), Split::Layers, nodes, Goal::STAGED.at_once()).await;
    let (layout, [entry, a, b]) = (&layouts[0], [0, 1, 2].map(|node| mesh.nodes()[node].data()));

    let status = coel_at(&entry, ["status", "--verbose"]).await;
    for line in ["layers in 2 stage(s)", "no layers on entry", "running, on the route"] {
        assert!(status.printed().contains(line), "{line:?} is not in\n{}", status.printed());
    }
    the_page_shows_the_route(&mesh.nodes()[0].api().unwrap(), layout).await;

    for (data, node) in [(&entry, "entry"), (&a, "a"), (&b, "b")] {
        assert_eq!(layers(data, |row| row.wanted).await, assigned(layout, node), "{node}");
        assert_eq!(ls(data, &["--missing"]).await.slices, [], "{node}");
    }
    assert_eq!(layers(&entry, |row| row.others == ["a"]).await, assigned(layout, "a"));
    coel_at(&b, ["weights", "fetch", "--all", "--precision", "exact"]).await.printed();
    assert_eq!(layers(&b, |row| row.here).await.len(), shares.layers());
    coel_at(&b, ["weights", "gc"]).await.printed();
    assert_eq!(layers(&b, |row| row.here).await, assigned(layout, "b"));

    let client = Client::of(&mesh.nodes()[0]).unwrap();
    let body = json!({"model": MODEL, "prompt": [10, 20, 30], "max_tokens": 8, "temperature": 0, "ignore_eos": true, "logprobs": 2});
    let before = client.complete(body.clone()).await.unwrap();

    // `leave` returns only once the other nodes have every layer.
    add_members(&mut mesh, [spec("c", shares.stage(2), &shares)]).await;
    coel_at(&a, ["leave"]).await.printed();
    let (on_b, on_c) = (layers(&b, |row| row.here).await, layers(&mesh.nodes()[3].data(), |row| row.here).await);
    assert_eq!(&on_b | &on_c, (0..shares.layers()).collect());

    // The new stages give the same reply, once the entry node has learned of them.
    eventually(async || {
        let (status, layout) = stages::view(&mesh.nodes()[0]).await.unwrap();
        status.readiness.ready && layout.route.tiles(shares.layers()) && !layout.route.uses("a")
    })
    .await;
    let after = client.complete(body).await.unwrap();
    assert!(!before.tokens.is_empty() && after.first_difference(&before).is_none(), "\n{before:?}\n{after:?}");
    assert!(Route::of_usage(&after.usage).uses("c"), "{}", after.usage);

    // On a stopped node, `weights ls` reads the stage assignment from the log.
    mesh.node(2).stop().await;
    let wanted = layers(&b, |row| row.wanted).await;
    assert!(!wanted.is_empty() && wanted.len() < shares.layers(), "{wanted:?}");
}
