//! A home router with a NAT before a machine, made of the kernel's own.
//!
//! The invariant: others see the router's address alone, and it lets in only what answers something that the machine has sent. All such
//! machines have the same address at home, as in life.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::{CLOSED_PORT, Host, shell};

/// Address of the machine at home, and of its router there.
const HOME: (Ipv4Addr, Ipv4Addr) = (Ipv4Addr::new(192, 168, 7, 2), Ipv4Addr::new(192, 168, 7, 1));

/// How a NAT chooses the port that others see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    /// The machine's own, where that is free: others reach what has sent something to them.
    Kept,
    /// Another one for each connection (a symmetric NAT): no hole can be punched.
    Random,
}

/// Whether the system has what it takes.
pub fn is_there() -> bool {
    Command::new("iptables").arg("-V").output().is_ok_and(|ended| ended.status.success())
}

/// Makes `router` one, with a machine behind it.
///
/// # Errors
/// A system without `iptables`.
pub async fn behind(router: Host, ports: Ports, folder: &Path) -> Result<Host> {
    let mut machine = Host::begin(HOME.0, folder).await?;
    let (inside, outside) = (machine.keeper.pid(), router.address());
    let (own, gateway) = HOME;
    let random = if ports == Ports::Random { "--random-fully" } else { "" };
    shell(
        &router,
        &format!(
            "ip link add lan type veth peer name eth0 netns {inside}
            ip addr add {gateway}/24 dev lan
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
            ip addr add {own}/24 dev eth0
            ip link set eth0 up
            ip route add default via {gateway}"
        ),
    )?;
    machine.router = Some(Box::new(router));
    Ok(machine)
}

/// Has a router let out nothing but TCP to port 443, as those of hotels and offices do.
///
/// # Errors
/// A system without `iptables`.
pub fn allow_only_https(router: &Host) -> Result<()> {
    shell(router, "iptables -A FORWARD -o eth0 -p tcp --dport 443 -j ACCEPT; iptables -A FORWARD -o eth0 -j DROP")
}
