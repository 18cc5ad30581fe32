//! Emulates a home router with the kernel's NAT.
//!
//! Peers see only the router's address, and it forwards only replies to outbound traffic. All machines behind such
//! routers have the same private address, as is common in practice.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::{CLOSED_PORT, Host, shell};

/// Private addresses of the machine and its gateway.
const MACHINE: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 2);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 1);

/// A NAT's port mapping policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    /// Preserves the source port if it is free, which allows hole punching.
    Kept,
    /// Picks a random port per connection (symmetric NAT), which prevents hole punching.
    Random,
}

/// Whether `iptables` is installed.
pub fn is_there() -> bool {
    Command::new("iptables").arg("-V").output().is_ok_and(|ended| ended.status.success())
}

/// Turns `router` into a NAT router, and returns a new machine behind it.
///
/// # Errors
/// `iptables` is missing.
pub async fn behind(router: Host, ports: Ports, folder: &Path) -> Result<Host> {
    let mut machine = Host::begin(MACHINE, folder).await?;
    let inside = machine.keeper.pid();
    let outside = router.address();
    let random = if ports == Ports::Random { "--random-fully" } else { "" };
    shell(
        &router,
        &format!(
            "ip link add lan type veth peer name eth0 netns {inside}
            ip addr add {GATEWAY}/24 dev lan
            ip link set lan up
            echo 1 > /proc/sys/net/ipv4/ip_forward
            iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE {random}
            iptables -A INPUT -p tcp --dport {CLOSED_PORT} -j REJECT --reject-with tcp-reset
            iptables -A INPUT -d {outside} -m conntrack --ctstate NEW -j DROP
            iptables -A FORWARD -i eth0 -m conntrack --ctstate NEW -j DROP"
        ),
    )?;
    shell(
        &machine,
        &format!(
            "ip link set lo up
            ip addr add {MACHINE}/24 dev eth0
            ip link set eth0 up
            ip route add default via {GATEWAY}"
        ),
    )?;
    machine.router = Some(Box::new(router));
    Ok(machine)
}

/// Blocks all outbound traffic except TCP to port 443, like a hotel or office firewall.
///
/// # Errors
/// `iptables` is missing.
pub fn allow_only_https(router: &Host) -> Result<()> {
    shell(router, "iptables -A FORWARD -o eth0 -p tcp --dport 443 -j ACCEPT; iptables -A FORWARD -o eth0 -j DROP")
}
