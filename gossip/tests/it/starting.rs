//! Starting listeners, and the errors when that fails.

use std::assert_matches;

use coel_gossip::{Config, Identity, StartError};

use crate::bench::{QUIC, TCP, config, node};

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_is_refused_by_name() {
    for listen in [TCP, QUIC] {
        let first = node(listen).await;
        let address = first.listen_addresses()[0].clone();
        assert!(!address.to_string().contains("/0"), "port 0 is resolved: {address}");
        let second = coel_gossip::start(config(&Identity::generate(), &address.to_string())).await;
        let error = second.err().expect("the port is taken");
        assert!(matches!(error, StartError::PortInUse { .. }), "{error}");
        assert!(error.to_string().contains(&address.to_string()), "{error}");
        first.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn listen_error_names_the_unusable_address() {
    for address in ["/ip4/192.0.2.1/tcp/0", "/ip4/127.0.0.1/udp/0", "/unix/nowhere"] {
        let error = coel_gossip::start(config(&Identity::generate(), address)).await.err().expect("not listenable");
        assert!(error.to_string().contains(address), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_quic_listener_is_fatal_only_without_tcp() {
    for port in [0, 4600] {
        // No interface has this address, so it cannot be bound.
        let quic = || config(&Identity::generate(), &format!("/ip4/192.0.2.1/udp/{port}/quic-v1"));
        assert!(matches!(coel_gossip::start(quic()).await, Err(StartError::Listen { .. })));
        let mut both = quic();
        both.listen.push(TCP.parse().expect("a multiaddress"));
        let node = coel_gossip::start(both).await.expect("continues on TCP");
        assert_matches!(&node.listen_addresses()[..], [only] if only.to_string().contains("/tcp/"));
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_is_free_again_after_shutdown() {
    let first = node(TCP).await;
    let address = first.listen_addresses()[0].to_string();
    first.shutdown().await;
    let again = coel_gossip::start(config(&Identity::generate(), &address)).await.expect("the port is free");
    assert_eq!(again.listen_addresses()[0].to_string(), address);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_node_takes_its_ports_only_when_it_opens() {
    let holder = node(TCP).await;
    let address = holder.listen_addresses()[0].clone();
    let closed = || Config { starts_closed: true, ..config(&Identity::generate(), &address.to_string()) };
    let node = coel_gossip::start(closed()).await.expect("it does not need the port yet");
    assert_matches!(&node.listen_addresses()[..], [only] if only.to_string().starts_with("/ip4/127.0.0.1/tcp/"));
    let early = coel_gossip::start(closed()).await.expect("it does not need the port yet");
    early.open_to_network().await.expect("it takes another port");
    assert_matches!(&early.listen_addresses()[..], [_, opened] if *opened != address);
    early.shutdown().await;
    holder.shutdown().await;
    for _ in 0..2 {
        node.open_to_network().await.expect("the port is free");
        assert_eq!(node.listen_addresses()[1..], *std::slice::from_ref(&address));
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_a_node_listens_on_every_interface_and_names_them() {
    let defaults = Config { mdns: false, ..Config::new(Identity::generate()) };
    let node = coel_gossip::start(defaults).await.expect("starts");
    let addresses: Vec<String> = node.listen_addresses().iter().map(ToString::to_string).collect();
    for transport in ["/tcp/", "/udp/"] {
        assert!(addresses.iter().any(|address| address.contains(transport)), "{addresses:?}");
    }
    assert!(!addresses.iter().any(|address| address.contains("0.0.0.0")), "{addresses:?}");
    node.shutdown().await;
}
