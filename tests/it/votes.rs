//! Switching machines off leaves the quorum to the one that stays on.

use coel_node::monitor::status::StatusDocument;
use coel_testnet::cluster::node::Start;

use crate::support::{add_members, coel_at, fixture, lone_node, spec, turn, until};

#[tokio::test]
async fn a_desktop_keeps_the_quorum_while_both_laptops_are_off_and_they_vote_again_on_return() {
    const DESKTOP: usize = 2;
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    add_members(&mut mesh, [spec("b"), spec("desktop")]).await;
    let all_vote = |status: &StatusDocument| status.nodes.iter().filter(|node| node.voter).count() == 3;
    until(&mut mesh, DESKTOP, "three voters", all_vote).await;

    mesh.node(0).terminate();
    assert!(mesh.node(1).stop().await);
    assert!(mesh.node(0).wait_end().await.is_some_and(|ended| ended.success()));
    coel_at(&mesh.nodes()[DESKTOP].data(), ["model", "import", fixture().to_str().unwrap()]).await.printed();

    for laptop in 0..DESKTOP {
        mesh.node(laptop).start(&Start::Again).await.unwrap();
    }
    until(&mut mesh, DESKTOP, "three voters again", all_vote).await;
    until(&mut mesh, 0, "the new model", |status| status.models.len() == 1).await;
}
