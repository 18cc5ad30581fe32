//! Machines change their IP address while their nodes run, without notification or multicast.

use std::net::Ipv4Addr;

use coel_node::monitor::status::StatusDocument;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::network::{self, Links};
use tokio::sync::{oneshot, watch};

use crate::golden::Alone;
use crate::support::{MODEL, continue_tokens, fixture, guarded, has_namespaces, launcher, sized, turn, until};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// Long enough to change the address well before the reply ends.
const TOKENS: usize = 120;

/// Three voters on separate machines, each with memory for less than half of the experts.
async fn three_machines() -> (Mesh, Links) {
    let mut mesh = Mesh::new(launcher()).unwrap();
    let (links, hosts) = network::hosts(NAMES.len() as u8, 1, mesh.folder()).await.unwrap();
    let flags = ["--listen", "/ip4/0.0.0.0/tcp/4600,/ip4/0.0.0.0/udp/4600/quic-v1", "--precision", "exact"];
    for (name, host) in NAMES.into_iter().zip(hosts) {
        mesh.add(NodeSpec { flags: flags.map(Into::into).into(), ..sized(name, 40) }).unwrap().place(host);
    }
    mesh.node(0).start(&Start::New).await.unwrap();
    let invite = mesh.invite(2).await.unwrap();
    mesh.join_from(1, &invite).await.unwrap();
    for index in 0..NAMES.len() {
        let all_vote = |status: &StatusDocument| status.nodes.iter().filter(|node| node.voter).count() == NAMES.len();
        until(&mut mesh, index, "three voters", all_vote).await;
    }
    (mesh, links)
}

/// Waits until all nodes reach this one at its new address, and have forgotten the old one.
async fn is_found(mesh: &mut Mesh, moved: usize, new: Ipv4Addr) {
    let old = mesh.nodes()[moved].host().unwrap().address();
    let knows = |status: &StatusDocument| {
        let node = status.nodes.iter().find(|node| node.name == NAMES[moved]).unwrap();
        let is_at = |ip: Ipv4Addr| node.addresses.iter().any(|address| address.contains(&format!("/{ip}/")));
        ["up", "self"].contains(&node.liveness.as_str()) && node.relay.is_none() && is_at(new) && !is_at(old)
    };
    for index in 0..NAMES.len() {
        until(mesh, index, &format!("{} at {new}", NAMES[moved]), knows).await;
    }
}

#[tokio::test]
async fn request_survives_an_address_change_of_its_home() {
    let _turn = turn().await;
    if !has_namespaces("moving::request_survives_an_address_change_of_its_home", &["--net"]).await {
        return;
    }
    let (mut mesh, links) = three_machines().await;
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    until(&mut mesh, 1, "readiness", |status| status.readiness.ready).await;
    let (home, prompt) = (&mesh.nodes()[1], Alone::new().story());
    let host = home.host().unwrap();
    let ask = |mut on_text: Box<dyn FnMut() + Send>| {
        let (api, prompt) = (home.api().unwrap(), prompt.clone());
        network::visit(host.namespace(), async move || continue_tokens(&api, &prompt, TOKENS, |_| on_text()).await)
    };
    let whole = ask(Box::new(|| ())).await.unwrap().unwrap();

    // At the first token, the machine is disconnected and comes back with another address.
    let (pulled, is_pulled) = oneshot::channel();
    let mut once = Some((pulled, links.clone()));
    let (count, pieces) = watch::channel(0);
    let answer = ask(Box::new(move || {
        count.send_modify(|count| *count += 1);
        if let Some((pulled, links)) = once.take() {
            links.lock().cut_off(&[1]);
            pulled.send(()).unwrap();
        }
    }));
    let moves = async {
        is_pulled.await.unwrap();
        let moved = (host.change_address().unwrap(), *pieces.borrow());
        links.lock().cut_off(&[]);
        moved
    };
    let (answer, (new, before)) = tokio::join!(answer, moves);
    assert_eq!(answer.unwrap().unwrap().tokens, whole.tokens);
    assert!(*pieces.borrow() > before, "the answer was under way during the move");
    is_found(&mut mesh, 1, new).await;
}

/// The Raft log cannot spread the new addresses here: after both move, the follower can neither receive the leader's
/// address nor propose its own.
#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn nodes_reconnect_through_a_third_after_simultaneous_address_changes() {
    let _turn = turn().await;
    if !has_namespaces("moving::nodes_reconnect_through_a_third_after_simultaneous_address_changes", &["--net"]).await {
        return;
    }
    let (mut mesh, _links) = three_machines().await;
    let moved = [0, 1].map(|index| (index, mesh.nodes()[index].host().unwrap().change_address().unwrap()));
    for (index, new) in moved {
        is_found(&mut mesh, index, new).await;
    }
}
