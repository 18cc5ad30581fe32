//! Measures the throughput and delay accuracy of an emulated [`network`] link.
//!
//! Each figure comes from an ordinary connection between two machines. Nothing else runs meanwhile, so the figures are
//! the relay's own limits, which no scenario can exceed.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use comfy_table::{CellAlignment, Table, presets};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::network::link::Shape;
use crate::network::{self, Host, Links, switch};

const PORT: u16 = 4600;
/// Duration of a throughput measurement.
const SEND_DURATION: Duration = Duration::from_secs(3);
/// Connections per round-trip measurement.
const ROUND_TRIPS: usize = 500;

/// Prints a table of configured and measured link properties.
///
/// # Errors
/// If the system does not allow network namespaces.
pub async fn measure(folder: &Path) -> Result<()> {
    let (links, hosts) = network::hosts(2, 1, folder).await?;
    let shape = |mbit_s: f64, delay_us| Shape {
        bytes_per_s: mbit_s * 125_000.0,
        delay: Duration::from_micros(delay_us),
        ..Shape::default()
    };
    let mut table = Table::new();
    let header = ["configured", "TCP", "packets/s", "round trip, median", "p99"];
    table.load_style(presets::UTF8_FULL_CONDENSED).set_header(header);
    for (name, shape) in [
        ("no limit", Shape::default()),
        ("1 Gbit/s, 2 x 0.2 ms", shape(1000.0, 200)),
        ("100 Mbit/s, 2 x 1 ms", shape(100.0, 1000)),
        ("20 Mbit/s, 2 x 20 ms", shape(20.0, 20_000)),
    ] {
        for (from, to) in [(0, 1), (1, 0)] {
            links.lock().link(from, to).reshape(shape);
        }
        let round_trips = round_trips(&hosts[0]).await?;
        let (mbit_s, packets_s) = throughput(&links, &hosts).await?;
        let ms =
            |share: f64| format!("{:.2} ms", round_trips[(ROUND_TRIPS as f64 * share) as usize].as_secs_f64() * 1e3);
        table.add_row([name.into(), format!("{mbit_s:.0} Mbit/s"), format!("{packets_s:.0}"), ms(0.5), ms(0.99)]);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    writeln!(std::io::stdout(), "{table}")?;
    Ok(())
}

/// Round-trip times, sorted.
async fn round_trips(from: &Host) -> Result<Vec<Duration>> {
    let measure = async || {
        let mut times = Vec::new();
        for _ in 0..ROUND_TRIPS {
            times.push(network::round_trip(switch::address(1)).await);
        }
        times.sort();
        times
    };
    network::visit(from.namespace(), measure).await
}

/// The throughput of one TCP connection in Mbit/s, and the link's packets per second.
async fn throughput(links: &Links, hosts: &[Host]) -> Result<(f64, f64)> {
    let (listening, listens) = tokio::sync::oneshot::channel();
    let receive = async move || -> std::io::Result<f64> {
        let listener = TcpListener::bind((switch::address(1), PORT)).await?;
        let _ = listening.send(());
        let (mut stream, _) = listener.accept().await?;
        let mut buffer = vec![0; 1 << 18];
        let mut bytes = 0;
        let begun = Instant::now();
        loop {
            match stream.read(&mut buffer).await? {
                0 => return Ok(bytes as f64 * 8e-6 / begun.elapsed().as_secs_f64()),
                more => bytes += more,
            }
        }
    };
    let received = tokio::spawn(network::visit(hosts[1].namespace(), receive));
    listens.await.context("no receiver is listening")?;
    // Index 1 is the link from machine 0 to machine 1.
    let before = links.lock().traffic()[1];
    let send = async || -> std::io::Result<f64> {
        let mut stream = TcpStream::connect((switch::address(1), PORT)).await?;
        let buffer = vec![0; 1 << 18];
        let begun = Instant::now();
        while begun.elapsed() < SEND_DURATION {
            stream.write_all(&buffer).await?;
        }
        Ok(begun.elapsed().as_secs_f64())
    };
    let seconds = network::visit(hosts[0].namespace(), send).await??;
    let packets = links.lock().traffic()[1].since(before).packets;
    Ok((received.await???, packets as f64 / seconds))
}
